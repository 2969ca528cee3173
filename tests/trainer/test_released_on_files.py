"""Runs of versions 0.3 to 0.14 on a user's files open by their folders, resume, export and report."""

import json
import pathlib
import re
import shutil
import subprocess
import sys

import jax
import numpy as np
import pytest
import safetensors.numpy
from packaging.version import Version

import crossover_jax as cj
from crossover_jax import trainer
from crossover_jax.__main__ import main
from crossover_jax.trainer import checkpoints
from crossover_jax.trainer.checkpoints import single_replica, stored_run
from crossover_jax.trainer.cli.stored_command import load_command
from crossover_jax.trainer.configs.config import basis
from crossover_jax.trainer.core.algorithms import has_default_gossip
from crossover_jax.trainer.core.program import build_program
from crossover_jax.trainer.reporting import report_page
from tests.cases import slow_except, where_installed
from tests.released import make, sources
from tests.released.archives import unpack_archive
from tests.trainer.helpers import read_rows

pytestmark = pytest.mark.finetuning
ROOT = pathlib.Path(__file__).parents[2]
RUNS = where_installed(make.ON_FILES)
ON_A_MESH = [name for name in RUNS if not name.endswith("island")]
MISREAD = ["0.3-lora-by-path", "0.3-deep", "0.4-misread", "0.11-misread"]  # today's reader reads their files otherwise
REFUSED = ["0.3-refused", "0.5-writes"]
RESUMABLE = [name for name in ON_A_MESH if name not in MISREAD + REFUSED]
# These go on by other rules: Adam's shared moment and signal, Muon's correction of its bias, or the roles of weights.
BY_OTHER_RULES = ["0.4-gossip", "0.4-photos", "0.5-simulated", "0.5-muon", "0.5-lora", "0.6-diloco", "0.6-muon"]
BY_OTHER_RULES += ["0.6-adamw", "0.6-isotropic", "0.7-stream", "0.7-roles", "0.9-overlap"]
# These sent whole weights or deltas, and now send codes to other peers.
BY_OTHER_RULES += ["0.10-overlap", "0.10-single-replica", "0.11-overlap", "0.12-overlap"]
BY_OTHER_RULES += ["0.13-stream", "0.13-adamw", "0.13-muon"]
BY_OTHER_RULES += ["0.12-text", "0.12-half"]  # these only share the moment, and the norm for clipping
RUN = pathlib.Path("run")
# Adam's sketches and statistics, those of clipping, and the default gossip's own leaves
BEGINS_ANEW = re.compile(
    r"/(last/tree|own/tree|statistics)\b|/0/(mean|num_averaged)$"
    r"|^algorithm/(codes/|(grids|spans|correlation|held_share|distance|last_update|last_step|stride)$)"
)


@pytest.fixture
def unpacked(name, tmp_path, monkeypatch):
    """The test runs in a folder like the one in which the archive was written."""
    unpack_archive(make.HERE / f"{name}.tar.xz", tmp_path)
    (tmp_path / "configs").symlink_to(ROOT / "crossover_jax/finetuning/configs")
    monkeypatch.setenv("CROSSOVER_JAX_CACHE", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def record(unpacked):
    """That of the stored checkpoint."""
    return newest_record()


def newest_record():
    return checkpoints.load_record(RUN, checkpoints.steps(RUN)[-1])


def resume(name, record, exit_code=0):
    with make.started(name, ".", ROOT) as processes:
        assert {process.wait(900) for process in processes} == {exit_code}
    assert_same_run(record)


def assert_same_run(record):
    began, now = record.run_config, newest_record().run_config
    assert {key: now[key] for key in began} == began
    assert newest_record().data == record.data


def train(*flags):
    """Resume by the folder alone, and return the finished process."""
    command = [sys.executable, "-m", "crossover_jax", "train", "--workdir=run", "--trust_code", *flags]
    return subprocess.run(command, env=make.environment(ROOT), capture_output=True, text=True)


def forget_later_rows(record):
    """Leave the metrics that a run has when it is killed at its checkpoint, and return all."""
    rows = read_rows(RUN)
    (RUN / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows[: record.step]))
    return rows


def stored_files():
    return {path: path.read_bytes() for path in RUN.rglob("*") if path.is_file() and "logs" not in path.parts}


