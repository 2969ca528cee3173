"""Runs of versions 0.3 to 0.12 on a user's files resume by the same command, as they began, and export and report."""

import json
import pathlib
import re
import shutil

import numpy as np
import pytest
import safetensors.numpy

from crossover_jax.__main__ import main
from crossover_jax.trainer import checkpoints, export
from crossover_jax.trainer.cli.stored_command import load_command
from crossover_jax.trainer.configs.config import basis
from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.reporting import report_page
from tests.cases import slow_except
from tests.released import make, sources
from tests.released.archives import unpack_archive
from tests.trainer.helpers import read_rows

ROOT = pathlib.Path(__file__).parents[2]
RUNS = list(make.ON_FILES)
ON_A_MESH = [name for name in RUNS if not name.endswith("island")]
RUN = pathlib.Path("run")


@pytest.fixture
def unpacked(name, tmp_path, monkeypatch):
    """The test runs in a folder like the one in which the archive was written."""
    unpack_archive(make.HERE / f"{name}.tar.xz", tmp_path)
    (tmp_path / "configs").symlink_to(ROOT / "crossover_jax/trainer/configs")
    monkeypatch.setenv("CROSSOVER_JAX_CACHE", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def record(unpacked):
    """That of the stored checkpoint."""
    return newest_record()


def newest_record():
    return checkpoints.load_record(RUN, checkpoints.steps(RUN)[-1])


def resume(name, record):
    with make.started(name, ".", ROOT) as processes:
        assert {process.wait(900) for process in processes} == {0}
    began, now = record.run_config, newest_record().run_config
    assert {key: now[key] for key in began} == began
    assert newest_record().data == record.data


@pytest.mark.usefixtures("compiled_alike")
@pytest.mark.parametrize(
    "name",
    slow_except(
        ON_A_MESH,
        "0.3-lora-by-path",
        "0.4-algorithm",
        "0.6-muon",
        "0.7-muon",
        "0.7-roles",
        "0.8-stream",
        "0.8-during",
        "0.8-allreduce",
        "0.9-overlap",
        "0.9-allreduce",
        "0.10-overlap",
        "0.10-single-replica",
        "0.11-overlap",
        "0.12-overlap",
    ),
)
def test_the_same_command_goes_on_as_that_version_did(name, record):
    expected = read_rows(RUN)
    (RUN / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in expected[: record.step]))
    resume(name, record)
    for row, old in zip(read_rows(RUN), expected, strict=True):
        for key in {"step", "learning_rate", "train/loss", "eval/mean/loss"} & old.keys():
            assert row[key] == pytest.approx(old[key], rel=1e-3), key  # processors round differently

    before, after = (make.parameters_in(RUN / f"checkpoints/{step}/state") for step in (3, 6))
    with np.load("last.npz") as last:
        moved, missed = (sum(np.abs(last[key] - tree[key]).sum() for key in last) for tree in (before, after))
    assert missed < 0.02 * moved
    if name == "0.7-roles":  # and for good, since they are recorded now
        kinds = {name: kind for name, (kind, _, _) in newest_record().model.roles.items()}
        assert kinds == {"depthwise": "matrix", "hidden": "matrix", "last": "matrix", "rates": "unknown"}
    if name in ("0.8-stream", "0.9-allreduce"):
        assert record.stored_once
    if name == "0.3-lora-by-path":
        assert newest_record().config["schedule.learning_rate"] == 2e-5


@pytest.mark.parametrize("name", slow_except(ON_A_MESH, "0.3-task", "0.4-algorithm", "0.11-overlap"))
def test_the_workdir_alone_finds_its_files_from_another_folder(name, record, tmp_path, tmp_path_factory, monkeypatch):
    monkeypatch.chdir(tmp_path_factory.mktemp("other"))
    for path in tmp_path.iterdir():
        pathlib.Path(path.name).write_text("raise RuntimeError")
    config = load_command(None, [], str(tmp_path / RUN)).config
    assert basis(config).directory == str(tmp_path)
    assert (config.task, config.model.name) == (record.config.get("task"), record.config["model.name"])


@pytest.mark.slow
@pytest.mark.usefixtures("compiled_alike")
@pytest.mark.parametrize("name", [name for name in ON_A_MESH if name.startswith(tuple(sources.COMMITS))])
def test_it_goes_on_to_the_bits_that_its_version_reaches_on_this_processor(name, record, tmp_path_factory):
    twin = shutil.copytree(".", tmp_path_factory.mktemp("twin"), symlinks=True, dirs_exist_ok=True)
    source = sources.unpacked(name.partition("-")[0], tmp_path_factory)
    with make.started(name, twin, source) as (process,):
        assert process.wait(900) == 0
    resume(name, record)
    params, expected = (make.parameters_in(run / "checkpoints/6/state") for run in (RUN, twin / RUN))
    if name == "0.8-allreduce":  # that version stores all four replicas, and each must equal the one stored now
        params = {key: np.broadcast_to(leaf, expected[key].shape) for key, leaf in params.items()}
    np.testing.assert_equal(params, expected)


