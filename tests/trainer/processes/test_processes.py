"""Real processes on this machine, over Gloo: the same run as in one process, refusals, and an end in bounded time."""

import json
import os
import pathlib
import signal
import socket
import subprocess
import sys
import time

import jax
import numpy as np
import pytest

import crossover_jax as cj
from crossover_jax.trainer import checkpoints, data, processes, train
from crossover_jax.trainer.configs import fashion_mnist
from crossover_jax.trainer.core.program import make_program
from crossover_jax.trainer.launch import job
from crossover_jax.trainer.settings.checks import fingerprint
from tests.trainer.stand_in import wait_until

# Processes that talk over sockets: run by `make test-tools`.
pytestmark = pytest.mark.tools

FLAGS = [
    "--config.num_workers=8",
    "--config.log_every=1",
    "--config.dataset.eval_split=test[:1024]",
    "--config.batch_size=64",
    "--config.model.name=mlp",
    "--config.model.options={'hidden': (128,)}",
]


def start(num_processes, devices, workdir, data_dir, *flags, own=None):
    """Start processes of train.py by hand; `own` maps a process to its extra flags."""
    port = job.free_port()
    environment = {**os.environ, "JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": str(devices)}
    flags = [*FLAGS, f"--workdir={workdir}", f"--config.dataset.data_dir={data_dir}", *flags]
    return [
        subprocess.Popen(
            job.command([*flags, *(own or {}).get(i, [])], port, num_processes, i),
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for i in range(num_processes)
    ]


@pytest.fixture
def cleanup():
    started = []
    yield started
    for process in started:
        process.kill()
        process.communicate()


def rows_of(workdir):
    rows = [json.loads(line) for line in (pathlib.Path(workdir) / "metrics.jsonl").read_text().splitlines()]
    return [{k: v for k, v in row.items() if k != "examples_per_second"} for row in rows]


@pytest.mark.full_compilation  # because the processes compile like this
@pytest.mark.parametrize(
    ("num_processes", "devices", "flags"),
    [
        (2, 4, {}),
        (2, 4, {"algorithm": "crossover_overlap", "mean_rank": 0, "crossover_overlap.peers": 1}),
        (2, 4, {"algorithm": "crossover_overlap"}),
        (2, 1, {"algorithm": "crossover"}),  # four workers on the device of each process
        pytest.param(4, 2, {}, marks=pytest.mark.slow),
        (4, 2, {"num_workers": 2, "inner.fsdp": 2}),  # a worker of two processes, sharded and data parallel
    ],
)
def test_processes_train_as_one_process_does_step_by_step(num_processes, devices, flags, tmp_path, data_dir):
    keys = {"algorithm": "crossover"} | flags  # the default depends on the number of processes
    config = fashion_mnist.get_config()
    config.update_from_flattened_dict(
        {
            "num_workers": 8,
            "log_every": 1,
            "steps": 4,
            "batch_size": 64,
            "dataset.eval_split": "test[:1024]",
            "dataset.data_dir": str(data_dir),
            "model.name": "mlp",
            **keys,
        }
    )
    config.model.options = {"hidden": (128,)}
    train.train(config.lock(), tmp_path / "one", devices=jax.devices()[:8])
    of_flags = [f"--config.{key}={value}" for key, value in keys.items()]
    command = [
        *[
            sys.executable,
            "-m",
            "crossover_jax",
            "launch",
            f"--processes={num_processes}",
            f"--devices-per-process={devices}",
            "--",
        ],
        *[*FLAGS, f"--workdir={tmp_path / 'many'}", f"--config.dataset.data_dir={data_dir}", "--config.steps=4"],
        *of_flags,
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr[-3000:]
    one, many = rows_of(tmp_path / "one"), rows_of(tmp_path / "many")
    assert len(one) == 4
    if not flags:  # equal bits, except in evaluation, where all devices add up in an order that the machine chooses
        assert [without_evaluation(row) for row in many] == [without_evaluation(row) for row in one]
    # Gloo adds in another order: gradients in float32, and the bases of the default's low-rank mean in float16.
    tolerance = 2**-11 if flags == {"algorithm": "crossover_overlap"} else 1e-5
    for row, same in zip(many, one, strict=True):
        assert row == pytest.approx(same, rel=tolerance)
    assert done.stdout.count("accuracy, averaged model") == 1  # only the first process prints
    logs = sorted((tmp_path / "many/logs").iterdir())
    assert [log.name for log in logs] == [f"process-{i}.log" for i in range(num_processes)]
    for i, log in enumerate(logs):
        assert f"process {i} of {num_processes}, {devices} devices" in log.read_text()


def without_evaluation(row):
    """The consensus distance is measured from the evaluation's mean."""
    return {key: value for key, value in row.items() if not key.startswith(("eval/", "consensus_distance"))}


def test_processes_that_differ_are_refused_by_all_of_them_by_field(tmp_path, data_dir, cleanup):
    own = {1: ["--config.seed=5"], 2: ["--config.num_workers=6", "--config.algorithm=sgp"]}
    cleanup += start(3, 4, tmp_path, data_dir, own=own)
    for process in cleanup:
        _, errors = process.communicate(timeout=300)
        assert process.returncode == 1
        for field in (
            "config.seed is 0 on processes 0, 2 and 5 on process 1",
            "config.num_workers is 8 on processes 0, 1 and 6 on process 2",
            "config.algorithm is crossover on processes 0, 1 and sgp on process 2",
        ):
            assert field in errors
        assert "optimizer" not in errors
    assert not (tmp_path / "metrics.jsonl").exists()


def test_what_keeps_one_process_from_starting_ends_all(tmp_path, data_dir, cleanup):
    nothing = tmp_path / "nothing"
    nothing.write_text("")  # a file, not a folder
    cleanup += start(2, 4, tmp_path / "run", data_dir, own={1: [f"--config.dataset.data_dir={nothing}/x"]})
    errors = [process.communicate(timeout=120)[1] for process in cleanup]
    assert [process.returncode for process in cleanup] == [1, 1]
    assert "process 1 could not start: " in errors[0]


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP])
def test_when_a_process_dies_or_hangs_the_others_end_within_the_heartbeat_timeout(how, tmp_path, data_dir, cleanup):
    cleanup += start(2, 4, tmp_path, data_dir, "--config.steps=1000000", "--heartbeat_timeout=10")
    deadline = time.monotonic() + 120
    while not (tmp_path / "metrics.jsonl").exists() or len(rows_of(tmp_path)) < 3:
        assert time.monotonic() < deadline
        assert all(process.poll() is None for process in cleanup), cleanup[0].communicate()[1][-3000:]
        time.sleep(0.2)
    cleanup[1].send_signal(how)
    assert cleanup[0].wait(timeout=90) != 0  # without the flag, JAX would wait for 100 s


