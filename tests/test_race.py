"""The race to a level of accuracy: its models, its contenders and its tiny form."""

import csv
import math
import os
import pathlib
import subprocess
import sys
import types

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import crossover_jax as cj
from benchmarks.network import hosts
from benchmarks.network import race_results as race
from benchmarks.network.contenders import host, in_islands, in_jax, tasks
from benchmarks.network.race import Race
from crossover_jax.traced import wire_bytes

pytestmark = pytest.mark.tools
ROOT = pathlib.Path(__file__).parents[1]
SMALL = {
    "deep": tasks.TASKS["images"]._replace(sizes={"in": 6, "hidden": 5, "out": 3, "layers": 5}, batch=8),
    "images": tasks.TASKS["images"]._replace(sizes={"in": 6, "hidden": 5, "out": 3}, batch=8),
    "text": tasks.TASKS["text"]._replace(
        sizes={"vocabulary": 11, "width": 8, "layers": 2, "heads": 2, "mlp": 6, "sequence": 5}, batch=8
    ),
}


def examples(task, count=32):
    rng = np.random.default_rng(1)
    if "hidden" in task.sizes:
        inputs = rng.normal(size=(count, task.sizes["in"])).astype(np.float32)
        return tasks.Examples(inputs, rng.integers(task.sizes["out"], size=count))
    shape = (count, task.sizes["sequence"])
    return tasks.Examples(*(rng.integers(task.sizes["vocabulary"], size=shape) for _ in range(2)))


def test_the_hosts_parts_of_a_batch_make_it_up_and_an_epoch_is_all_examples_once():
    task = SMALL["images"]._replace(batch=8)
    found = [tasks.batch_of(examples(task), task, 3, t, range(4), 4) for t in range(4)]
    alone = [tasks.batch_of(examples(task), task, 3, t, range(i, i + 1), 4) for t in range(4) for i in range(4)]
    np.testing.assert_array_equal(np.concatenate([x.inputs for x in found]), np.concatenate([x.inputs for x in alone]))
    seen = np.concatenate([x.inputs.reshape(-1, 6) for x in found])
    np.testing.assert_array_equal(np.unique(seen, axis=0), np.unique(examples(task).inputs, axis=0))


