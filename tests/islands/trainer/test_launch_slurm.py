"""islands.sbatch: with stand-ins for srun and scontrol, and under a real Slurm."""

import re

import pytest

from crossover_jax.__main__ import main
from tests.trainer.launch.test_launch_slurm import (
    rows_so_far,
    slurm,  # noqa: F401  # a fixture
    stub,  # noqa: F401  # a fixture
)
from tests.trainer.launchers import (
    TINY,
    read_sbatch_options,
    slurm_island,
)

pytestmark = pytest.mark.tools


def test_slurm_needs_no_two_islands_at_once_and_tells_each_before_its_time_is_up():
    asked = read_sbatch_options("islands.sbatch")
    assert (asked["nodes"], asked["ntasks"]) == ("1", "1")
    first, last = map(int, asked["array"].split("-"))
    assert last - first + 1 == 8
    assert asked["output"].count("%a") == 1  # one file per island
    who, seconds = asked["signal"].split("@")
    assert who == "TERM"
    assert int(seconds) >= 120
    assert asked.keys() >= {"requeue", "open-mode", "mem"}


def is_requeued(stub, code, number=3, **variables):
    called = {name: args for name, args, _ in slurm_island(stub, number, code=code, **variables)}
    assert called.pop("srun")
    assert called in ({}, {"scontrol": ["requeue", f"4242_{number}"]})  # never the whole array
    return bool(called)


@pytest.mark.parametrize(("code", "requeued"), [(0, False), (1, False), (75, True), (134, True), (137, True)])
def test_slurm_queues_one_island_again_and_not_the_array(code, requeued, stub):
    assert is_requeued(stub, code) == requeued


def test_an_island_that_ran_out_of_memory_counts_as_killed(stub):
    [(_, args, _)] = slurm_island(stub, code=1, SRUN_SAYS="srun: error: node007: task 0: Exited with exit code 1")
    assert "island" in args
    said = "srun: error: node007: task 0: Out Of Memory"
    called = slurm_island(stub, code=137, SRUN_ENDS="1", SRUN_SAYS=said)
    assert sorted(name for name, _, _ in called) == ["scontrol", "srun"]


def test_only_an_islands_own_kills_use_up_its_restarts(stub):
    def ends(code, number=3):
        return is_requeued(stub, code, number, RESTARTS="2", SLURM_RESTART_COUNT="99")  # after many time limits

    assert [ends(code) for code in (75, 137, 75, 134, 137, 75)] == [True, True, True, True, False, True]
    assert ends(137, number=4)


@pytest.mark.parametrize(("restarts", "requeued"), [(19, True), (20, False)])
def test_slurms_count_limits_the_restarts_where_kills_cannot_be_recorded(restarts, requeued, stub):
    variables = {"SLURM_SUBMIT_DIR": str(stub / "gone"), "SLURM_RESTART_COUNT": str(restarts)}
    assert is_requeued(stub, 137, **variables) == requeued


def test_a_killed_island_comes_back_alone(slurm, tmp_path):
    assert main(["islands", "keys", str(tmp_path / "keys"), "island-0", "island-1"]) == 0
    small = ["--array=0-1", "--cpus-per-task=1", "--gpus-per-node=0", "--time=60"]
    flags = [*TINY, "--config.steps=1000000", "--config.log_every=5", "--pace_ms=200"]
    flags += ["--config.schedule.learning_rate=0.01"]
    array = slurm.submit(*small, "islands.sbatch", *flags, KEYS=str(tmp_path / "keys"), BATCH_SIZE="16")
    tasks = [f"{array}_0", f"{array}_1"]

    def rows(number):
        return rows_so_far(tmp_path / "runs" / f"islands-{array}" / f"island-{number}")

    def lives_in_company(number):
        return {row["life"] for row in rows(number) if row["islands"] == 2 and row["participation"] > 0}

    slurm.wait_for(lambda: lives_in_company(0) and lives_in_company(1), *tasks)
    assert {slurm.show(task)["NodeList"] for task in tasks} == {"node-a", "node-b"}
    # The last task has the array's own id: requeuing it by that id would take the other one along.
    assert slurm.show(tasks[1])["JobId"] == array
    slurm.run("scancel", "--signal=KILL", f"{tasks[1]}.0")
    slurm.wait_for(lambda: len(lives_in_company(1)) == 2, *tasks)

    assert [slurm.show(task)["Restarts"] for task in tasks] == ["0", "1"]
    assert len({row["life"] for row in rows(0)}) == 1
    output = (tmp_path / f"islands-{array}-1.out").read_text()
    assert "island-0" in re.findall(r"begins from (.*), at", output)[-1]
