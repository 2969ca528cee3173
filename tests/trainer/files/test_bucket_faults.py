"""Two processes that keep their run in a bucket and meet faults, against an undisturbed run on a disk."""

import contextlib
import signal
import subprocess
import time

import jax
import numpy as np
import pytest

from crossover_jax.trainer import checkpoints, train
from crossover_jax.trainer.files import buckets
from crossover_jax.trainer.launch import job
from crossover_jax.trainer.launch.supervisor import ProcessGroup
from tests.trainer import line
from tests.trainer.helpers import drop_timings, read_rows
from tests.trainer.settings.resolving import parse_command

pytestmark = [pytest.mark.usefixtures("compiled_alike"), pytest.mark.filterwarnings("ignore:the load_module")]
PATIENCE = 900  # seconds; only against hanging
LINE = [f"--task={line.__file__}", "--config.eval_every=2.5"]  # ten steps


def images_in(data_dir):
    return [
        f"--config.dataset.data_dir={data_dir}",
        "--config.dataset.eval_split=test[:128]",
        "--config.model.name=mlp",
        "--config.model.options={'hidden': (16,)}",
        "--config.eval_every=0.1",  # ten steps
    ]


def flags_of(task, steps):
    return [
        *task,
        "--algorithm=crossover",  # the default differs between one process and two
        "--config.num_workers=2",
        "--config.batch_size=64",
        "--config.eval_batch_size=64",
        "--config.log_every=3",
        "--heartbeat_timeout=600",  # a test stops a process
        "--config.checkpoint.every=4",
        f"--config.steps={steps}",
    ]


@contextlib.contextmanager
def started(words, workdir, output):
    port = job.free_port()
    with ProcessGroup() as group, open(output, "w") as file:
        for i in range(2):
            command = job.command([*words, f"--workdir={workdir}"], port, 2, i)
            group.start(command, env=job.environment(1), stdout=file, stderr=subprocess.STDOUT)
        yield group


def wait_for(condition, group, output):
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert all(process.poll() is None for process in group.processes), output.read_text()
        assert time.monotonic() < deadline
        time.sleep(0.01)


def codes(group):
    return [process.wait(PATIENCE) for process in group.processes]


def unfinished(bucket):
    """The steps after the last whole checkpoint whose save has begun."""
    begun = [int(path.name) for path in buckets.list_folder(bucket / "checkpoints")]
    last = max(checkpoints.steps(bucket), default=None)
    return [step for step in begun if last is not None and step > last]


def kill_in_a_save(group, bucket, output):
    wait_for(lambda: "set up in" in output.read_text(), group, output)  # cheaper than to list the bucket meanwhile
    while True:
        wait_for(lambda: unfinished(bucket), group, output)
        with group.frozen():
            if unfinished(bucket):
                group.kill()
                return


def assert_as_on_a_disk(words, bucket, tmp_path):
    _, rows = train.train(parse_command(*words), tmp_path / "disk", devices=jax.devices()[:2])
    assert drop_timings(read_rows(bucket)) == drop_timings(rows)
    steps = checkpoints.steps(tmp_path / "disk")
    assert sorted(int(path.name) for path in buckets.list_folder(bucket / "checkpoints")) == steps
    for step in steps:  # the checksums cover every bit of every worker's state
        found, expected = (checkpoints.read_metadata(workdir, step) for workdir in (bucket, tmp_path / "disk"))
        assert (found["leaves"], found["best"]) == (expected["leaves"], expected["best"])
    assert not (bucket / "lock").exists()
    assert not buckets.list_folder(bucket / "damaged")


def test_a_run_that_is_killed_in_a_save_ends_as_on_a_disk(bucket, tmp_path):
    words, output = flags_of(LINE, steps=12), tmp_path / "output"
    with started(words, bucket, output) as group:
        kill_in_a_save(group, bucket, output)
    with started(words, bucket, output) as group:
        assert codes(group) == [0, 0], output.read_text()
    assert_as_on_a_disk(words, bucket, tmp_path)
    assert "process 1 of 2" in (bucket / "logs/process-1.log").read_text()


@pytest.mark.slow
def test_a_run_outlasts_kills_a_second_run_an_outage_and_sigterm(data_dir, bucket, gcs, tmp_path):
    words, output = flags_of(images_in(data_dir), steps=64), tmp_path / "output"
    rng = np.random.default_rng(0)

    def has_saved_again():
        before = max(checkpoints.steps(bucket), default=0)
        return lambda: max(checkpoints.steps(bucket), default=0) > before

    for victims in ([0], [1], [0, 1]):
        with started(words, bucket, output) as group:
            wait_for(has_saved_again(), group, output)
            time.sleep(rng.uniform(0, 1.5))
            for victim in victims:
                group.processes[victim].kill()
            time.sleep(rng.uniform(0, 1))
    with started(words, bucket, output) as group:
        kill_in_a_save(group, bucket, output)

    with started(words, bucket, output) as group:
        wait_for(has_saved_again(), group, output)
        wait_for(lambda: unfinished(bucket), group, output)
        with gcs.away():
            time.sleep(30)
        wait_for(has_saved_again(), group, output)
        group.processes[1].send_signal(signal.SIGSTOP)  # the first waits for it, and keeps renewing the lock
        with started(words, bucket, tmp_path / "second") as second:
            assert codes(second) == [1, 1]
        assert "`workdir` must be of one run at a time" in (tmp_path / "second").read_text()
        group.processes[1].send_signal(signal.SIGCONT)
        group.processes[0].terminate()
        assert codes(group) == [75, 75], output.read_text()
    assert "could not be saved" not in output.read_text()

    with started(words, bucket, output) as group:
        assert codes(group) == [0, 0], output.read_text()
    assert_as_on_a_disk(words, bucket, tmp_path)