def test_sigterm_ends_all_after_the_same_period_whenever_each_gets_it(tmp_path, data_dir, cleanup):
    flags = ["--config.steps=999999", "--config.period=3", "--config.checkpoint.every=30", "--config.num_workers=2"]

    def have_said(text, times):
        logs = list(tmp_path.glob("logs/*"))
        return len(logs) == 2 and all(log.read_text().count(text) == times for log in logs)

    def codes():
        return [process.wait(60) for process in cleanup[-2:]]

    cleanup += start(2, 1, tmp_path, data_dir, *flags)
    wait_until(lambda: len(checkpoints.steps(tmp_path)) > 1)
    cleanup[1].terminate()
    wait_until(lambda: have_said("ended at step", 1))
    cleanup[0].terminate()  # its first signal: it must not die of it
    assert codes() == [processes.PREEMPTED] * 2
    end = checkpoints.steps(tmp_path)[-1]
    cleanup += start(2, 1, tmp_path, data_dir, *flags)
    wait_until(lambda: have_said("of 2, 1 devices", 2))  # they now read the data
    cleanup[2].terminate()
    assert codes() == [processes.PREEMPTED] * 2
    assert checkpoints.steps(tmp_path)[-1] == end
    assert have_said("during set-up", 1)


def test_a_coordinators_port_that_is_taken_is_one_sentence(monkeypatch):
    monkeypatch.setattr(jax.distributed, "initialize", lambda *_, **__: pytest.fail("joined"))
    with (
        socket.create_server(("127.0.0.1", 0)) as taken,
        pytest.raises(ValueError, match=r"^`--coordinator` must be a f"),
    ):
        processes.join(f"localhost:{taken.getsockname()[1]}", 2, 0)


@pytest.mark.parametrize(("backend", "devices", "is_used"), [("cpu", 2, False), ("cpu", 1, True), ("tpu", 8, True)])
def test_only_several_cpu_devices_do_without_the_compilation_cache(backend, devices, is_used, monkeypatch):
    updates = {}
    monkeypatch.setattr(jax, "default_backend", lambda: backend)
    monkeypatch.setattr(jax, "device_count", lambda: devices)
    monkeypatch.setattr(jax.config, "update", updates.__setitem__)
    processes.avoid_cache_on_cpus()
    assert updates.get("jax_enable_compilation_cache", True) == is_used


