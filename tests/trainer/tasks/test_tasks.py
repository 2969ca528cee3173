"""A user's task trains, evaluates, resumes and exports as numpy and a plain optax loop say."""

import dataclasses
import json
import pathlib
import re
import sys
import types

import grain
import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import nnx
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax.trainer import checkpoints, data, export, tasks, train
from crossover_jax.trainer.checkpoints.model import read_model
from crossover_jax.trainer.configs import task as task_config
from crossover_jax.trainer.core import program
from crossover_jax.trainer.core.algorithms import ALGORITHMS
from crossover_jax.trainer.data.batches import shuffle_indices
from crossover_jax.trainer.data.examples import as_split
from crossover_jax.trainer.data.split import Draw
from crossover_jax.trainer.reporting import report_page
from crossover_jax.trainer.task import Loss, Task, Variables
from crossover_jax.trainer.tasks.checks import _check_state
from tests.cases import slow_except
from tests.trainer.helpers import assert_same_bits, drop_timings, override_config, sigterm_at

EXAMPLES = pathlib.Path(__file__).parents[3] / "examples" / "tasks"
RNG = np.random.default_rng(0)
BASE = RNG.normal(size=(8, 6)).astype(np.float32)
FIRST = RNG.normal(size=(8, 6)).astype(np.float32)
BATCH, STEPS, RATE = 16, 4, 0.1


def examples(size):
    """Each has six terms, of which a random number count."""
    counts = np.arange(6) < RNG.integers(0, 7, (size, 1))
    return {"x": RNG.normal(size=(size, 8)), "y": RNG.normal(size=(size, 6)), "mask": counts}


TRAIN, HELD_OUT = examples(40), examples(21)


def loss(variables, batch, *, key, train):
    error = batch["x"] @ (variables.frozen["base"] + variables.params["change"]) + variables.params["bias"][None]
    error -= batch["y"]
    return Loss(error**2, weight=batch["mask"], metrics={"near": jnp.abs(error) < 1})


TASK = Task(
    init=lambda key: {"change": jax.random.normal(key, (8, 6)), "bias": jnp.full(6, 0.5)},
    loss=loss,
    train_data=TRAIN,
    eval_data=HELD_OUT,
    pretrained=Variables({"change": FIRST}),
    frozen={"base": BASE},
    specs=Variables({"change": P("fsdp", "tensor"), "bias": P()}, frozen=P("fsdp")),
    scores=lambda means: {"rmse": means["loss"] ** 0.5},
)


@pytest.fixture
def config_of(monkeypatch):
    """The config of a task with plain SGD, which the module `given` makes."""

    def make(task=TASK, **changes):
        monkeypatch.setitem(sys.modules, "given", types.SimpleNamespace(make_task=lambda: task, __name__="given"))
        config = task_config.get_config()
        config.update(task="given", num_workers=4, batch_size=BATCH, eval_batch_size=8, steps=STEPS, log_every=2)
        config.update(optimizer="sgd", algorithm="allreduce", simulate="yes", eval_every=100.0)
        config.adamw.update(b2=0.95, weight_decay=5e-4)
        config.sgd.update(momentum=0.0, weight_decay=0.0)
        config.schedule.update(learning_rate=RATE, warmup=0.0)
        config.schedule.cosine.end = 1.0
        config.checkpoint.every = None
        return override_config(config, **changes)

    return make


def errors(params, examples):
    return examples["x"] @ (BASE + params["change"]) + params["bias"] - examples["y"]


def in_numpy():
    """SGD on each whole batch's summed loss over its expected weight: the parameters, and each step's sums."""
    params = {"change": FIRST.astype(np.float64), "bias": np.full(6, 0.5)}
    expected_weight = BATCH * TRAIN["mask"].sum(1).mean()
    sums = []
    for step in range(STEPS):
        places = shuffle_indices(step * BATCH + np.arange(BATCH), 40, seed=0)
        batch = {name: column[places] for name, column in TRAIN.items()}
        error = errors(params, batch) * batch["mask"]
        sums.append(((error**2).sum(), batch["mask"].sum()))
        params["change"] -= RATE * 2 * batch["x"].T @ error / expected_weight
        params["bias"] -= RATE * 2 * error.sum(0) / expected_weight
    return params, np.array(sums)


def held_out(params):
    error = errors(params, HELD_OUT)[HELD_OUT["mask"]]
    return {"loss": (error**2).mean(), "near": (np.abs(error) < 1).mean()}


