"""slurm.sbatch: with stand-ins for srun and scontrol, and under a real Slurm."""

import json
import re
import shutil
import sys

import jax
import numpy as np
import orbax.checkpoint as ocp
import pytest

from crossover_jax.trainer.launch import files
from tests.cases import where_installed
from tests.trainer import slurm_cluster
from tests.trainer.helpers import read_rows
from tests.trainer.launchers import (
    ROOT,
    TINY,
    make_stub,
    manual_block,
    read_sbatch_options,
    slurm_calls,
    write_script,
)

SCRIPTS = where_installed(["slurm.sbatch", "islands.sbatch"])


@pytest.fixture
def stub(tmp_path):
    return make_stub(tmp_path)


@pytest.mark.parametrize(("code", "requeued"), [(0, False), (1, False), (75, True), (134, False), (137, False)])
def test_slurm_queues_a_job_again_if_it_was_preempted(code, requeued, stub):
    called = {name: args for name, args, _ in slurm_calls(stub, code=code)}
    assert called.pop("srun")
    assert called == ({"scontrol": ["requeue", "4242"]} if requeued else {})


def test_slurm_tells_the_tasks_before_the_time_is_up_and_lets_all_of_them_end(stub):
    asked = read_sbatch_options()
    who, seconds = asked["signal"].split("@")
    assert who == "TERM"  # "B:TERM" would reach only the batch shell
    assert int(seconds) >= 120
    assert "requeue" in asked
    assert asked["mem"] == "0"
    assert asked["open-mode"] == "append"
    [(_, args, env)] = slurm_calls(stub)
    assert env["CROSSOVER_JAX_NOTICE"] == seconds
    assert "--kill-on-bad-exit=0" in args
    [wait] = [arg.removeprefix("--wait=") for arg in args if arg.startswith("--wait=")]
    assert int(wait) >= 120


# Under a real Slurm


@pytest.fixture
def slurm(tmp_path, data_dir):
    """Two nodes. Jobs are submitted in `tmp_path`, which has the launch files and no clone."""
    files.write(tmp_path, SCRIPTS)
    (tmp_path / "data").symlink_to(data_dir)
    with slurm_cluster.run_cluster(tmp_path) as cluster:
        yield cluster


def rows_so_far(workdir):
    path = workdir / "metrics.jsonl"
    if not path.exists():
        return []
    return [json.loads(line) for line in path.read_text().split("\n")[:-1]]  # the last line may be half written


def saved_arrays(workdir, step):
    """Read by orbax alone."""
    path = workdir / "checkpoints" / str(step) / "state"
    with ocp.PyTreeCheckpointer() as reader:
        tree = reader.metadata(path).item_metadata.tree
        as_numpy = jax.tree.map(lambda _: ocp.RestoreArgs(restore_type=np.ndarray), tree)
        return jax.tree.leaves(reader.restore(path, args=ocp.args.PyTreeRestore(restore_args=as_numpy)))


@pytest.mark.tools
def test_a_preempted_job_requeues_and_ends_with_the_bits_of_an_undisturbed_one(slurm, tmp_path):
    steps = 600
    small = ["--nodes=2", "--ntasks-per-node=1", "--cpus-per-task=1", "--gpus-per-node=0", "--time=60"]
    flags = [*TINY, f"--config.steps={steps}", "--config.log_every=20", "--config.eval_every=100"]
    flags += ["--config.checkpoint.every=500", "--config.schedule.learning_rate=0.01"]

    job = slurm.submit(*small, "slurm.sbatch", *flags)
    workdir = tmp_path / "runs" / f"crossover-{job}"
    slurm.wait_for(lambda: rows_so_far(workdir), job)
    slurm.run("scancel", "--signal=STOP", f"{job}.0")  # it must not finish first; a preemption sends CONT and TERM
    slurm.submit("--partition=urgent", "--nodes=2", "--exclusive", "--wrap=true")
    slurm.wait_for(lambda: slurm.show(job)["JobState"] == "COMPLETED", job)
    assert slurm.show(job)["Restarts"] == "1"
    output = (tmp_path / f"crossover-{job}.out").read_text()
    [stopped] = re.findall(r"ended at step (\d+).* by SIGTERM", output)
    assert f"after step {stopped}\n" in output

    other = slurm.submit(*small, "slurm.sbatch", *flags)
    slurm.wait_for(lambda: slurm.show(other)["JobState"] == "COMPLETED", other)
    assert slurm.show(other)["Restarts"] == "0"
    undisturbed = tmp_path / "runs" / f"crossover-{other}"

    expected = saved_arrays(undisturbed, steps)
    assert len(expected) >= 8  # two layers and their momenta
    assert [x.tobytes() for x in saved_arrays(workdir, steps)] == [x.tobytes() for x in expected]
    losses = [(row["step"], row["train/loss"]) for row in read_rows(undisturbed)]
    assert [(row["step"], row["train/loss"]) for row in read_rows(workdir)] == losses
    assert losses[-1][1] < losses[0][1]


