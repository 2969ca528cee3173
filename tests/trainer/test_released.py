"""What released versions stored opens whole. Their own code wrote the runs in tests/released."""

import json
import math
import pathlib
import subprocess
import sys

import jax
import numpy as np
import pytest

import crossover_jax as cj
from crossover_jax.algorithms.optimizers import is_track_finite_state
from crossover_jax.deprecated.checkpoints import stored_like
from crossover_jax.trainer import checkpoints, data, export
from crossover_jax.trainer.checkpoints.reading import record_digest
from crossover_jax.trainer.core.program import make_program
from crossover_jax.trainer.reporting import report_page
from crossover_jax.trainer.settings.checks import config_of
from tests.cases import slow_except
from tests.released import make, states
from tests.released.archives import unpack_archive
from tests.released.make import by_name, by_plain_orbax

ROOT = pathlib.Path(__file__).parents[2]
RUNS = list(make.COMMANDS)
RUN = pathlib.Path("run")


@pytest.fixture
def unpack(tmp_path, data_dir, monkeypatch):
    """Goes into a folder like the one in which a run was written."""

    def unpack(name):
        unpack_archive(make.HERE / f"{name}.tar.xz", tmp_path)
        make.furnish(tmp_path, ROOT, data_dir)
        monkeypatch.chdir(tmp_path)
        return checkpoints.steps(RUN)[-1]

    return unpack


def run_command(name, *more, devices=make.NUM_DEVICES):
    environment = make.environment(ROOT) | {"JAX_NUM_CPU_DEVICES": str(devices)}
    command = [sys.executable, *make.COMMANDS[name].split(), *more]
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


def rows():
    return [json.loads(line) for line in (RUN / "metrics.jsonl").read_text().splitlines()]


def restored(step, on_mesh=False):
    record = checkpoints.load_record(RUN, step)
    config = config_of(record.config)
    dataset = data.describe(config.dataset.name, sequence=config.dataset.sequence)
    workers = record.num_workers
    if on_mesh:
        workers = cj.make_mesh(workers, devices=jax.devices()[:workers])
    program = make_program(config, dataset, workers, 6)
    like = cj.abstract_copies(program.shapes, workers, specs=program.specs)
    state = checkpoints.restore(RUN, record, like)
    checkpoints.verify(record, state)
    return state, like


def test_a_released_program_still_indexes_a_record_and_restores_by_it(unpack):
    step = unpack("0.1-images")
    expected, like = restored(step)
    with pytest.warns(DeprecationWarning, match="read_metadata"):
        record = checkpoints.read_record(RUN, step)
    assert record["step"] == step
    checkpoints.verify(record, state := checkpoints.restore(RUN, record, like))
    jax.tree.map(np.testing.assert_array_equal, state.params, expected.params)


@pytest.mark.each_value_once
@pytest.mark.parametrize("on_mesh", [True, False])
@pytest.mark.parametrize("name", RUNS)
def test_the_leaves_are_those_that_plain_orbax_reads(name, on_mesh, unpack):
    step = unpack(name)
    state, like = restored(step, on_mesh)
    assert jax.tree.structure(state) == jax.tree.structure(like)
    for leaf, wanted in zip(jax.tree.leaves(state), jax.tree.leaves(like), strict=True):
        assert (leaf.shape, leaf.dtype) == (wanted.shape, wanted.dtype)
        assert not on_mesh or leaf.sharding.is_equivalent_to(wanted.sharding, leaf.ndim)

    found = by_name(state)
    expected = by_plain_orbax(RUN / f"checkpoints/{step}/state")
    (flag,) = (key for key in found if key.endswith("/last_finite"))
    tracker = flag.removesuffix("last_finite")
    assert found.pop(flag).all()
    assert not found.pop(f"{tracker}total_notfinite").any()
    if name.startswith("0.1"):
        found = {key.replace("algorithm/0/", "algorithm/", 1): leaf for key, leaf in found.items()}
    else:
        del expected[f"{tracker}count"], expected[f"{tracker}taken"]
    assert {key: leaf.tobytes() for key, leaf in found.items()} == {key: x.tobytes() for key, x in expected.items()}
    assert any("/nu/" in key and leaf.any() for key, leaf in found.items())
    assert any(key.startswith("model_state/") for key in found) == name.endswith("images")


@pytest.mark.parametrize(("name", "ending"), [("0.1-text", "/count"), ("0.1-text", "norm"), ("0.2-island", "/taken")])
def test_a_leaf_without_its_stored_checksum_is_damage(name, ending, unpack):
    step = unpack(name)
    path = RUN / f"checkpoints/{step}/record/metadata"
    record = json.loads(path.read_text())
    leaf = next(key for key in record["leaves"] if key.endswith(ending))
    record["leaves"][leaf]["sums"][0] ^= 1
    del record["digest"]
    path.write_text(json.dumps(record | {"digest": record_digest(record)}))
    with pytest.raises(checkpoints.Damaged, match=f"^{leaf} is not as it was saved"):
        restored(step)