@pytest.mark.parametrize(
    ("devices", "changes"),
    [
        (1, {"micro_batches": 2}),
        (16, {"simulate": "no", "inner__fsdp": 2, "inner__tensor": 2, "period": 2}),
        pytest.param(4, {"simulate": "no"}, marks=pytest.mark.slow),
        pytest.param(1, {"num_workers": 1, "algorithm": "crossover"}, marks=pytest.mark.slow),
    ],
    ids=["simulated", "sharded", "mesh", "one worker"],
)
def test_workers_with_unequal_weights_train_as_one_batch_does(devices, changes, config_of, tmp_path):
    state, rows = train.train(config_of(**changes), tmp_path, devices=jax.devices()[:devices])
    params, sums = in_numpy()
    for name, expected in params.items():
        np.testing.assert_allclose(state.params[name][-1], expected, atol=1e-5)
    of_rows = sums.reshape(2, 2, 2).sum(1)
    assert [row["train/loss"] for row in rows] == pytest.approx(of_rows[:, 0] / of_rows[:, 1], rel=1e-5)
    expected = held_out(params)
    for name, value in expected.items():
        assert rows[-1][f"eval/mean/{name}"] == pytest.approx(value, rel=1e-5)
        assert rows[-1][f"eval/workers/{name}_max"] == pytest.approx(value, rel=1e-5)
    assert rows[-1]["rmse"] == pytest.approx(expected["loss"] ** 0.5, rel=1e-5)


def test_frozen_variables_lie_once_on_each_worker_s_devices(config_of):
    config = config_of(simulate="no", inner__fsdp=2)
    mesh = program.place_workers(config, jax.devices()[:8])
    base = program.build_program(config, tasks.make_task(config), mesh, STEPS).place_frozen()["base"]
    assert [shard.data.shape for shard in base.addressable_shards] == [(4, 6)] * 8
    np.testing.assert_array_equal(base, BASE)


@pytest.mark.parametrize("name", slow_except(sorted(ALGORITHMS), "sgp"))
def test_every_algorithm_trains_a_task_alike_on_a_mesh_and_simulated(name, config_of, tmp_path):
    config = config_of(algorithm=name, optimizer="adamw", sgd__momentum=0.9, sgd__weight_decay=5e-4)
    if name in ("multi_gossip", "crossover_overlap"):  # float32's rounding can tip a value to the next of int8
        config = override_config(config, **{f"{name}.wire": "float32"})
    if name == "diloco":
        config = override_config(config, diloco__wire="float32", diloco__every=2)
    if name in ("outer", "noloco"):
        config = override_config(config, **{f"{name}.every": 2})
    simulated, rows = train.train(config, tmp_path / "simulated")
    on_mesh, _ = train.train(override_config(config, simulate="no"), tmp_path / "mesh", devices=jax.devices()[:4])
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-5), simulated.params, on_mesh.params)
    assert rows[-1]["eval/mean/loss"] < held_out({"change": FIRST, "bias": 0.5})["loss"]


def test_a_run_keeps_its_frozen_weights_out_of_checkpoints_and_refuses_others(config_of, tmp_path):
    config = config_of(checkpoint__every=2)
    _, rows = train.train(config, tmp_path / "run")
    assert not [name for name in checkpoints.read_metadata(tmp_path / "run", STEPS)["leaves"] if "base" in name]
    np.testing.assert_allclose(
        read_model(tmp_path / "run", trust_code=True)[2].params["change"], in_numpy()[0]["change"], atol=1e-5
    )

    written = []
    config_of(dataclasses.replace(TASK, export=written.append))
    figures = export.export(tmp_path / "run", tmp_path / "out", trust_code=True)  # the module has no file
    assert figures.loss == pytest.approx(rows[-1]["eval/mean/loss"], rel=1e-6)
    assert f"| loss | {figures.loss:.4f} |" in written[0].summary
    assert written[0].variables.frozen["base"] is BASE
    page = report_page.page(report_page.read_runs([tmp_path / "run"]))
    assert f"<td>near, averaged model</td><td>{rows[-1]['eval/mean/near']:.4f}</td>" in page

    config_of(dataclasses.replace(TASK, frozen={"base": BASE + 1}))
    with pytest.raises(ValueError, match="in its checkpoint data is frozen weights:"):
        train.train(config, tmp_path / "run")
    with pytest.raises(ValueError, match="must have the weights that the run was trained on"):
        export.export(tmp_path / "run", tmp_path / "other", trust_code=True)


# The examples


def example_config(name, **changes):
    config = task_config.get_config()
    config.update(task=f"{EXAMPLES / name}.py:make_task", num_workers=2, steps=6, log_every=2, simulate="yes")
    config.eval_batch_size = 512
    config.checkpoint.every = 4
    return override_config(config, **changes)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["nnx_task", "linen_task"])
def test_an_example_resumes_to_the_same_bits(name, tmp_path):
    """With dropout and BatchNorm, or with augmentation."""
    assert len((EXAMPLES / f"{name}.py").read_text().splitlines()) < 60
    config = example_config(name)
    state, rows = train.train(config, tmp_path / "whole")
    with pytest.raises(train.Preempted):
        train.train(config, tmp_path / "cut", on_step=sigterm_at(3))
    resumed, resumed_rows = train.train(config, tmp_path / "cut")
    assert_same_bits(resumed, state)
    assert drop_timings(resumed_rows) == drop_timings(rows)


