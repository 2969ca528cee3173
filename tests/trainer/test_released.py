"""What versions 0.1 and 0.2 stored opens whole. Their own code wrote the runs in tests/released."""

import json
import math
import pathlib
import re
import subprocess
import sys

import jax
import numpy as np
import pytest

import crossover_jax as cj
from crossover_jax.__main__ import main
from crossover_jax._base.leaves import flatten
from crossover_jax.migrations.first_config import migrate_first_config
from crossover_jax.migrations.states import migrate_state
from crossover_jax.trainer import checkpoints, data
from crossover_jax.trainer.checkpoints.reading import record_digest
from crossover_jax.trainer.core.program import make_program
from crossover_jax.trainer.reporting import report_page
from crossover_jax.trainer.settings.checks import as_json, check_settings, config_of
from tests.cases import slow_except, where_installed
from tests.released import make, states
from tests.released.archives import unpack_archive
from tests.released.make import by_name, by_plain_orbax

ROOT = pathlib.Path(__file__).parents[2]
RUNS = where_installed(make.COMMANDS)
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


def run_command(*words, devices=make.NUM_DEVICES):
    environment = make.environment(ROOT) | {"JAX_NUM_CPU_DEVICES": str(devices)}
    done = subprocess.run(
        [sys.executable, "-m", "crossover_jax", *words], env=environment, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr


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
    return checkpoints.migrate(record, state, like), like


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


@pytest.mark.parametrize(("version", "number"), [("0.1", 1), ("0.2", 2)])
def test_the_state_of_every_algorithm_and_optimizer_migrates_to_todays_leaves(version, number, unpack):
    step = unpack(f"{version}-images")
    base = checkpoints.read_metadata(RUN, step)["config"] | {"model.name": "mlp", "num_workers": 8}
    base = {key: value for key, value in base.items() if not key.startswith("model.options")}
    base |= (
        {"optimizer.name": "sgd"} if number == 1 else {"optimizer": "sgd", "algorithm": "crossover", "clip_norm": None}
    )
    for overrides, leaves in map(json.loads, (make.HERE / f"{version}-states.jsonl").read_text().splitlines()):
        values = migrate_first_config(base | overrides) if number == 1 else base | overrides
        config = config_of(values | {"model.options.hidden": ()})
        if config.optimizer == "muon":  # a linear model has no hidden matrix
            assert not any("/muon/inner_state/0/mu/" in leaf for leaf in leaves)
        shapes = cj.abstract_copies(make_program(config, data.describe("fashion_mnist"), 8, 10).shapes, 1)
        like = dict(zip(*flatten(shapes)[:2], strict=True))
        parts = [re.fullmatch(r"(\S+) (\w+)(.*)", leaf).groups() for leaf in leaves]
        stored = {name: np.zeros([1, *json.loads(shape)], dtype) for name, dtype, shape in parts}
        migrated = migrate_state(stored, like, as_json(config), number)
        assert sorted(states.described(migrated)) == sorted(states.described(like)), overrides


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (
            {"algorithm.name": "sgp", "algorithm.peers": 2, "algorithm.rounds": 3},
            {"sgp.peers": 2, "crossover.rounds": 1},
        ),
        ({"algorithm.name": "crossover_neither"}, {"algorithm": "crossover_paper", "crossover_paper.segments": 1}),
        ({"algorithm.renew": 2, "algorithm.wire": "int8"}, {"crossover.renew_every": 2, "crossover.wire": "int8"}),
        ({"algorithm.segments": 0}, {"crossover.segments": None, "crossover.pool_size": None, "crossover.wire": None}),
        ({"algorithm.cut": "rows", "algorithm.segments": 0}, {"crossover.segments": 8, "crossover.pool_size": 2}),
        ({"optimizer.name": "lars", "optimizer.trust_coefficient": 0.5}, {"lars.coefficient": 0.5, "adamw.b2": 0.95}),
        ({"optimizer.momentum": 0.8}, {"adamw.b1": 0.8, "adamw.b2": 0.99, "sgd.momentum": 0.9}),
        ({"optimizer.decay": "polynomial", "optimizer.power": 2.0}, {"schedule.polynomial.power": 2.0}),
        ({"steps": 0, "checkpoint.every": 0, "on_nan": "rollback"}, {"steps": None, "on_nan": "stop"}),
    ],
    ids=str,
)
def test_a_config_of_the_first_version_gets_todays_keys(old, new, unpack):
    step = unpack("0.1-images")
    config = config_of(migrate_first_config(checkpoints.read_metadata(RUN, step)["config"] | old))
    assert {key: config[key] for key in new} == new
    check_settings(config)


@pytest.mark.usefixtures("compiled_alike")
@pytest.mark.parametrize("name", slow_except(["0.1-images", "0.1-text", "0.2-images"], "0.1-text"))
def test_its_workdir_alone_goes_on_as_that_version_did(name, unpack):
    step = unpack(name)
    expected = rows()
    (RUN / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in expected[:step]))
    run_command("train", "--workdir=run")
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
    changes = ["--lr=0", "--allow_config_change=schedule.learning_rate,crossover.pool_size"]
    run_command(
        "train",
        "--workdir=run",
        "--num_workers=2",
        "--config.crossover.pool_size=1",
        "--resume_workers=average",
        *changes,
        devices=2,
    )
    before, after = (by_plain_orbax(RUN / f"checkpoints/{step}/state") for step in (3, 6))
    for key in [key for key in before if key.startswith("params/")]:
        np.testing.assert_allclose(after[key], [before[key].mean(0)] * 2, atol=1e-6)


@pytest.mark.slow
@pytest.mark.usefixtures("compiled_alike")
def test_a_simulated_run_of_the_first_version_goes_on_in_two_processes(unpack):
    unpack("0.1-text")
    expected = rows()[-1]
    changes = ["--config.simulate=no", "--allow_config_change=simulate"]
    run_command("launch", "--processes=2", "--devices-per-process=1", "--", "--workdir=run", *changes)
    assert checkpoints.steps(RUN) == [3, 6]
    assert rows()[-1]["eval/mean/loss"] == pytest.approx(expected["eval/mean/loss"], rel=1e-3)


@pytest.mark.parametrize("name", slow_except(RUNS, *where_installed(["0.1-text", "0.2-island"])))
def test_it_exports_the_mean_of_its_workers(name, unpack):
    step = unpack(name)
    main(["export", "run", "again", f"--step={step}", "--batch_norm=average"])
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


@pytest.mark.parametrize("name", slow_except(RUNS, "0.1-images", "0.1-text"))
def test_it_exports_without_its_data(name, unpack, capsys):
    step = unpack(name)
    pathlib.Path("data").unlink()
    pathlib.Path("text.txt").unlink()
    main(["export", "run", "again", f"--step={step}"])
    assert "exported without its data" in capsys.readouterr().out
    state = by_plain_orbax(RUN / f"checkpoints/{step}/state")
    for key, leaf in by_plain_orbax(pathlib.Path("again/model")).items():
        np.testing.assert_allclose(leaf, state[key].mean(0), atol=1e-6)


@pytest.mark.parametrize("name", RUNS)
def test_it_reports(name, unpack):
    unpack(name)
    assert main(["report", "run"]) == 0
    page = (RUN / "report.html").read_text()
    assert "adamw" in page
    last = rows()[-1]
    if name.endswith("text"):
        assert f"{last['eval/mean/loss'] / math.log(2):.4f}" in page
    elif name.endswith("images"):
        assert f"{last['eval/mean/loss']:.4f}" in page