@pytest.mark.filterwarnings("ignore:.*is a key of version 0.1")
@pytest.mark.parametrize(("version", "number"), [("0.1", 1), ("0.2", 2)])
def test_every_algorithm_and_optimizer_has_the_leaves_that_it_had(version, number):
    recorded = [json.loads(line) for line in (make.HERE / f"{version}-states.jsonl").read_text().splitlines()]
    assert [overrides for overrides, _ in recorded] == states.CASES[version]
    for overrides, leaves in recorded:
        assert states.described(stored_like(states.shapes_of(overrides), number, is_track_finite_state)) == leaves, (
            overrides
        )


@pytest.mark.usefixtures("compiled_alike")
@pytest.mark.parametrize("name", slow_except(["0.1-images", "0.1-text", "0.2-images"], "0.1-text"))
def test_its_own_command_goes_on_as_that_version_did(name, unpack):
    step = unpack(name)
    expected = rows()
    (RUN / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in expected[:step]))
    run_command(name)
    found = rows()
    assert len(found) == len(expected) == 6
    for row, old in zip(found, expected, strict=True):
        for key in [key for key in old if key.endswith(("step", "loss", "consensus_distance"))]:
            assert row[key] == pytest.approx(old[key], rel=1e-3, abs=1e-6), key  # processors round differently
    assert [row["examples_per_second"] for row in found[:step]] == [r["examples_per_second"] for r in expected[:step]]
    record = checkpoints.read_metadata(RUN, 6)
    assert record["format"] == checkpoints.FORMAT
    if name.endswith("text"):  # its score was the accuracy
        best = min((row for row in found if "eval/mean/loss" in row), key=lambda row: row["eval/mean/loss"])
        assert record["best"] == [best["step"], pytest.approx(-best["eval/mean/loss"] / math.log(2))]
    assert "step 6" in report_page.page([report_page.read_run(RUN, name)])


@pytest.mark.slow
@pytest.mark.usefixtures("compiled_alike")
def test_a_run_of_the_first_version_goes_on_with_fewer_workers_and_another_rate(unpack):
    unpack("0.1-images")
    changes = ["--config.optimizer.learning_rate=0", "--allow_config_change=optimizer.learning_rate"]
    run_command("0.1-images", "--config.num_workers=2", "--resume_workers=average", *changes, devices=2)
    before, after = (by_plain_orbax(RUN / f"checkpoints/{step}/state") for step in (3, 6))
    for key in [key for key in before if key.startswith("params/")]:
        np.testing.assert_allclose(after[key], [before[key].mean(0)] * 2, atol=1e-6)


@pytest.mark.slow
@pytest.mark.usefixtures("compiled_alike")
def test_a_simulated_run_of_the_first_version_goes_on_in_two_processes(unpack):
    unpack("0.1-text")
    expected = rows()[-1]
    _, *flags = make.COMMANDS["0.1-text"].split()
    launch = ["-m", "crossover_jax", "launch", "--processes=2", "--devices-per-process=1", "--"]
    changes = ["--config.simulate=no", "--allow_config_change=simulate"]
    subprocess.run([sys.executable, *launch, *flags, *changes], env=make.environment(ROOT), check=True)
    assert checkpoints.steps(RUN) == [3, 6]
    assert rows()[-1]["eval/mean/loss"] == pytest.approx(expected["eval/mean/loss"], rel=1e-3)


@pytest.mark.usefixtures("compiled_alike")
def test_an_island_goes_on_with_its_roster(unpack):
    step = unpack("0.2-island")
    before = rows()
    clock = checkpoints.read_metadata(RUN, step)["clock"]
    run_command("0.2-island")
    assert rows()[: len(before)] == before
    record = checkpoints.read_metadata(RUN, checkpoints.steps(RUN)[-1])
    assert record["examples"] == 20 * 64
    assert clock.items() <= record["clock"].items()  # the examples of its earlier life still count
    assert rows()[len(before)]["step"] > step


@pytest.mark.parametrize("name", slow_except(RUNS, "0.1-text", "0.2-island"))
def test_it_exports_the_mean_of_its_workers(name, unpack):
    step = unpack(name)
    export.main(["run", "again", "--batch_norm=average"])
    model = by_plain_orbax(pathlib.Path("again/model"))
    state = by_plain_orbax(RUN / f"checkpoints/{step}/state")
    assert model.keys() == {key for key in state if not key.startswith("algorithm/")}
    for key, leaf in model.items():
        if key.startswith("params/"):
            np.testing.assert_allclose(leaf, state[key].mean(0), atol=1e-6)
    if name == "0.2-images":
        exported = by_plain_orbax(pathlib.Path("exported/model"))
        assert exported.keys() == model.keys()
        for key, leaf in exported.items():
            np.testing.assert_allclose(model[key], leaf, atol=1e-6)


@pytest.mark.parametrize("name", RUNS)
def test_it_reports(name, unpack):
    unpack(name)
    page = report_page.page([report_page.read_run(RUN, name)])
    assert "adamw" in page
    last = rows()[-1]
    if name.endswith("text"):
        assert f"{last['eval/mean/loss'] / math.log(2):.4f}" in page
    elif name.endswith("images"):
        assert f"{last['eval/mean/loss']:.4f}" in page