def as_documented(stored, record):
    """Convert the leaves that plain orbax reads, as docs/design.md says."""
    leaves = {name.removesuffix("/value"): leaf for name, leaf in stored.items()}
    if any(name.endswith("/ns_coeffs") for name in leaves):
        renames = {"muon/inner_state/0/mu/": "muon/inner_state/0/trace/", "adam/inner_state/0/": "adam/inner_state/"}
        for name, leaf in list(leaves.items()):
            if name.endswith(("/ns_coeffs", "muon/inner_state/0/count")):
                del leaves[name]
            elif name.endswith("/3/count"):
                leaves[name.replace("/3/count", "/2/count")] = leaves.pop(name)
            for old, new in renames.items():
                if old in name:
                    del leaves[name]
                    leaves[name.replace(old, new)] = leaf / np.float32(1 - 0.95) if "muon" in old else leaf
    if not any(name.endswith("/sketches") for name in leaves):
        leaves = {name: leaf for name, leaf in leaves.items() if "/last/tree/" not in name}
    for name in record.stored_once:
        leaves[name] = np.repeat(leaves[name], record.num_workers, 0)
    return leaves


def as_default_gossip(stored, prefix):
    """Keep of an earlier gossip's state the optimizer's, with the share of noise in place of Adam's signal."""
    dropped = re.compile(r"algorithm/(optimizer/)?(reference|last_update|correlation)|.*/last/tree/")
    leaves = {re.sub("^algorithm/(optimizer/)*", prefix, key): x for key, x in stored.items() if not dropped.match(key)}
    if signals := sorted(key for key in leaves if "/signal/" in key):
        totals = [leaves[key].reshape(len(leaves[key]), -1).sum(1) for key in sorted(leaves) if "/nu/" in key]
        shares = np.stack([leaves.pop(key) / total for key, total in zip(signals, totals, strict=True)], 1)
        leaves[signals[0].replace("signal/0", "noise")] = np.where(shares == 0, 0, 1 - shares.clip(0, 1))
    return leaves


@pytest.mark.parametrize(
    "name",
    slow_except(
        [name for name in ON_A_MESH if name not in REFUSED],
        *("0.3-differences", "0.4-gossip", "0.5-muon", "0.6-diloco", "0.7-roles", "0.8-stream"),
        *("0.9-overlap", "0.10-single-replica", "0.12-overlap", "0.13-stream", "0.13-adamw", "0.14-adamw"),
    ),
)
def test_the_leaves_are_those_that_plain_orbax_reads_or_their_conversion(name, record):
    check_leaves(name, record)


def check_leaves(name, record, stored_like=lambda record, shapes: shapes):
    config = stored_run.rebuild_config(record, trust_code=True)
    program = build_program(config, stored_run.make_task(config), record.num_workers, 1)
    mesh = cj.make_mesh(record.num_workers, devices=jax.devices()[: record.num_workers])
    like = stored_like(record, cj.abstract_copies(program.shapes, mesh))
    if record.single_replica:
        like = single_replica.abstract_replica(like)
    state = checkpoints.restore(RUN, record, like)
    checkpoints.verify(record, state)
    state = checkpoints.migrate(record, state, like)
    for leaf, wanted in zip(jax.tree.leaves(state), jax.tree.leaves(like), strict=True):
        assert (leaf.shape, leaf.dtype) == (wanted.shape, wanted.dtype)
        assert isinstance(wanted, np.ndarray) or leaf.sharding.is_equivalent_to(wanted.sharding, leaf.ndim)

    found = {key.removesuffix("/value"): leaf for key, leaf in make.by_name(state).items()}
    expected = as_documented(make.by_plain_orbax(RUN / f"checkpoints/{record.step}/state"), record)
    if has_default_gossip(config) and Version(name.partition("-")[0]) < Version("0.14"):
        expected = as_default_gossip(expected, "algorithm/" if record.single_replica else "algorithm/optimizer/")
        for key in [key for key in found if key.endswith("/noise")]:  # XLA adds in another order
            np.testing.assert_allclose(found[key], expected[key], atol=1e-5)
            expected[key] = found[key]
    for key in found.keys() - expected.keys():
        assert BEGINS_ANEW.search(key)
        assert not found.pop(key).any()
    assert found.keys() == expected.keys()
    for key, leaf in found.items():  # a reference of weight deltas has the values of its files in either dtype
        if "/muon/" in key and name in BY_OTHER_RULES:  # XLA rounds the division otherwise
            np.testing.assert_allclose(leaf, expected[key], rtol=1e-6, err_msg=key)
        else:
            np.testing.assert_array_equal(leaf.astype(expected[key].dtype), expected[key], key)


