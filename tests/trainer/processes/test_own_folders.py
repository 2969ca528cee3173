"""Real processes that share no folder, against a run of one process that was never interrupted."""

import re
import shutil

import jax
import numpy as np
import pytest

from benchmarks.faults.machines import TASK, Fault, Machines
from crossover_jax import trainer
from crossover_jax.__main__ import main
from crossover_jax.trainer import checkpoints
from crossover_jax.trainer.checkpoints.model import read_model
from crossover_jax.trainer.checkpoints.pieces import StoredLeaves
from tests.trainer.helpers import assert_same_bits, read_rows

THREE, STEPS = range(3), 24
# Pure gossip has the same bits in several processes as in one. The only evaluation before the end is at step 12.
KEYS = {"algorithm": "crossover", "optimizer": "sgd", "steps": STEPS, "batch_size": 48, "schedule.learning_rate": 0.3}
KEYS |= {"model.options.width": 512, "checkpoint.every": 4, "log_every": 4, "eval_every": 12 * 48 / 4096}
CUT = ["--allow_config_change=steps"]


def flags_of(keys):
    return ["--task=task.py:make_task", *(f"--config.{key}={value}" for key, value in keys.items())]


FLAGS = flags_of(KEYS)
pytestmark = pytest.mark.usefixtures("compiled_alike")


def train_in_one_process(folder, keys):
    (folder / "task.py").write_text(TASK)
    config = trainer.load_config(task=f"{folder}/task.py:make_task", **{"num_workers": 3, "checkpoint.keep": 9} | keys)
    trainer.train(config, folder / "run", devices=jax.devices()[:3])
    return folder / "run"


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    return train_in_one_process(tmp_path_factory.mktemp("whole"), KEYS)


@pytest.fixture(scope="module")
def stopped(tmp_path_factory):
    """Return a function that gives machines after a kill: all have step 8, and not all have step 12."""
    first = Machines(tmp_path_factory.mktemp("stopped"))

    def copy(folder):
        if not first.steps(0):
            first.train(THREE, FLAGS, {1: Fault("kill in save", 12)}, grace=0.5)
            shutil.rmtree(first.workdir(1) / "checkpoints/12", ignore_errors=True)  # if the save has beaten the kill
        shutil.copytree(first.folder, folder, dirs_exist_ok=True)
        return Machines(folder)

    return copy


def finish(machines, names, flags, **options):
    ending = machines.train(names, flags, **options)
    assert ending.codes == [0] * len(names), "\n".join(ending.outputs)
    return ending.outputs[0]


def assert_refused(machines, names, flags, message):
    def list_checkpoints():
        return sorted(machines.folder.glob("machine*/run/checkpoints/*"))

    before = list_checkpoints()
    ending = machines.train(names, flags)
    assert ending.codes[0] == 1, ending.outputs[0]
    assert message in ending.outputs[0]
    assert list_checkpoints() == before


def assert_has_the_bits_of(whole, machines, names):
    for name in names:
        found = checkpoints.read_metadata(machines.workdir(name), STEPS)
        assert found["leaves"] == checkpoints.read_metadata(whole, STEPS)["leaves"]
        losses = [[row["train/loss"] for row in read_rows(run)] for run in (machines.workdir(name), whole)]
        assert losses[0] == losses[1]


def assert_has_the_mean_of(workers, whole, step, workdir):
    stored = StoredLeaves(whole, checkpoints.load_record(whole, step))
    for name, leaf in read_model(workdir, str(step), trust_code=True)[2].params.items():
        np.testing.assert_allclose(leaf, stored.whole(f"params/{name}")[workers].mean(0), atol=1e-6)


