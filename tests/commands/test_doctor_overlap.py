"""`doctor` finds a wrong overlapped step, and says no more about overlap than its times show."""

import re
from types import SimpleNamespace

import jax
import numpy as np
import pytest

import crossover_jax as cj
from crossover_jax.algorithms import sending_ahead
from crossover_jax.backends import tpus
from crossover_jax.commands import doctor
from crossover_jax.commands.checks import overlapped_step, sharded_model, step_times, summary, verdict
from crossover_jax.costs.plan import Link, recommend

OVERLAP, BLOCK = "--algorithm=crossover_overlap", "--algorithm=crossover_overlap --config.overlap=False"


def make_mesh(num_workers, num_shards=2):
    return cj.make_mesh(num_workers, {"device": num_shards}, devices=jax.devices()[: num_workers * num_shards])


def make_times(alone, allreduce, blocking, overlapped, noise=0.0, seed=0):
    names = verdict.ALONE, verdict.ALLREDUCE, verdict.BLOCKING, verdict.OVERLAPPED, step_times.DILOCO
    delays = np.random.default_rng(seed).exponential(noise, (len(names), verdict.NUM_TIMED_STEPS))
    return dict(zip(names, (np.c_[[alone, allreduce, blocking, overlapped, alone]] + delays).tolist(), strict=True))


# The result


@pytest.mark.parametrize("shape", [(6, 2), (9, 1), (2, 3)])
def test_sharded_workers_agree_with_numpy(shape):
    errors = overlapped_step.measure_errors(overlapped_step.make_model(make_mesh(*shape)))
    assert 1e-3 < errors.max() < overlapped_step.TOLERANCE / 2


def test_tpus_are_checked_with_the_peers_and_the_matmuls_that_they_get(monkeypatch):
    monkeypatch.setattr(tpus, "are_in_use", lambda: True)
    dtype = step_times.make_model(4, 32.0, "tpu").dtype
    model = overlapped_step.make_model(make_mesh(4, 1))._replace(dtype=dtype)
    assert 1e-3 < overlapped_step.measure_errors(model).max() < overlapped_step.TOLERANCE
    algorithm = overlapped_step.make_algorithm(step_times.OPTIMIZER, model)
    text = model.make_step(algorithm).lower(model.make_state(algorithm), model.make_batch(), 0).as_text()
    assert text.count("collective_permute") == 2
    assert set(re.findall(r"dot_general.*x(\w+)>\n", text)) == {"bf16"}


@pytest.mark.parametrize(
    "fault", ["peers", *(pytest.param(name, marks=pytest.mark.slow) for name in ("prediction", "gradient", "nan"))]
)
def test_a_wrong_step_fails(fault, monkeypatch):
    change = sending_ahead._change_from_mixing
    faults = {
        "peers": (sending_ahead, "_change_from_mixing", lambda mix, tree, step: change(mix, tree, 0 * step)),
        "prediction": (sending_ahead, "choose_lead", lambda mix: 0.0),
        "gradient": (sharded_model.Model, "_compute_gradient", lambda self, weights, batch: 0 * weights),
        "nan": (sending_ahead, "_change_from_mixing", lambda *args: change(*args).at[0, 0, 0].set(np.nan)),
    }
    monkeypatch.setattr(*faults[fault])
    assert overlapped_step.check(make_mesh(6)).result == "FAILED"


def test_the_timed_model_gathers_one_layer_at_a_time():
    model = sharded_model.Model(make_mesh(2), width=32, rows=4, micro_batches=2)
    algorithm = step_times.make_algorithms(model)[verdict.ALONE]
    text = model.make_step(algorithm).lower(model.make_state(algorithm), model.make_batch(), 0).compile().as_text()
    loops, _, entry = text.partition("\nENTRY")
    assert re.findall(r"f32\[(?:1,)*([\d,]+)\]\S* all-gather\(", loops) == ["32,32"] * 2  # forward and backward
    assert "all-gather(" not in entry


# The verdict


@pytest.mark.parametrize(
    ("times", "overlap", "hidden", "flags"),
    [
        pytest.param((4, 12, 8, 4.2), "hidden", 0.95, OVERLAP, id="overlaps"),
        pytest.param((4, 12, 8, 7.6), "not hidden", 0.1, BLOCK, id="only the last message overlaps"),
        pytest.param((4, 12, 8, 9), "not hidden", 0.0, BLOCK, id="slower than blocking"),
        pytest.param((4, 4.5, 6, 6), "not hidden", 0.0, "--algorithm=allreduce", id="encoding outlasts the link"),
        pytest.param((4, 5, 4.3, 4), "unknown", None, "--link=auto", id="short exchange"),
        pytest.param((4, 5, 4.2, 4), "unknown", None, BLOCK, id="blocking adds 5 %"),
        pytest.param((4, 4, 4, 4), "unknown", None, "--algorithm=allreduce", id="free exchange"),
        pytest.param((1, 30, 11, 10), "unknown", None, "--link=auto", id="short compute that overlaps"),
        pytest.param((1, 30, 11, 11), "not hidden", 0.0, BLOCK, id="short compute that waits"),
    ],
)
def test_the_verdict_on_given_times(times, overlap, hidden, flags):
    found = verdict.decide(make_times(*times), 16)
    assert (found.overlap, found.hidden, found.flags) == (overlap, pytest.approx(hidden), flags)