def test_cpu_processes_compile_the_same_program_wherever_its_source_lies(monkeypatch):
    def lowered(path):
        names = {}
        exec(compile("def double(x): return 2 * x", path, "exec"), names)
        return jax.jit(names["double"]).lower(1.0).as_text(debug_info=True)

    before = jax.config.jax_traceback_in_locations_limit
    try:
        jax.config.update("jax_traceback_in_locations_limit", 10)
        assert "/home/a/task.py" in lowered("/home/a/task.py")
        monkeypatch.setattr(jax, "process_count", lambda: 2)
        processes.compile_alike_on_cpus()
        monkeypatch.undo()
        assert lowered("/home/a/task.py") == lowered("/home/b/task.py")
    finally:
        jax.config.update("jax_traceback_in_locations_limit", before)


def test_reports_that_differ_are_named_by_field_process_and_value():
    alike = {"seed": "0", "code": "abc"}
    assert processes.describe_disagreement([alike, alike]) == ""
    assert "seed is 0 on process 0 and absent on process 1" in processes.describe_disagreement([alike, {"code": "abc"}])
    many = [alike] * 20 + [{**alike, "seed": "7"}]
    assert "0 on processes 0, 1, 2, 3, 4, 5, 6, 7, … and 7 on process 20" in processes.describe_disagreement(many)


def test_the_digests_tell_pools_tables_and_data_apart(data_dir):
    def found(**changes):
        config = fashion_mnist.get_config()
        config.update_from_flattened_dict({"dataset.data_dir": str(data_dir), "model.name": "mlp", **changes})
        config.model.options = {"hidden": (8,)}
        dataset = data.load("fashion_mnist", config.dataset.eval_split, data_dir=data_dir)
        program = make_program(config, dataset, config.num_workers, 10)
        return fingerprint(config, program, dataset)

    same = found()
    assert found() == same
    changed = {
        ("pool and cut", "table"): {"crossover.pool_size": 3},
        ("data",): {"dataset.eval_split": "test[:1999]"},
    }
    for fields, change in changed.items():
        other = found(**change)
        assert {name for name in same if same[name] != other[name]} == set(fields)
    other = found(**{"crossover.seed": 1})
    assert other["table"] != same["table"]


def test_flags_that_cannot_be_are_refused_before_anything_is_joined(monkeypatch):
    monkeypatch.setattr(jax.distributed, "initialize", lambda *_, **__: pytest.fail("joined"))
    with pytest.raises(ValueError, match="must be given together, got no --process_id"):
        processes.join("localhost:1", 2)
    with pytest.raises(ValueError, match=r"--process_id must be in 0\.\.1, got 2"):
        processes.join("localhost:1", 2, 2)
    processes.join()
    processes.join("localhost:1", 2, 0, distributed="no")


@pytest.mark.parametrize(
    ("environment", "joins"),
    [
        ({"SLURM_STEP_NUM_TASKS": "4", "SLURM_PROCID": "1"}, True),
        ({"SLURM_STEP_NUM_TASKS": "1"}, False),
        ({"OMPI_COMM_WORLD_SIZE": "2"}, True),
        ({}, False),
    ],
)
def test_a_launcher_that_started_several_tasks_is_joined(environment, joins, monkeypatch):
    joined = []
    monkeypatch.setattr(jax.distributed, "initialize", lambda *args, **kwargs: joined.append((args, kwargs)))
    monkeypatch.setattr(jax.config, "update", lambda *_: None)
    for name in ("SLURM_STEP_NUM_TASKS", "OMPI_COMM_WORLD_SIZE"):
        monkeypatch.delenv(name, raising=False)
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    processes.join(heartbeat_timeout=7)
    assert bool(joined) == joins
    if joined:
        ((args, kwargs),) = joined
        assert args == (None, None, None)  # JAX detects the cluster
        assert kwargs["heartbeat_timeout_seconds"] == kwargs["shutdown_timeout_seconds"] == 7


def test_place_is_device_put_without_a_comparison_between_processes():
    mesh = cj.make_mesh(4, {"data": 2}, devices=jax.devices()[:8])
    sharding = jax.sharding.NamedSharding(mesh, jax.sharding.PartitionSpec(("worker", "data")))
    x = np.arange(48.0, dtype=np.float32).reshape(16, 3)
    placed = processes.place({"x": x}, sharding)["x"]
    np.testing.assert_array_equal(placed, x)
    assert placed.sharding == sharding