@pytest.mark.tools
def test_a_save_that_outlasts_the_time_limit_requeues_and_scancel_does_not(slurm, tmp_path):
    saves_for_ever = '#!/bin/sh\ntrap "" TERM\ntouch "began-$3-${SLURM_RESTART_COUNT:-0}"\nsleep 900\n'
    python = write_script(tmp_path / "python", saves_for_ever)
    small = ["--nodes=1", "--ntasks-per-node=1", "--cpus-per-task=1", "--gpus-per-node=0", "--time=1"]
    options = {"slurm.sbatch": [], "islands.sbatch": ["--array=0"]}
    jobs = [slurm.submit(*small, *options[name], name, PYTHON=str(python), KEYS="keys") for name in SCRIPTS]
    slurm.wait_for(lambda: len(list(tmp_path.glob("began-*-1"))) == len(jobs), *jobs)
    slurm.run("scancel", *jobs)
    slurm.wait_for(lambda: not slurm.run("squeue", "--noheader"))
    assert [(slurm.show(job)["JobState"], slurm.show(job)["Restarts"]) for job in jobs] == [("CANCELLED", "1")] * len(
        jobs
    )


@pytest.mark.tools
def test_the_manuals_job_trains_but_not_on_cpus_unless_it_is_told_to(tmp_path, data_dir):
    """Its words run in a clone whose .venv has this interpreter, and a pip that installs nothing.

    The nodes' GPUs are only files. To spare memory, this site's sbatch starts one task on each node, not eight.
    """
    (tmp_path / "experiments").symlink_to(ROOT / "experiments")
    shutil.copytree(data_dir, tmp_path / "crossover/data")
    write_script(tmp_path / ".venv/bin/activate", f'PATH="{tmp_path}/.venv/bin:$PATH"')
    write_script(tmp_path / ".venv/bin/python", f'#!/bin/sh\nexec "{sys.executable}" "$@"\n')
    write_script(tmp_path / ".venv/bin/pip", '#!/bin/sh\necho "$@" > installed\n')
    write_script(tmp_path / ".venv/bin/sbatch", '#!/bin/sh\nexec /usr/bin/sbatch --parsable --ntasks-per-node=1 "$@"\n')
    block = ("bash", "-e", "-c", manual_block("slurm.sbatch"))
    with slurm_cluster.run_cluster(tmp_path, num_nodes=4, has_gpus=True) as slurm:
        job = slurm.run("env", "--unset=JAX_PLATFORMS", *block).split()[-1]
        assert "cuda12" in (tmp_path / "installed").read_text()
        slurm.wait_for(lambda: slurm.show(job)["JobState"] == "FAILED" or (tmp_path / "crossover/runs").exists())
        output = (tmp_path / f"crossover-{job}.out").read_text()
        assert len(re.findall(r"given this job GPUs \(SLURM_GPUS_ON_NODE=8\).*pip install", output)) == 4, output
        assert slurm.show(job)["Restarts"] == "0"

        job = slurm.run(*block).split()[-1]
        slurm.wait_for(lambda: rows_so_far(tmp_path / f"crossover/runs/crossover-{job}"), job)
        assert "devices: 4 x CPU in 4 processes" in (tmp_path / f"crossover-{job}.out").read_text()
