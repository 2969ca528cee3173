"""An island of several processes."""

import os
import re
import subprocess
import sys

import pytest

from crossover_jax.trainer.launch import job
from tests.trainer.processes.test_processes import (
    FLAGS,
    cleanup,  # noqa: F401  # a fixture
    rows_of,
)

pytestmark = pytest.mark.tools
ISLAND_THAT_COUNTS = """
import atexit, sys
from crossover_jax.trainer import processes
from crossover_jax.islands.trainer import command
fetched, fetch = [], processes.fetch
processes.fetch = lambda tree: fetched.append(1) or fetch(tree)
atexit.register(lambda: print("fetched", len(fetched), file=sys.stderr))
command.main(sys.argv[1:])
"""


def test_all_hosts_of_an_island_run_the_programs_of_its_step_log(tmp_path, data_dir, cleanup):
    words = [*FLAGS, f"--config.dataset.data_dir={data_dir}", "--config.num_workers=1", "--config.steps=3"]
    words += [f"--workdir={tmp_path / 'a'}", f"--roster={tmp_path / 'roster'}", "--name=a", "--plain_text"]
    words += [f"--step_log={tmp_path / 'new' / 'steps'}", f"--coordinator=localhost:{job.free_port()}"]
    environment = {**os.environ, "JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "1"}
    for i in range(2):
        command = [sys.executable, "-c", ISLAND_THAT_COUNTS, *words, "--num_processes=2", f"--process_id={i}"]
        cleanup.append(subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True))
    errors = [process.communicate(timeout=300)[1] for process in cleanup]
    assert [process.returncode for process in cleanup] == [0, 0], errors
    first, second = (re.search(r"fetched (\d+)", text)[1] for text in errors)
    assert first == second
    losses = [float(line.split()[-1]) for line in (tmp_path / "new" / "steps").read_text().splitlines()]
    assert losses == pytest.approx([row["train/loss"] for row in rows_of(tmp_path / "a")], abs=1e-5)