@pytest.mark.parametrize("text", ["allreduce", "plain"])
def test_all_reduce_is_momentum_on_one_big_batch(text):
    """The oracle is a perceptron's gradient, written by hand in numpy."""
    task, n = SMALL["images"], 4
    made = in_jax.Contender(text, task, n, n)
    made.begin(0, 0.1)
    x = {k: v.astype(np.float64) for k, v in tasks.first_values(task, 0).items()}
    trace = {k: np.zeros_like(v) for k, v in x.items()}
    for t in range(3):
        batch = tasks.batch_of(examples(task), task, 0, t, range(n), n)
        made.step(t, batch)
        inputs, labels = batch.inputs.reshape(8, -1), batch.labels.reshape(8)
        hidden = np.maximum(inputs @ x["layer0/kernel"] + x["layer0/bias"], 0)
        scores = np.exp(hidden @ x["layer1/kernel"] + x["layer1/bias"])
        error = (scores / scores.sum(1, keepdims=True) - np.eye(3)[labels]) / 8
        below = (error @ x["layer1/kernel"].T) * (hidden > 0)
        grads = {"layer0/kernel": inputs.T @ below, "layer0/bias": below.sum(0)}
        grads |= {"layer1/kernel": hidden.T @ error, "layer1/bias": error.sum(0)}
        for k, g in grads.items():
            trace[k] = 0.9 * trace[k] + g
            x[k] -= tasks.rate_at(t, task, 0.1) * trace[k]
    np.testing.assert_allclose(made.vectors(), np.tile(tasks.as_vector(x, task), (n, 1)), rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize(
    "text",
    [
        *("rows/during", "streamed/4/during", race.RELATIVE, race.AVERAGE),
        *("outer/4/rows/during", "outer/4/int8/during"),
    ],
)
def test_an_exchange_in_a_program_of_its_own_is_that_of_the_algorithm(text):
    """Eleven steps match the library's algorithm, which is one program."""
    task, n = SMALL["images"]._replace(batch=64), 8
    made = in_jax.Contender(text, task, n, n)

    def update(state, batch, t, rate):
        algorithm = in_jax.algorithm_of(text, in_jax.make_optimizer(task, rate), n)
        return algorithm.update(in_jax.gradients(algorithm.model(*state), batch, task), state[1], state[0], t)

    step = cj.per_worker(update, n, replicated=("t", "rate"))
    made.begin(0, 0.1)
    state = jax.tree.map(jnp.copy, made.state)
    for t in range(11):
        batch = tasks.batch_of(examples(task, 64), task, 0, t, range(n), n)
        made.step(t, batch)
        state = step(state, tuple(batch), np.int32(t), np.float32(tasks.rate_at(t, task, 0.1)))
    for x, y in zip(jax.tree.leaves(made.state), jax.tree.leaves(state), strict=True):
        np.testing.assert_allclose(x, y, atol=1e-6)
    assert np.ptp(made.vectors(), 0).max() > 1e-4  # not every worker heard from all others


@pytest.mark.parametrize(
    ("name", "text"), [("images", race.RELATIVE), ("images", race.AVERAGE), ("text", race.AVERAGE)]
)
def test_a_contender_trains_on_a_mesh_as_in_its_simulation(name, text):
    """The race counts steps in a simulation, and times them on a mesh."""
    task, n = SMALL[name]._replace(batch=64, steps=20), 8
    mesh = cj.make_mesh(n, devices=jax.devices()[:n])
    simulated, meshed = (in_jax.Contender(text, task, n, workers) for workers in (n, mesh))
    for made in (simulated, meshed):
        made.begin(0, 0.01)
        for t in range(6):
            made.step(t, tasks.batch_of(examples(task, 64), task, 0, t, range(n), n))
    np.testing.assert_allclose(meshed.vectors(), simulated.vectors(), atol=1e-5)
    assert np.ptp(meshed.vectors(), 0).max() > 1e-3


def test_a_step_without_a_wait_still_waits_for_the_one_before():
    """Otherwise a clock sees only how fast JAX queues steps."""
    task = SMALL["images"]
    made, ready = in_jax.Contender("alone", task, 2, 2), []
    made.begin(0, 0.1)
    made.update = lambda state, *_: ready.append(state.is_ready())
    made.state = jax.jit(lambda x: x @ x @ x)(jnp.ones((2000, 2000)))
    made.step(0, tasks.batch_of(examples(task), task, 0, 0, range(2), 2))
    assert ready == [True]


def test_a_score_is_exact_and_reaches_the_level_that_it_equals():
    task = tasks.TASKS["images"]._replace(sizes={"in": 1, "hidden": 1, "out": 10})
    labels = (np.arange(10_000) % 2000 >= 1760).astype(np.int64)
    evaluate = in_jax.make_evaluate(task, tasks.Examples(np.zeros((10_000, 1), np.float32), labels))
    score = evaluate(np.zeros(tasks.num_params(task), np.float32))  # equal logits: the answer is always 0
    assert score == 0.88
    assert race.is_reached(score, task)


def test_a_message_that_the_next_step_hides_costs_nothing(monkeypatch):
    """Steps of 20 and 80 ms, and messages of 50 ms that the next step waits for, in virtual time."""
    now = 0.0

    def sleep(seconds):
        nonlocal now
        now += seconds

    monkeypatch.setattr(host, "time", types.SimpleNamespace(sleep=sleep, perf_counter=lambda: now))

    class Overlapping:
        arrives = 0.0

        def begin(self, seed, rate):
            pass

        def finish(self):
            sleep(max(0.0, self.arrives - now))

    def step(contender, seed, t, wait):
        sleep(wait)
        contender.finish()
        contender.arrives = now + 0.05

    job = {"contenders": [""], "periods": [(1, 4)], "waits": [0.02, 0.08]}
    found = host.time_steps(job, None, 0, lambda text: Overlapping(), lambda: None, step)
    np.testing.assert_allclose(found["seconds"], [[0.05, 0.08]])


def test_a_best_learning_rate_at_an_end_of_the_grid_widens_it(tmp_path, monkeypatch):
    """The fewest steps are at 0.1 / 4; 0.1 / 8 is tried too."""
    made = Race(race.FORMS["full"], tmp_path, tmp_path)

    def train(name, contender, part, runs):
        for seed, rate in runs:
            if not made.rows("steps", learning_rate=rate):
                values = {"learning_rate": rate, "seed": seed, "steps": 100 + abs(4 * rate - 0.1), "best": 0.9}
                made.add("steps", task=name, contender=contender, part=part, **values)

    monkeypatch.setattr(made, "_train", train)
    train("images", "diloco/16", "validation", [(0, rate) for rate in (0.1, 0.2, 0.4, 0.05)])  # an earlier start
    made._tune("images", "diloco/16", [0.1, 0.2, 0.4])
    assert [float(row["learning_rate"]) for row in made.rows("steps")] == [0.1, 0.2, 0.4, 0.05, 0.025, 0.0125]
    assert made.best_rate("images", "diloco/16") == 0.025


def test_of_two_equally_good_learning_rates_the_higher_one_is_taken(tmp_path):
    made = Race(race.FORMS["full"], tmp_path, tmp_path)
    for rate, steps in ((0.025, 100), (0.05, 100), (0.1, 120)):
        values = {"learning_rate": rate, "seed": 0, "steps": steps, "best": 0.9}
        made.add("steps", task="images", contender="sgp", part="validation", **values)
    assert made.best_rate("images", "sgp") == 0.05


def test_close_contenders_are_timed_by_turns_and_the_median_counts(tmp_path, monkeypatch):
    form = race.Form(8, ("images",), ("sgp", "rows", "ddp"), ("5mbit",), (0.05,), 1, close={"images": ("sgp", "ddp")})
    made, jobs = Race(form, tmp_path, tmp_path), []
    seconds = {"sgp": iter([1.0, 9.0, 2.0]), "ddp": iter([10.0, 90.0, 20.0])}

    def run(link, contenders, **job):
        jobs.append(contenders)
        each = [[next(seconds[c]) if c in seconds else 0.5] for c in contenders]
        return [{"seconds": each, "frames": [[0]] * len(each), "steal": [[0]] * len(each)}]

    monkeypatch.setattr(made, "run", run)
    made.measure_seconds("images")
    made.measure_seconds("images")  # nothing is left to do
    assert jobs == [["alone", "sgp", "rows", *2 * ["alone", "sgp"]], 3 * ["local", "ddp"]]
    assert [made.step_seconds("images", c, "5mbit", 0.05) for c in ("sgp", "ddp")] == [2.0, 20.0]


def test_a_timing_with_much_steal_is_repeated_on_request_and_then_does_not_count(tmp_path, monkeypatch):
    """The quieter timings are slower here: steal decides, not the result."""
    form, jobs = race.Form(8, ("images",), ("sgp",), ("5mbit",), (0.05,), 1), []
    timings = iter([(0.5, 0.05), (1.0, 0.3), (0.5, 0), (3.0, 0.06), (0.5, 0), (2.0, 0.01)])

    def run(_, link, contenders, **job):
        jobs.append(contenders)
        seconds, steal = np.transpose([[next(timings)] for _ in contenders], (2, 0, 1))
        return [{"seconds": seconds, "frames": [[0]] * len(seconds), "steal": steal}]

    monkeypatch.setattr(Race, "run", run)
    for again, counts in ((False, 1.0), (False, 1.0), (True, 3.0), (True, 2.0), (True, 2.0)):
        made = Race(form, tmp_path, tmp_path, again)
        made.measure_seconds("images")
        assert made.step_seconds("images", "sgp", "5mbit", 0.05) == counts
    assert jobs == 3 * [["alone", "sgp"]]  # never without its base
    assert len(made.rows("seconds")) == 6  # none is deleted


def test_steal_is_the_eighth_number_of_the_kernel_for_each_core(monkeypatch):
    text = "cpu  1 2 3 4 5 6 7 800 9 10\ncpu0 0\ncpu1 0\nintr 5\n"
    monkeypatch.setattr("pathlib.Path.read_text", lambda _: text)
    assert hosts.stolen_seconds() == 400 / os.sysconf("SC_CLK_TCK")


@pytest.mark.parametrize(("link", "burst"), [("5mbit", 6_250), ("200mbit", 250_000)])
def test_a_link_passes_only_ten_milliseconds_of_traffic_at_once(link, burst, tmp_path, monkeypatch):
    monkeypatch.setattr("benchmarks.network.hosts.run", lambda commands, burst, **_: [str(burst)])
    assert Race(race.FORMS["full"], tmp_path, tmp_path).run(link) == [burst]


@pytest.mark.parametrize("is_relative", [False, True])
def test_an_island_that_keeps_differences_takes_the_steps_of_the_parameters(is_relative):
    """AdamW decays the parameters, not their differences."""
    task = SMALL["text"]
    made, first = in_jax.Contender("alone", task, 1, 1), tasks.first_values(task, 0)
    made.begin(0, 1.0)
    reference = first if is_relative else jax.tree.map(np.zeros_like, first)
    state = in_islands._first_state(first, reference, task)
    for t in range(2):
        batch = tasks.batch_of(examples(task), task, 0, t, range(1), 1)
        made.step(t, batch)
        state = in_islands._update(state, reference, [x[0] for x in batch], tasks.rate_at(t, task, 1.0), task=task)
    found = tasks.as_vector(state[0], task) + tasks.as_vector(reference, task)
    np.testing.assert_allclose(found, made.vectors()[0], atol=1e-4)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has the batch scheduler")
def test_processes_of_a_race_inherit_its_scheduler_and_allocator():
    child = [sys.executable, "-c", "import os; print(os.sched_getscheduler(0), os.environ['MALLOC_ARENA_MAX'])"]
    parent = f"import subprocess; from benchmarks.network import race; race.share_cores(); subprocess.run({child})"
    shown = subprocess.check_output([sys.executable, "-c", parent], text=True, cwd=ROOT)
    assert shown.split() == [str(os.SCHED_BATCH), "1"]


def test_a_decoder_hears_the_past_only():
    task = SMALL["text"]
    params = tasks.first_values(task, 0)
    x = examples(task).inputs[:1]
    changed = x.copy()
    changed[0, 3] = (x[0, 3] + 1) % 11
    before, after = (np.asarray(in_jax.logits(params, jnp.asarray(y), task)) for y in (x, changed))
    np.testing.assert_array_equal(before[0, :3], after[0, :3])
    assert (before[0, 3:] != after[0, 3:]).any(-1).all()


@pytest.mark.parametrize("name", SMALL)
def test_the_model_of_pytorch_has_the_loss_and_gradient_of_ours(name):
    torch = pytest.importorskip("torch")
    from benchmarks.network.contenders import in_torch

    task = SMALL[name]
    inputs, labels = examples(task)
    loss, grads = jax.value_and_grad(in_jax.loss)(tasks.first_values(task, 0), inputs, labels, task)
    model = in_torch.Model(task, 0)
    output = model(torch.from_numpy(inputs)).flatten(0, -2)
    other = torch.nn.functional.cross_entropy(output, torch.from_numpy(labels).flatten())
    other.backward()
    assert other.item() == pytest.approx(float(loss), rel=1e-5)
    for key, param in model.named_parameters():
        np.testing.assert_allclose(param.grad.numpy(), grads[key], rtol=1e-3, atol=1e-5)


@pytest.mark.parametrize("compute", [0.01, 0.05])  # the first hides no exchange, the second those in int4
def test_a_step_is_predicted_by_the_bytes_that_it_sends(compute):
    """The payload of the traced program over the link, during or after the compute."""
    n = 8
    for text in (
        "allreduce",
        "sgp",
        "crossover",
        "rows",
        "int8",
        "int8/3",
        "int8/during",
        "streamed/4/during",
        "streamed/4/int4/during",
        race.RELATIVE,
        race.AVERAGE,
        "outer/16/rows",
        "outer/16/int8/3",
        "outer/8/int8/during",
    ):
        task = tasks.TASKS["images"]
        transfer = race.HEADERS * 8 * bytes_sent(text, task, n) / 5e6
        transfer *= {"sgp": 4 / 3, "crossover": 8 / 7}.get(text, 1)  # one of 3 or 7 shifts is a swap, and counts twice
        expected = max(compute, transfer) if "during" in text else compute + transfer
        assert race.predict(text, task, n, "5mbit", compute) == pytest.approx(expected, rel=0.01), text


def bytes_sent(text, task, n):
    """Bytes that a worker sends per step, from the traced program, averaged over eight periods."""
    algorithm = in_jax.algorithm_of(text, in_jax.make_optimizer(task, jnp.float32(0)), n)
    params = {name: jax.ShapeDtypeStruct(shape, jnp.float32) for name, shape in tasks.shapes(task).items()}
    state, every = jax.eval_shape(algorithm.init, params), tasks.period_of(text)

    def sent(step):
        return wire_bytes(lambda g, s, x: algorithm.update(g, s, x, step), params, state, params, num_workers=n)

    return sum(map(sent, range(every - 1, 8 * every, every))) / (8 * every)


def run(*args):
    command = [sys.executable, "-m", "benchmarks.network.race", *map(str, args)]
    env = {**os.environ, "PYTHONPATH": str(ROOT)}
    return subprocess.run(command, capture_output=True, text=True, timeout=500, env=env, cwd=ROOT)


def rows_of(folder, kind):
    with open(folder / f"race_{kind}.csv", newline="") as file:
        return list(csv.DictReader(file))


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The files of a made-up task: noise around one direction per class."""
    folder, rng = tmp_path_factory.mktemp("task"), np.random.default_rng(0)
    directions = rng.normal(size=(10, 784))
    for part in tasks.PARTS:
        labels = rng.integers(10, size=4000)
        inputs = (rng.normal(size=(4000, 784)) + 0.3 * directions[labels]).astype(np.float32)
        np.save(folder / f"images-{part}-inputs.npy", inputs)
        np.save(folder / f"images-{part}-labels.npy", labels)
    return folder


@pytest.mark.parametrize("form", ["tiny", "tiny_peers"])
def test_the_tiny_form_measures_every_contender_once(form, folder, tmp_path):
    if form == "tiny_peers":
        pytest.importorskip("torch")
        pytest.importorskip("decent_dp")
        pytest.importorskip("torchft")
    args = ("--form", form, "--out", tmp_path, "--folder", folder)
    done = run(*args)
    if "error: hosts need" in done.stderr:
        pytest.skip(done.stderr.strip())
    assert done.returncode == 0, done.stderr
    names = set(race.FORMS[form].contenders)
    steps, seconds = rows_of(tmp_path, "steps"), rows_of(tmp_path, "seconds")
    assert {(row["contender"], row["part"]) for row in steps} == {(n, p) for n in names for p in ("validation", "test")}
    assert set(map(race.without_warmup, names)) <= {row["contender"] for row in seconds}
    (whole,) = rows_of(tmp_path, "whole")  # up to the step that the run without limited links needed
    reached = next(r for r in steps if (r["contender"], r["part"]) == (whole["contender"], "test"))
    assert whole["steps"] == reached["steps"]
    assert float(whole["seconds"]) > 0.01 * int(whole["steps"])
    if form == "tiny":
        (row,) = rows_of(tmp_path, "islands")
        level, wait = race.TINY["level"], 0.01
        assert float(row["best"]) >= level
        assert float(row["seconds"]) > 0.8 * wait * int(row["steps"])  # two hosts that wait at the same time
    task = tasks.TASKS["images"]
    for row in seconds:
        limit = race.predict(row["contender"], task, 2, "50mbit", 0.01)
        assert 0.7 * limit < float(row["step_s"])  # a link passes 10 ms of traffic at once
    if form == "tiny_peers":  # DDP and AllReduce are one algorithm
        by_name = {row["contender"]: row for row in steps if row["part"] == "test"}
        assert float(by_name["ddp"]["best"]) == pytest.approx(float(by_name["int8"]["best"]), abs=0.1)
        assert float(by_name["torchft/4"]["best"]) == pytest.approx(float(by_name["diloco/4"]["best"]), abs=1e-3)
        sent = {row["contender"]: float(row["frame_bytes"]) for row in seconds}
        assert sent["ddp/fp16"] == pytest.approx(sent["ddp"] / 2, rel=0.05)
        assert sent["power/4/0"] == pytest.approx(4 * sum(race.low_rank_sizes(task, 4)), rel=0.5)  # and many headers
    again = run(*args)
    assert (again.returncode, again.stdout) == (0, "")
    table = run(*args, "--table").stdout
    assert all(race.SHOWN[name] in table for name in names)


def test_the_time_to_a_level_is_the_product_of_steps_and_seconds(tmp_path):
    """DDP takes AllReduce's steps, PostLocalSGD begins with DDP's, and a run that never gets there takes forever."""
    made = Race(race.FORMS["full"], tmp_path, tmp_path)
    for contender, steps in (("allreduce", 300), ("post_local/4/100", 400), ("diloco/16", "")):
        row = {"task": "images", "contender": contender, "seed": 1, "best": 0.9}
        made.add("steps", **row, part="test", learning_rate=0.05, steps=1)  # of an earlier tuning
        for part in ("validation", "test"):
            made.add("steps", **row, part=part, learning_rate=0.1, steps=steps)
    for contender, each in (("ddp", 2.0), ("post_local/4/0", 0.5), ("diloco/16", 0.1)):
        row = {"task": "images", "link": "5mbit", "wait": 0.05, "slowness": 1.0, "count": 20, "frame_bytes": 0}
        made.add("seconds", **row, contender=contender, step_s=each)
    at = ("5mbit", 0.05)
    assert made.seconds_to_level("images", "ddp", *at) == [600.0]
    assert made.seconds_to_level("images", "post_local/4/100", *at) == [100 * 2.0 + 300 * 0.5]
    assert made.seconds_to_level("images", "diloco/16", *at) == [math.inf]
    assert made.seconds_to_level("images", "int8", *at) == []


def test_ratios_and_bytes_count_the_steps_before_powersgd_begins(tmp_path):
    made = Race(race.FORMS["full"], tmp_path, tmp_path)
    each = {"allreduce": (3.0, 2e6), "int8/during": (0.5, 3e5), "ddp": (2.0, 2e6), "power/4/2": (0.25, 1e5)}
    for contender, (seconds, sent) in each.items():
        for part in ("validation", "test"):
            made.add("steps", task="images", contender=contender, part=part, learning_rate=1, seed=1, steps=102, best=1)
        row = {"task": "images", "link": "5mbit", "wait": 0.05, "slowness": 1.0, "count": 20}
        made.add("seconds", **row, contender=race.without_warmup(contender), step_s=seconds, frame_bytes=sent)
    assert made.megabytes_to_level("images", "power/4/2") == pytest.approx(2 * 2 + 100 * 0.1)
    for contender, seconds in (("alone", 0.1), ("streamed/4/int4/during", 0.103)):
        made.add("seconds", **row, contender=contender, step_s=seconds, frame_bytes=0)
    text = made.as_text()
    assert f"| images, 50 ms | 5 Mbit/s | 51 s | 204 s (0.25) | 29 s ({51 / 29:.2f}) | | 10 s (5.00) |" in text
    assert "| ours, a quarter in int4, during | +3.0 ms (1.03) |" in text
    assert "+400.0 ms" not in text  # a whole model in int8 cannot hide on this link