@pytest.mark.usefixtures("compiled_alike")
@pytest.mark.parametrize(
    "name",
    slow_except(
        RESUMABLE,
        *("0.3-task", "0.4-algorithm", "0.4-gossip", "0.5-muon", "0.6-diloco", "0.6-muon", "0.7-muon", "0.7-roles"),
        *("0.8-stream", "0.9-overlap", "0.9-allreduce", "0.10-single-replica", "0.11-overlap", "0.12-overlap"),
        *("0.13-adamw", "0.13-muon", "0.14-adamw"),
    ),
)
def test_the_workdir_alone_goes_on_without_a_jump(name, record):
    expected = forget_later_rows(record)
    done = train()
    assert done.returncode == 0, done.stderr
    assert_same_run(record)
    for row, old in zip(read_rows(RUN), expected, strict=True):
        # The first loss is that of the restored weights. Processors round differently.
        is_exact = name not in BY_OTHER_RULES or row["step"] <= record.step + 1
        for key in {"step", "learning_rate", "train/loss", "eval/mean/loss"} & old.keys():
            rel = 1e-3 if is_exact and (name not in BY_OTHER_RULES or key != "eval/mean/loss") else 0.05
            assert row[key] == pytest.approx(old[key], rel=rel), key

    before, after = (make.parameters_in(RUN / f"checkpoints/{step}/state") for step in (3, 6))
    with np.load("last.npz") as last:
        last = {key: last[key].view(after[key].dtype) for key in last}  # numpy does not store the name of bfloat16
    moved, missed = (sum(np.abs(last[key] - tree[key]).sum() for key in last) for tree in (before, after))
    assert missed < (0.5 if name in BY_OTHER_RULES else 0.02) * moved
    if name == "0.7-roles":  # today's trace finds a table and a head, but the state has Muon's momentum for them
        roles = newest_record().model.roles
        assert [roles[name][0] for name in ("depthwise", "hidden", "last")] == ["matrix"] * 3
    if name in ("0.8-stream", "0.9-allreduce"):
        assert record.stored_once


@pytest.mark.usefixtures("compiled_alike")
@pytest.mark.parametrize("name", slow_except(RESUMABLE, "0.8-during", "0.12-text"))
def test_the_same_command_goes_on(name, record):
    expected = forget_later_rows(record)
    resume(name, record)
    assert read_rows(RUN)[record.step]["train/loss"] == pytest.approx(expected[record.step]["train/loss"], rel=1e-3)


@pytest.mark.usefixtures("compiled_alike")
@pytest.mark.parametrize("name", slow_except(MISREAD, "0.11-misread"))
def test_files_that_are_now_read_otherwise_need_a_flag(name, record, capsys):
    expected, files = forget_later_rows(record), stored_files()
    refused = train()
    assert refused.returncode != 0
    assert re.search("this version reads them otherwise.*--allow_config_change=data", refused.stderr)
    with pytest.raises(SystemExit, match=r"this version reads them otherwise.*--allow_config_change=data"):
        main(["eval", "run", "--trust_code"])
    assert main(["eval", "run", "--trust_code", "--allow_config_change=data"]) == 0
    loss = float(re.search(r"^\W*loss\W+(\d\S*)", capsys.readouterr().out, re.MULTILINE)[1])
    assert stored_files() == files

    done = train("--allow_config_change=data")
    assert done.returncode == 0, done.stderr
    assert read_rows(RUN)[: record.step] == expected[: record.step]
    assert read_rows(RUN)[-1]["eval/mean/loss"] < 1.05 * loss  # three more steps, from those weights


@pytest.mark.usefixtures("compiled_alike")
@pytest.mark.parametrize("name", ["0.3-refused"])
def test_files_that_are_now_refused_are_read_by_the_errors_advice(name, record):
    expected, files = forget_later_rows(record), stored_files()
    refused = train()
    assert refused.returncode != 0
    assert stored_files() == files
    advice = re.search(r"--config\.dataset\.columns=\S*ignore", refused.stderr)[0]
    done = train(advice, "--allow_config_change=data")
    assert done.returncode == 0, done.stderr
    assert read_rows(RUN)[-1]["train/loss"] == pytest.approx(expected[-1]["train/loss"], rel=0.1)