@pytest.mark.slow
def test_the_card_s_lines_load_an_export_into_the_user_s_module_from_any_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(EXAMPLES)
    _, rows = train.train(example_config("nnx_task", task="nnx_task.py"), tmp_path / "run")
    monkeypatch.chdir(tmp_path)
    export.export("run", "out", batch_norm="average")
    monkeypatch.chdir("out")
    card = pathlib.Path("README.md").read_text()
    module = sys.modules["crossover_jax_task_nnx_task"]
    names = {"model": module.Network(nnx.Rngs(1)), "nnx": nnx}
    exec(re.search(r"```python\n(.*?)```", card, re.DOTALL)[1], names)
    line = re.search(r"`(nnx\.update.*?)`", card)[1]
    exec(f"{line}; {line.replace('params', 'model_state')}", names)
    names["model"].eval()
    found = module.loss(names["model"], jax.tree.map(jnp.asarray, module.spirals(1000, seed=1)))
    assert found.value.mean() == pytest.approx(rows[-1]["eval/mean/loss"], rel=1e-5)
    assert json.loads(pathlib.Path("config.json").read_text())["task"] == "nnx_task.py"
    assert ocp.StandardCheckpointer().restore(pathlib.Path("model").resolve()).keys() == {"params", "model_state"}


def test_a_module_has_other_dropout_for_each_key_and_none_in_evaluation():
    task = tasks.make_task(example_config("nnx_task"))
    variables = task.init(jax.random.key(0))
    batch = task.train_data.read(np.arange(8), None)
    call = jax.jit(
        lambda seed, train: task.loss(variables, batch, key=jax.random.key(seed), train=train), static_argnums=1
    )
    assert not np.array_equal(call(0, True).value, call(1, True).value)
    np.testing.assert_array_equal(call(0, False).value, call(1, False).value)
    first = batch["point"] @ variables.params["first"]["kernel"]
    np.testing.assert_allclose(call(0, True).state["norm"]["mean"], 0.1 * first.mean(0), atol=1e-6)
    assert_same_bits(call(0, False).state, variables.state)


@pytest.mark.slow
def test_one_worker_is_a_plain_optax_loop(tmp_path):
    constant_rate = {"schedule__learning_rate": 1e-3, "schedule__warmup": 0.0, "schedule__cosine__end": 1.0}
    config = example_config("linen_task", num_workers=1, **constant_rate)
    state, _ = train.train(config, tmp_path)
    task = tasks.make_task(config)
    params = cj.one_worker(program.first_state(program.build_program(config, task, 1, 6), 1).params, 0)
    optimizer = optax.adamw(1e-3, weight_decay=0.01, mask=jax.tree.map(lambda x: x.ndim > 1, params))
    moments = optimizer.init(params)

    @jax.jit
    @jax.grad
    def gradient(params, batch):
        terms = task.loss(Variables(params), batch, key=None, train=True)
        return (terms.value * terms.weight).sum() / (128 * task.mean_weight)

    for _, batch in zip(
        range(6), data.train_batches(task.train_data, batch_size=128, num_workers=1, seed=0), strict=False
    ):
        updates, moments = optimizer.update(gradient(params, jax.tree.map(lambda x: x[0], batch)), moments, params)
        params = optax.apply_updates(params, updates)
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x[0], y, atol=1e-5), state.params, params)


# Data

ROWS = [{"x": [float(i), 0.5], "label": i} for i in range(5)]


@pytest.mark.parametrize(
    "source",
    [
        ROWS,
        grain.MapDataset.source(ROWS),
        [types.MappingProxyType(row) for row in ROWS],
        {"x": np.array([row["x"] for row in ROWS]), "label": jnp.arange(5)},
        {"x": [row["x"] for row in ROWS], "label": list(range(5))},
    ],
    ids=["list", "grain", "mappings", "arrays", "lists"],
)
def test_every_kind_of_source_gives_the_same_batches(source):
    split = as_split(source, "train_data")
    batch = split.read(np.array([3, 1]), None)
    np.testing.assert_array_equal(batch["x"], np.float32([[3, 0.5], [1, 0.5]]), strict=True)
    np.testing.assert_array_equal(batch["label"], np.int32([3, 1]), strict=True)
    assert split.digest == as_split(ROWS, "train_data").digest != as_split(ROWS[::-1], "train_data").digest