def test_a_kill_a_full_disk_and_a_damaged_checkpoint_change_no_bit(whole, stopped, tmp_path, capsys):
    machines = stopped(tmp_path)
    with pytest.raises(ValueError, match="must name a checkpoint with the averaged model, got 8"):
        read_model(machines.workdir(1), trust_code=True)

    ending = machines.train(THREE, FLAGS, {2: Fault("full disk", 17)})
    assert "after step 8" in ending.outputs[0]
    assert "File too large on process 2" in ending.outputs[0]
    assert [machines.steps(name) for name in THREE] == [[12, 16, 20, 24], [12, 16, 20, 24], [12, 16]]

    largest = max(machines.workdir(0).glob("checkpoints/16/part-0/*/d/*"), key=lambda path: path.stat().st_size)
    content = bytearray(largest.read_bytes())
    content[len(content) // 2] ^= 1
    largest.write_bytes(content)
    output = finish(machines, THREE, FLAGS)
    assert "the checkpoint of step 16 is damaged on process 0" in output
    assert "after step 12" in output
    assert_has_the_bits_of(whole, machines, THREE)

    for name in THREE[1:]:
        shutil.rmtree(machines.workdir(name))
    run = machines.workdir(0)
    assert_has_the_mean_of([0, 1, 2], whole, STEPS, run)
    loss = read_rows(whole)[-1]["eval/mean/loss"]
    assert trainer.export(run, tmp_path / "model", trust_code=True, evaluate="yes").loss == pytest.approx(loss, 1e-5)
    main(["eval", str(run), "--trust_code"])
    assert f"{loss:.4f}" in capsys.readouterr().out
    assert main(["report", str(run), f"--out={tmp_path}/report.html"]) == 0


def test_a_new_first_machine_takes_the_settings_and_a_peers_state(whole, stopped, tmp_path):
    machines = stopped(tmp_path)
    shutil.rmtree(machines.workdir(2) / "checkpoints/12", ignore_errors=True)
    assert_refused(machines, [3, 1, 2], [], "--trust_code")
    output = finish(machines, [3, 1, 2], ["--trust_code", "--steps=8", *CUT])
    assert "process 0 has no checkpoint of step 8, so it takes the run's settings and the state of process 1" in output
    assert_has_the_mean_of([1, 1, 2], whole, 8, machines.workdir(3))
    assert [row["step"] for row in read_rows(machines.workdir(3))] == [4, 8]


def test_other_runs_a_missing_mount_and_missing_machines_are_refused(whole, stopped, tmp_path):
    machines = stopped(tmp_path)
    assert_refused(machines, [0, 2], FLAGS, "--resume_workers")
    shutil.copytree(whole, machines.workdir(3))  # a shared folder, which machine 4 has not mounted
    assert_refused(machines, [4, 3], [], "mount that folder there")
    for name in ("config.json", "origins.json"):  # as for a caller in Python, no command comes from the folder
        (machines.workdir(3) / name).unlink()
    assert_refused(machines, [4, 3], FLAGS, "mount it on all hosts")
    machines.workdir(5).parent.mkdir()
    machines.workdir(5).symlink_to(machines.workdir(3))
    assert_refused(machines, [3, 5, 4], FLAGS, "only some share")
    assert_refused(machines, [6, 7], [*FLAGS, "--num_workers=1"], "must be a multiple of the 2 processes")
    assert_refused(machines, [0, 6, 2], FLAGS, "with 2 runs")


@pytest.mark.slow
def test_machines_in_another_order_hand_their_workers_over(whole, stopped, tmp_path):
    machines = stopped(tmp_path)
    finish(machines, [2, 0, 1], FLAGS)
    assert_has_the_bits_of(whole, machines, THREE)


@pytest.mark.slow
def test_fewer_machines_keep_their_workers_and_one_that_returns_takes_no_step_back(whole, stopped, tmp_path):
    machines = stopped(tmp_path)
    resized = [*FLAGS, *CUT, "--resume_workers=overlap"]
    finish(machines, [1, 2], [*resized, "--config.steps=8"])
    assert_has_the_mean_of([1, 2], whole, 8, machines.workdir(1))
    finish(machines, [1, 2], [*resized, "--config.steps=10"])
    assert "after step 10" in finish(
        machines,
        THREE,
        [*resized, "--config.schedule.learning_rate=0.1", "--allow_config_change=steps,schedule.learning_rate"],
    )
    alone = finish(machines, [1], [*resized, "--config.schedule.learning_rate=0.1"])
    assert "is already complete" in alone
    finish(machines, [3, 1, 2], [*resized, "--config.schedule.learning_rate=0.1"])  # a new machine after the end
    models = [read_model(machines.workdir(name), trust_code=True)[2].params for name in (3, 0)]
    jax.tree.map(np.testing.assert_array_equal, *models)


def test_the_last_machine_goes_on_alone_and_keeps_the_model_of_an_interrupted_evaluation(
    stopped, tmp_path, monkeypatch
):
    def train(machines, **hooks):
        monkeypatch.chdir(machines.workdir(1).parent)
        config = trainer.load_config(task="task.py:make_task", **KEYS)
        return trainer.train(config, "run", devices=jax.devices()[:1], resume=trainer.Resume("overlap"), **hooks)[0]

    undisturbed, machines, steps = stopped(tmp_path / "undisturbed"), stopped(tmp_path / "stopped"), []
    expected = train(undisturbed)
    with pytest.raises(trainer.Preempted):
        train(machines, on_step=lambda step: steps.append(step.number), should_stop=lambda: STEPS in steps)
    assert checkpoints.load_record(machines.workdir(1), STEPS).evaluation_due
    assert_same_bits(train(machines), expected)
    assert_same_bits(read_model(machines.workdir(1))[2].params, expected.params)


@pytest.mark.slow
def test_a_rollback_goes_back_to_the_step_that_it_would_in_one_folder(tmp_path, capsys):
    keys = KEYS | {"schedule.learning_rate": 1e3, "sgd.weight_decay": 0.05, "on_nan": "rollback", "max_rollbacks": 1}
    with pytest.raises(trainer.Diverged) as error:
        train_in_one_process(tmp_path, keys)
    [rollback] = re.findall(r"rollback 1 to step [1-9]\d*", capsys.readouterr().out)
    output = Machines(tmp_path).train(THREE, flags_of(keys)).outputs[0]
    assert rollback in output
    assert str(error.value) in output


@pytest.mark.slow
def test_a_new_machine_takes_a_peers_push_sum_weight(tmp_path):
    keys = KEYS | {"algorithm": "sgp"}
    whole, machines = train_in_one_process(tmp_path, keys), Machines(tmp_path)
    machines.train(THREE, flags_of(keys), {0: Fault("kill", 15)}, grace=0)
    finish(machines, [1, 2], [*flags_of(keys), "--resume_workers=overlap"])
    losses = [read_rows(run)[-1]["eval/mean/loss"] for run in (machines.workdir(1), whole)]
    assert losses[0] == pytest.approx(losses[1], rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("keys", [{"inner.fsdp": 2}, {"num_workers": 8}], ids=str)
def test_machines_of_two_devices_resume_after_sigterm_with_the_bits_of_a_shared_folder(keys, tmp_path):
    machines, flags = Machines(tmp_path), flags_of(KEYS | keys)
    finish(machines, [2, 3], [*flags, f"--workdir={tmp_path}/shared"], devices=2)
    assert machines.train([0, 1], flags, {1: Fault("terminate", 11)}, devices=2).codes == [75, 75]
    finish(machines, [0, 1], flags, devices=2)
    assert_has_the_bits_of(tmp_path / "shared", machines, [0, 1])
    assert_has_the_mean_of(slice(None), tmp_path / "shared", STEPS, machines.workdir(1))