FROM_EXPORT = """import dataclasses, pathlib
import orbax.checkpoint as ocp
import writes

def make_task():
    task = writes.make_task()
    stored = ocp.StandardCheckpointer().restore(pathlib.Path("again/model").absolute())
    return dataclasses.replace(task, pretrained=task.pretrained._replace(params=stored["params"]))
"""


@pytest.mark.usefixtures("compiled_alike")
@pytest.mark.parametrize("name", ["0.5-writes"])
def test_a_task_whose_writes_were_dropped_goes_on_from_its_export(name, record):
    loss, files = read_rows(RUN)[record.step]["train/loss"], stored_files()
    refused = train("--allow_config_change=data,task")
    assert "export the run and begin a new one from that" in refused.stderr
    assert stored_files() == files
    trainer.export("run", "again", trust_code=True)
    pathlib.Path("from_export.py").write_text(FROM_EXPORT)
    main(["train", "--task=from_export.py", "--workdir=new", "--num_workers=2", "--steps=1"])
    assert read_rows(pathlib.Path("new"))[0]["train/loss"] == pytest.approx(loss, rel=0.2)  # of another batch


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
@pytest.mark.parametrize(
    "name", [name for name in RESUMABLE if name.startswith(tuple(sources.COMMITS)) and name not in BY_OTHER_RULES]
)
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


def arrays_in(folder):
    if (folder / "model").is_dir():
        return make.by_plain_orbax(folder / "model")
    (path,) = folder.glob("*.safetensors")
    return safetensors.numpy.load_file(path)


@pytest.mark.parametrize(
    "name",
    slow_except(
        [name for name in RUNS if name not in MISREAD + REFUSED],
        "0.3-differences",
        "0.3-task",
        *where_installed(["0.3-island"]),
        "0.4-nf4",
        "0.5-nnx",
        "0.7-stream",
    ),
)
def test_it_exports_what_that_version_did(name, record):
    figures = trainer.export("run", "again", step=record.step, trust_code=True)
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


@pytest.mark.parametrize("name", ["0.5-lora"])
def test_another_chat_template_is_exported_only_if_that_is_allowed(name, record):
    (pathlib.Path(record.config["model.name"]) / "chat_template.jinja").write_text("{{ messages[0]['content'] }}")
    with pytest.raises(ValueError, match="--allow_config_change=tokenizer"):
        trainer.export("run", "again", evaluate="no")
    assert main(["export", "run", "again", "--evaluate=no", "--allow_config_change=tokenizer"]) in (0, None)


def assert_exports_the_mean(record):
    """Export the run, and compare its weights with those that its own version exported."""
    trainer.export("run", "again", step=record.step, trust_code=True)
    arrays, expected = arrays_in(pathlib.Path("again")), arrays_in(pathlib.Path("exported"))
    names = [name for name in expected if not name.startswith("model_state/")]  # BatchNorm's are not recalibrated
    assert names
    for name in names:
        # Without its task, an export keeps float32 master weights.
        found, wanted = (x.astype(expected[name].dtype).astype(np.float32) for x in (arrays[name], expected[name]))
        np.testing.assert_allclose(found, wanted, rtol=1e-4, atol=1e-6, err_msg=name)


@pytest.mark.parametrize("name", slow_except(RUNS, "0.3-photos", "0.3-task", "0.5-lora", "0.5-nnx"))
def test_it_exports_and_reports_without_its_data_and_code(name, record):
    for path in pathlib.Path().iterdir():
        if path.name not in ("run", "exported", "base", "wide", "configs", "cache", "local.py"):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    assert_exports_the_mean(record)
    assert main(["report", "run"]) == 0


@pytest.mark.parametrize("name", slow_except(MISREAD + REFUSED, "0.11-misread", "0.5-writes"))
def test_it_exports_though_its_files_are_read_otherwise(name, record):
    assert_exports_the_mean(record)


@pytest.mark.parametrize(
    "name", slow_except(ON_A_MESH, "0.3-task", "0.4-algorithm", "0.5-lora", "0.6-muon", "0.7-roles", "0.8-during")
)
def test_it_reports_its_optimizer_and_last_loss(name, record):
    page = report_page.page([report_page.read_run(RUN, name)])
    assert record.config["optimizer"] in page
    assert f"{read_rows(RUN)[-1]['eval/mean/loss']:.4f}" in page