@pytest.mark.slow
@pytest.mark.usefixtures("compiled_alike")
@pytest.mark.parametrize("name", ["0.3-island", "0.6-island"])
def test_an_island_goes_on_to_its_end(name, record):
    before = read_rows(RUN)
    resume(name, record)
    assert read_rows(RUN)[: len(before)] == before
    assert newest_record().examples == 10 * record.run_config["batch_size"]
    assert record.island.clock.items() <= newest_record().island.clock.items()  # its earlier life still counts


@pytest.mark.usefixtures("compiled_alike")
@pytest.mark.parametrize(
    ("name", "small_weight"),
    [
        pytest.param("0.4-weighted-island", 2 * 128, marks=pytest.mark.slow),
        ("0.7-diloco-island", 128),
        pytest.param("0.8-diloco-island", 128, marks=pytest.mark.slow),
    ],
)
def test_weighted_islands_go_on_to_the_optimum_of_their_weighted_data(name, small_weight, record):
    before = read_rows(RUN)
    resume(name, record)
    assert read_rows(RUN)[: len(before)] == before
    assert record.island.clock.keys() < newest_record().island.clock.keys()
    assert newest_record().mean_of == ["a", "b"]
    export.export("run", "again")
    slope = arrays_in(pathlib.Path("again"))["params/slope"].sum()
    assert slope == pytest.approx((768 - small_weight) / (768 + small_weight), abs=0.1)  # 0 if the sites were equal


def arrays_in(folder):
    if (folder / "model").is_dir():
        return make.by_plain_orbax(folder / "model")
    (path,) = folder.glob("*.safetensors")
    return safetensors.numpy.load_file(path)


@pytest.mark.parametrize(
    "name", slow_except(RUNS, "0.3-differences", "0.3-task", "0.3-island", "0.4-nf4", "0.5-nnx", "0.7-stream")
)
def test_it_exports_what_that_version_did(name, record):
    figures = export.export("run", "again")
    arrays, expected = arrays_in(pathlib.Path("again")), arrays_in(pathlib.Path("exported"))
    assert arrays.keys() == expected.keys()
    # Versions before 0.6 kept recomputed BatchNorm statistics even where the workers' average is better.
    is_before_0_6 = name.startswith(("0.3-", "0.4-", "0.5-"))
    keeps_average = is_before_0_6 and "statistics were not kept" in pathlib.Path("again/README.md").read_text()
    if keeps_average:
        state = make.by_plain_orbax(RUN / f"checkpoints/{record.step}/state")
        expected |= {key: state[key].mean(0) for key in expected if key.startswith("model_state/")}
    for key, array in arrays.items():
        np.testing.assert_allclose(array, expected[key], rtol=1e-4, atol=1e-6 * np.abs(array).max(), err_msg=key)
    on_card = re.search(r"\| loss \| (\S+) \|(?: (\S+),)?", pathlib.Path("exported/README.md").read_text())
    loss = float(on_card[1])
    # The cards of later islands and of a single replica have one model.
    if is_before_0_6 or not name.endswith(("island", "single-replica")):
        assert figures.workers["eval/workers/loss"] == pytest.approx(float(on_card[2]), abs=2e-4)
    if keeps_average:
        assert figures.loss < loss
    else:
        assert figures.loss == pytest.approx(loss, abs=2e-4)


@pytest.mark.parametrize(
    "name", slow_except(ON_A_MESH, "0.3-task", "0.4-algorithm", "0.5-lora", "0.6-muon", "0.7-roles", "0.8-during")
)
def test_it_reports_its_optimizer_and_last_loss(name, record):
    page = report_page.page([report_page.read_run(RUN, name)])
    assert record.config["optimizer"] in page
    assert f"{read_rows(RUN)[-1]['eval/mean/loss']:.4f}" in page


@pytest.mark.usefixtures("unpacked")
@pytest.mark.parametrize("name", make.SWEEPS)
def test_a_sweep_reports_the_curves_that_it_did(name):
    curves = pathlib.Path("sweep/report-curves.csv")
    expected = csv_rows.read(curves)
    curves.unlink()
    assert main(["report", "sweep"]) == 0
    assert len(expected) >= 4  # two arms, two seeds
    assert [{key: row[key] for key in expected[0]} for row in csv_rows.read(curves)] == expected


@pytest.mark.slow
@pytest.mark.usefixtures("unpacked", "compiled_alike")
@pytest.mark.parametrize("name", make.SWEEPS)
def test_a_sweep_s_own_command_keeps_its_cells(name):
    metrics = {path: path.read_bytes() for path in pathlib.Path("sweep").glob("*/*/metrics.jsonl")}
    with make.started(name, ".", ROOT) as (process,):
        assert process.wait(900) == 0
    assert len(metrics) == 4
    assert {path: path.read_bytes() for path in metrics} == metrics