@pytest.mark.parametrize(("overlapped", "truth"), [(4, "hidden"), (5, "not hidden")])
def test_noise_makes_the_verdict_unknown_and_not_wrong(overlapped, truth):
    def decide_often(noise):
        return [verdict.decide(make_times(4, 8, 5, overlapped, noise, seed), 16).overlap for seed in range(200)]

    assert set(decide_often(0.05)) == {truth}
    assert set(decide_often(0.5)) == {truth, "unknown"}
    assert decide_often(10).count("unknown") >= 190


@pytest.mark.parametrize(
    ("times", "result"),
    [
        pytest.param((5, 12, 9, 5.2), "ok", id="full speed"),
        pytest.param((5, 12, 9, 7), "warning", id="half speed"),
        pytest.param((1, 30, 11, 10), "ok", id="short compute"),
        pytest.param((5, 5, 5.1, 5.1), "ok", id="short exchange"),
    ],
)
def test_matmuls_that_a_message_slows_are_warned_of(times, result):
    report = {"platform": "gpu"} | step_times.summarize(make_times(*times), 4, has_link=True)
    outcome = doctor._describe_times(report, step_times.make_model(4, 256.0, "gpu"))
    assert "bfloat16 matmuls of 4096 x 4000 x 4000" in outcome.found
    assert (outcome.result, "messages slow the matmuls" in (outcome.cause or "")) == (result, result == "warning")


def test_the_time_of_the_low_rank_mean_counts_against_gossip():
    times = make_times(4, 6, 8, 4.2)
    assert verdict.decide(times, 16).flags == OVERLAP
    assert verdict.decide(times | {verdict.MEAN: [6] * verdict.NUM_TIMED_STEPS}, 16).flags == "--algorithm=allreduce"
    timed = [step_times.make_algorithms(sharded_model.Model(n, width=64, rows=4)) for n in (4, 16)]
    assert [verdict.MEAN in algorithms for algorithms in timed] == [False, True]


def test_one_stalled_step_changes_no_verdict():
    times = make_times(4, 12, 8, 4)
    times[verdict.OVERLAPPED][3] = 100
    assert verdict.decide(times, 16) == verdict.decide(make_times(4, 12, 8, 4), 16)


def test_gossip_that_is_faster_only_now_and_then_is_not_advised():
    times = make_times(1, 1.02, 1.2, 1.2)
    times[verdict.ALLREDUCE][:2] = [1.4, 1.4]
    found = verdict.decide(times, 16)
    assert found.flags == "--algorithm=allreduce"
    assert "1200 ms against 1020 ms" in found.reason


def test_the_report_ends_with_the_flags_unless_a_check_has_failed():
    report = {"versions": {}, "checks": [], "hosts": ["a", "b"], "workers": [[], []]}
    report |= step_times.summarize(make_times(4, 12, 8, 5), 2, has_link=True)
    assert report["beside"] == {"compute": 4, "exchange": 4, "both": 5, "hidden": 0.75}
    assert summary.as_text(report).endswith(f"\nTrain with: {OVERLAP} --num_workers=2")
    report["checks"] = [{"name": "exchanges", "result": "FAILED", "found": "", "cause": "", "seconds": 1}]
    assert "Train with" not in summary.as_text(report)


def test_the_verdict_names_the_compute_from_which_plan_prefers_the_overlapped_allreduce():
    link = Link(50e9, 5e-5)
    report = {"hosts": ["a", "b"], "workers": [[]] * 8, "link": link._asdict()}
    text = summary._format_verdict(report | step_times.summarize(make_times(4, 12, 8, 5), 8, has_link=True))
    seconds = float(re.search(r"over (\S+) s per billion.*allreduce.overlap=True", text)[1])
    advice = {factor: recommend(1e9, 8, factor * seconds, link, micro_batches=1) for factor in (0.5, 1.01)}
    exchanges = [each.exchange for each in advice.values()]
    assert [exchange.kind for exchange in exchanges] == ["gossip", "allreduce"]
    assert advice[1.01].step / (1.01 * seconds) == pytest.approx(1.05, abs=0.001)


# Sizes


def test_the_timed_step_computes_for_longer_than_its_messages_travel(monkeypatch):
    def make_program(model, *args):
        return SimpleNamespace(time_step=lambda: 0.01 + 0.001 * model.micro_batches)

    monkeypatch.setattr(step_times, "Program", make_program)
    link = Link(1e7, 0.0)
    model = step_times.make_model(make_mesh(4), step_times.limit_megabytes(64, 4, link), "cpu")
    transfer = np.prod(model.shape) / link.rate  # a byte for each weight, to one peer
    assert transfer == pytest.approx(step_times.LONGEST_TRANSFER, rel=0.1)
    assert transfer < step_times.measure(model, link, None, print)["beside"]["compute"] < 3 * transfer


@pytest.mark.parametrize(
    ("num_devices", "hosts", "num_slices", "expected"),
    [
        *[(devices, "a", 1, workers) for devices, workers in {1: 1, 2: 2, 4: 2, 5: 5, 8: 4, 9: 3}.items()],
        (6, "aa", 1, 2),
        (16, "ab", 1, 2),
        (6, "aabbcc", 1, 3),
        (6, "aaaabb", 1, 3),
        (16, "abcd", 2, 2),
    ],
)
def test_the_default_workers(num_devices, hosts, num_slices, expected):
    devices = [SimpleNamespace(platform="tpu", slice_index=i % num_slices) for i in range(num_devices)]
    assert doctor.choose_num_workers(devices, list(hosts)) == expected