def test_augmentation_follows_the_place_in_the_run_and_not_the_reader():
    split = as_split((np.zeros(40),), "train_data", lambda example, rng: (0.0 if rng is None else rng.random(),))

    def second_batch(**how):
        return next(data.train_batches(split, batch_size=32, seed=3, start_step=1, **how))[0].ravel()

    whole = second_batch(num_workers=1, num_threads=1)
    assert len(set(whole.tolist())) == 32
    np.testing.assert_array_equal(
        second_batch(num_workers=4, num_threads=3, part=(slice(2, 4), slice(0, 8))), whole[16:]
    )
    assert split.read(np.array([0]), Draw(3, 2, np.array([0]), 32))[0] != whole[0]


# Mistakes


def returning(make):
    return {"loss": lambda variables, batch, *, key, train: make(loss(variables, batch, key=key, train=train))}


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        (returning(lambda terms: terms.value.mean()), r"first axis of the batch's 4 examples, got shape \(\): leave"),
        (returning(lambda terms: (terms.value, {})), "must return an array or a `Loss`, got tuple"),
        (returning(lambda terms: terms._replace(metrics={"m": 1.0})), "the metric 'm' must have the shape of the loss"),
        (returning(lambda terms: terms._replace(metrics={"loss": terms.value})), "got 'loss': rename it"),
        (returning(lambda terms: terms._replace(weight=0 * terms.value[:, 0])), "mean weight .* got 0.0"),
        (returning(lambda terms: terms._replace(state={"n": 1.0})), "where n is absent, got float32"),
        (returning(lambda terms: terms.nothing), r"`loss` fails in .*test_tasks.py, line \d+: AttributeError"),
        ({"init": lambda key: {"key": key}}, "no random key, got params/key"),
        ({"init": lambda key: {"count": jnp.zeros(2, int)}}, "floating-point, got params/count of int32"),
        ({"pretrained": Variables({"other": FIRST})}, "only leaves that `init` makes, .* got params/other"),
        ({"pretrained": Variables({"change": FIRST.T})}, r"shape that `init` makes, \(8, 6\), got \(6, 8\)"),
        ({"best": "accuracy", "scores": None}, "`Task.best` must be one of loss, near, .* got 'accuracy'"),
        ({"train_data": iter(ROWS)}, "`train_data` must be readable more than once, .* got a list_iterator"),
        ({"eval_data": []}, "`eval_data` must hold at least one example"),
        ({"eval_data": TRAIN | {"y": HELD_OUT["y"]}}, "one row for each example, got .*'y': 21"),
        ({"train_data": [{"x": "a word"}]}, "'x' of example 0 of `train_data` must be numbers, got str"),
        ({"train_data": [{"x": 2**40}]}, "'x' of example 0 of `train_data` must fit into int32"),
        ({"preprocess": lambda example, rng: 1 / 0}, r"example 0 of `train_data`, .* line \d+: ZeroDivisionError"),
    ],
)
def test_a_mistake_in_a_task_is_one_sentence(fields, message, config_of):
    with pytest.raises(ValueError, match=message) as error:
        tasks.make_task(config_of(dataclasses.replace(TASK, **fields)))
    assert "\n" not in str(error.value)


def test_an_example_of_another_shape_is_named():
    split = as_split([*ROWS, {"x": [1.0], "label": 0}], "train_data")
    with pytest.raises(ValueError, match=r"'x' of example 5 of `train_data` must be float32\[2\] .* got float32\[1\]"):
        _ = split.digest


@pytest.mark.parametrize(
    ("source", "changes", "message"),
    [
        (None, {}, "must name a Python file or a module, got .*mine.py, which does not exist"),
        ("def other(): ...", {}, "which defines other, got 'make_task'"),
        ("import jax\nimport nothing", {}, r"fails in .*mine.py, line 2: ModuleNotFoundError"),
        ("def make_task(:", {}, r"SyntaxError: .*mine.py, line 1"),
        ("def make_task(): return 1", {}, "must return a .*Task`, got int"),
        ("def make_task(): return 1", {"dataset__data_dir": "/of/a/launch/file"}, "must return a .*Task`, got int"),
        ("def make_task(): ...", {"lora__rank": 4}, "`--lora` must be left out for a task that does not read"),
        ("def make_task(config): raise KeyError(config.lora.rank)", {"lora__rank": 4}, "line 1: KeyError: 4"),
    ],
)
@pytest.mark.finetuning
def test_a_mistake_in_a_task_s_file_is_one_sentence(source, changes, message, tmp_path):
    if source is not None:
        (tmp_path / "mine.py").write_text(source)
    with pytest.raises(ValueError, match=message):
        tasks.make_task(example_config("", task=f"{tmp_path / 'mine.py'}", **changes))


def test_a_loss_that_writes_a_parameter_of_another_shape_is_refused():
    with pytest.raises(ValueError, match=r"w is float32\[13\], got float32\[3\]"):
        _check_state(Variables({"w": np.zeros(13, np.float32)}), Variables({"w": np.zeros(3, np.float32)}))
