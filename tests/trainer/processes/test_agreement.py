import concurrent.futures
import importlib
import inspect
import os
import subprocess
import threading

import jax
import numpy as np
import pytest

from crossover_jax.trainer.launch import job
from tests.trainer import line

agreement = importlib.import_module("crossover_jax.trainer.processes.agreement")

LATE_TASK = """
import pathlib, time
import jax

def make_late_task():
    if jax.process_index() == 1:
        while not (pathlib.Path(__file__).parent / "waiting").exists():
            time.sleep(0.1)
        time.sleep({seconds})
    (pathlib.Path(__file__).parent / "waiting").touch()
    return make_task()
"""


@pytest.mark.parametrize("seeds", [(0, 0, 0), (0, 1234, 0)])
def test_reports_are_sent_only_if_they_differ(seeds, monkeypatch):
    """Threads stand for the processes."""
    barrier, local, posted, sizes = threading.Barrier(3, timeout=60), threading.local(), [None] * 3, []

    def fetch(array):
        posted[local.index] = array
        sizes.append(array.nbytes)
        barrier.wait()
        gathered = np.stack(posted).ravel()
        barrier.wait()
        return gathered

    def start(index):
        local.index = index
        with agreement.agreement() as fields:
            fields["seed"] = seeds[index]

    monkeypatch.setattr(agreement, "fetch", fetch)
    monkeypatch.setattr(jax, "process_count", lambda: 3)
    with concurrent.futures.ThreadPoolExecutor(3) as pool:
        errors = [future.exception() for future in [pool.submit(start, index) for index in range(3)]]
    if any(seeds):
        assert all("seed is 0 on processes 0, 2 and 1234 on process 1" in str(error) for error in errors)
    else:
        assert (errors, sizes) == ([None] * 3, [16] * 3)


def test_a_run_starts_although_a_process_reads_its_data_for_longer_than_a_collective_may_wait(tmp_path):
    seconds = 8
    (tmp_path / "late.py").write_text(inspect.getsource(line) + LATE_TASK.format(seconds=seconds + 4))
    flags = [f"--task={tmp_path}/late.py:make_late_task", f"--workdir={tmp_path}/run", "--algorithm=allreduce"]
    flags += ["--num_workers=2", "--batch_size=8", "--config.steps=1", "--config.checkpoint.every=None"]
    environment = os.environ | {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "1"}
    environment["XLA_FLAGS"] = f"--xla_cpu_collective_timeout_seconds={seconds}"
    port, output = job.free_port(), {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    started = [subprocess.Popen(job.command(flags, port, 2, i), env=environment, **output) for i in range(2)]
    try:
        outputs = [process.communicate(timeout=600)[0] for process in started]
    finally:
        for process in started:
            process.kill()
    assert [process.returncode for process in started] == [0, 0], outputs
