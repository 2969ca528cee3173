"""The doctor finds nothing in a healthy setup, and finds what was broken on purpose."""

import copy
import json
import os
import subprocess
import sys
from types import SimpleNamespace

import jax
import numpy as np
import pytest

import crossover_jax as cj
from crossover_jax.__main__ import main
from crossover_jax.backends import nccl
from crossover_jax.commands import device_checks
from crossover_jax.commands.checks import machine
from crossover_jax.costs import plan, profiles
from crossover_jax.exchange import rounds
from crossover_jax.trainer.launch import job

GOOD = {
    "title": "4 workers of 1 device(s), x, JAX y",
    "platform": "gpu",
    "hosts": ["a", "b"],
    "workers": [[[i, i // 2, 0]] for i in range(4)],
    "link": {"rate": 1e9, "latency": 1e-5},
    "exchanges": [
        {
            "name": name,
            "error": 0.0,
            "worker": 0,
            "allowed": 1e-5,
            "seconds": seconds,
            "planned": seconds,
            "permutes": 3,
            "compiled": {**dict.fromkeys(device_checks.COUNTED_OPERATIONS, 0), "collective-permute-start": 3},
        }
        for name, seconds in [("crossover", 1e-2), ("crossover in int8", 3e-3)]
    ],
}


@pytest.fixture(scope="module", params=[pytest.param(1, marks=pytest.mark.slow), 2])
def report(request):
    mesh = cj.make_mesh(4, {"device": request.param}, devices=jax.devices()[: 4 * request.param])
    return device_checks.examine(mesh, megabytes=0.1, turns=1)


def test_every_kind_of_exchange_is_its_matrices_and_channels_are_permutes(report):
    found = {x["name"]: x for x in report["exchanges"]}
    assert len(found) == 6
    assert all(x["error"] <= x["allowed"] for x in found.values())
    assert found["crossover in int8"]["error"] > 1e-4  # it was rounded
    for name in ("crossover", "crossover in int8", "d_psgd"):
        permutes = found[name]["compiled"]["collective-permute"]
        assert permutes == found[name]["permutes"] == {"d_psgd": 2}.get(name, 3)
        assert not found[name]["compiled"]["conditional"]
    assert found["crossover_sgd_paper"]["compiled"]["conditional"] == 4
    assert json.loads(json.dumps(report)) == report
    assert "crossover_sgd_paper" in device_checks.as_text(report)


def test_an_exchange_that_does_not_exchange_is_found(monkeypatch):
    monkeypatch.setattr(rounds, "exchange_by_channels", lambda arrays, *args: arrays)
    said = [
        *device_checks.findings(
            device_checks.examine(cj.make_mesh(4, devices=jax.devices()[:4]), megabytes=0.1, turns=1)
        )
    ]
    for name in ("crossover", "crossover in int8", "d_psgd"):
        assert any(text.startswith(f"`{name}` is 0.") and "do not train" in text for text in said)
        assert any(text.startswith(f"`{name}` should be") for text in said)
    assert not any("sgp` is" in text or "allreduce_sgd` is" in text for text in said)


@pytest.mark.parametrize("megabytes", [1.0, 0.001])  # the smallest message has 0.004
def test_a_link_s_rate_and_latency_are_those_of_the_messages(megabytes, monkeypatch):
    def seconds(self, run, state):
        return 3e-4 + state[0].nbytes / 4 / 2e8

    monkeypatch.setattr(device_checks.Trial, "time_call", seconds)
    link = device_checks.Trial(cj.make_mesh(4, devices=jax.devices()[:4]), 1).link(megabytes, 1)
    assert link == pytest.approx(plan.Link(2e8, 3e-4), rel=1e-3)


@pytest.mark.parametrize(("rate", "megabytes"), [(1e6, 0.5), (1e8, 10), (1e10, 32)])
def test_a_slow_link_gets_smaller_messages(rate, megabytes, monkeypatch):
    monkeypatch.setattr(device_checks.Trial, "link", lambda *args: plan.Link(rate, 1e-4))
    assert device_checks.choose_megabytes(None, 32, 2) == pytest.approx(megabytes)


def test_the_time_that_is_planned_is_plan_s():
    link = plan.Link(1e8, 1e-3)
    planned = {kind.name: kind.planned(10**6, link, 4) for kind in device_checks.kinds(4)}
    assert planned["crossover"] == plan.gossip_seconds(4e6, link)
    assert planned["crossover in int8"] == plan.gossip_seconds(65 / 64 * 1e6, link)
    assert planned["d_psgd"] == plan.gossip_seconds(8e6, link)
    assert planned["allreduce_sgd"] == plan.allreduce_seconds(4e6, 4, link)


def profile_of(*events):
    """A profile of events (name, start, end, stats), each in a thread of its own."""
    made = [SimpleNamespace(name=name, start_ns=a, end_ns=b, stats=stats.items()) for name, a, b, stats in events]
    lines = [SimpleNamespace(name="thread", events=[event]) for event in made]
    return SimpleNamespace(planes=[SimpleNamespace(name="/host:CPU", lines=lines)])


def test_waiting_is_the_time_with_a_permute_and_no_compute_on_the_same_device():
    """The oracle marks every nanosecond."""
    rng, runs, events = np.random.default_rng(0), np.zeros((2, 3, 400), bool), [("Rendezvous", 0, 400, {})]
    for i, (kind, device, start, length) in enumerate(rng.integers([2, 3, 350, 50], size=(40, 4)).tolist()):
        runs[kind, device, start : start + length] = True
        name, stats = f"{('ppermute', 'fusion')[kind]}.{i}", {"hlo_op": "", "device_ordinal": device, "_p": i}
        events.append((name, start, start + length * (i % 2), stats))
        if i % 2 == 0:  # it ends in another thread
            events.append((f"end: {name}", start + length, start + length, {"_c": i}))
    events += [(name, 0, 400, {"hlo_op": "", "device_ordinal": i}) for i, name in enumerate(["all-gather.1", "psum.2"])]
    expected = (runs[0] & ~runs[1]).sum() / runs.any(0).sum()
    assert profiles.waiting_share(profile_of(*events)) == pytest.approx(expected)
    assert profiles.waiting_share(profile_of(("fusion", 0, 9, {"hlo_op": ""}))) is None


@pytest.mark.parametrize(
    ("message", "other"),
    [
        ("ncclDevKernel_SendRecv(ncclDevComm*)", "ncclDevKernel_AllGather_RING_LL(ncclDevComm*)"),
        ("ncclDevKernel_SendRecv(ncclDevComm*)", "ncclDevKernel_ReduceScatter_Sum_bf16_RING_LL(ncclDevComm*)"),
        ("ncclKernel_SendRecv_RING_SIMPLE_Sum_int8_t", "ncclKernel_AllReduce_RING_LL_Sum_float"),
        ("%all-to-all.1", "%all-gather.2"),
        ("all_to_all.1", "while.2"),
    ],
)
def test_the_collectives_and_loops_of_fsdp_are_neither_messages_nor_compute(message, other):
    events = [("fusion", 0, 30), (message, 0, 40), (other, 30, 100)]
    assert profiles.waiting_share(profile_of(*[(*event, {"hlo_op": ""}) for event in events])) == 0.25


def test_a_sum_is_a_message_where_hosts_swap_by_sums():
    events = [("fusion", 0, 30), ("psum.21", 0, 40), ("psum_scatter.3", 30, 100)]
    profile = profile_of(*[(*event, {"hlo_op": ""}) for event in events])
    assert profiles.waiting_share(profile, sums_are_messages=True) == 0.25
    assert profiles.waiting_share(profile) is None


def test_a_real_profile_shows_a_worker_that_waits_for_a_late_peer(tmp_path):
    """One of two devices works for 0.5 s while the other waits. A process of its own has not loaded libtpu."""
    code = f"""if True:
        import time, jax, jax.numpy as jnp, crossover_jax as cj
        from crossover_jax.costs import profiles
        late = lambda x: jax.pure_callback(lambda x: time.sleep(float(x)) or x, x, x)
        step = lambda x: jax.lax.ppermute(late(x), "worker", [(0, 1), (1, 0)])
        step = cj.per_worker(step, cj.make_mesh(2), donate=False)
        step(jnp.zeros(2)).block_until_ready()
        with jax.profiler.trace({str(tmp_path)!r}):
            step(jnp.array([0.0, 0.5])).block_until_ready()
        print(profiles.waiting_share(profiles.read_newest({str(tmp_path)!r})))
    """
    env = os.environ | {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "2"}
    done = subprocess.run([sys.executable, "-c", code], env=env, stdout=subprocess.PIPE, text=True, check=True)
    assert float(done.stdout) == pytest.approx(0.5, abs=0.2)


def changed(path, value):
    report = copy.deepcopy(GOOD)
    *inside, last = path
    place = report
    for key in inside:
        place = place[key]
    place[last] = value
    return report


@pytest.mark.parametrize(
    ("path", "value", "said"),
    [
        (["hosts"], ["a", "a"], "all 2 processes are on a, and no link is between them: start some on another host"),
        (["workers", 1], [[2, 0, 0], [3, 1, 0]], "workers [1] span slow links"),
        (["exchanges", 0, "error"], float("nan"), "`crossover` is nan off its matrices at worker 0, process 0 on a:"),
        (["exchanges", 0, "error"], 0.1, "`crossover` is 0.1 off its matrices"),
        (["exchanges", 0, "compiled", "conditional"], 1, "`crossover` should be 3 permutes alone, but is"),
        (["exchanges", 0, "compiled", "all-gather"], 1, "`crossover` should be 3 permutes alone, but is"),
        (["exchanges", 0, "seconds"], 2e-2, "`crossover` takes 2.0 times what `plan` expects: try `in_flight=1`"),
        (["exchanges", 1, "seconds"], 2e-2, "`crossover in int8` takes 2.0 times as long as float32"),
    ],
)
def test_each_finding_says_what_to_do(path, value, said):
    assert [*device_checks.findings(GOOD)] == []
    assert device_checks.as_text(GOOD).endswith(
        "All is well.\n\n"
        "What to take: python -m crossover_jax plan --workers 4 --link 8gbit --link-us 10 --params P --compute-ms T"
    )
    (text,) = device_checks.findings(changed(path, value))
    assert text.startswith(said)
    assert len(text.split(": ", 1)[1]) > 10


def test_a_worker_of_a_tpu_s_slice_may_span_hosts():
    report = changed(["platform"], "tpu")
    report["workers"] = [[[0, 0, 0], [1, 1, 0]], [[2, 2, 1], [3, 3, 1]]]
    report["hosts"] = ["a", "b", "c", "d"]
    assert [*device_checks.findings(report)] == []
    report["platform"], report["hosts"] = "gpu", ["a", "a", "b", "b"]  # one process per GPU
    assert [*device_checks.findings(report)] == []
    report["hosts"] = ["a", "b", "a", "b"]
    assert next(device_checks.findings(report)).startswith("workers [0, 1] span slow links")


def test_what_cannot_be_is_refused_in_a_line(capsys):
    assert main(["doctor", "--workers", "1"]) == 2
    assert capsys.readouterr().err.endswith("`--workers` must be at least 2 where there are several devices, got 1.\n")
    assert main(["doctor", "--megabytes", "0"]) == 2
    assert capsys.readouterr().err == "`--megabytes` must be positive, got 0.\n"
    for workers in ("-3", "3"):
        assert main(["doctor", "--workers", workers]) == 2
        said = f"`--workers` must divide the number of devices, 64 (`--devices` makes virtual ones), got {workers}.\n"
        assert capsys.readouterr().err.endswith(said)
    assert main(["doctor", "--processes", "2", "--process", "1"]) == 2
    assert capsys.readouterr().err == "`--processes` must be given with `--coordinator`, got 2.\n"
    for flag in ("--timeout=0", "--timeout=inf", "--devices=0", "--process=1", "--workdir=gs://bucket"):
        assert main(["doctor", flag]) == 2
        assert capsys.readouterr().err.startswith(f"`{flag.partition('=')[0]}` must ")
    assert main(["doctor", "--coordinator=127.0.0.1:1", "--processes=2", "--process=2"]) == 2
    assert capsys.readouterr().err == "`--process` must be from 0 to 1, got 2.\n"


@pytest.mark.tools
def test_two_processes_examine_together(tmp_path):
    command = [
        sys.executable,
        "-m",
        "crossover_jax",
        "doctor",
        "--megabytes",
        "0.1",
        "--devices",
        "2",
        "--processes",
        "2",
    ]
    command += ["--coordinator", f"127.0.0.1:{job.free_port()}", "--out", str(tmp_path / "doctor.json")]
    command += ["--workers", "4", "--profile", str(tmp_path / "profile")]
    environment = {**os.environ, "JAX_PLATFORMS": "cpu"}
    started = [
        subprocess.Popen([*command, "--process", str(i)], env=environment, stdout=subprocess.PIPE, text=True)
        for i in range(2)
    ]
    try:
        first, second = (process.communicate(timeout=600)[0] for process in started)
    finally:
        [process.kill() for process in started]
    assert [process.returncode for process in started] == [0, 0]
    assert "4 workers of 1 device(s)" in first
    assert "all 2 processes are on" in first
    assert second.endswith("process 1 is done; the first one tells.\n")
    report = json.loads((tmp_path / "doctor.json").read_text())
    assert [place for ((_, place, _),) in report["workers"]] == [0, 0, 1, 1]
    assert all(x["error"] <= x["allowed"] for x in report["exchanges"])
    assert np.isfinite(report["link"]["rate"])
    assert 0 < report["beside"]["waiting"] < 1
    assert f"only wait for {100 * report['beside']['waiting']:.0f} % of their time" in first
    assert len(list((tmp_path / "profile").rglob("*.xplane.pb"))) == 2


@pytest.mark.parametrize(("version", "result"), [((2, 27, 7), "FAILED"), ((2, 28, 3), "ok")])
def test_an_nccl_without_the_all_to_all_fails(version, result, monkeypatch):
    monkeypatch.setattr(nccl, "read_version", lambda: version)
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    assert machine.runtime()["NCCL"] == "{}.{}.{}".format(*version)
    assert machine.check_devices(are_virtual=False).result == result
