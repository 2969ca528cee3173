"""`eval` and the cards' code, on runs that releases have stored and against the metrics that these recorded."""

import ast
import builtins
import pathlib
import re
import shutil

import numpy as np
import pytest

from crossover_jax import trainer
from crossover_jax.trainer import evaluation, export
from crossover_jax.trainer.task import by_name
from tests.cards import read_card_code
from tests.released import make
from tests.released.archives import unpack_archive


def run_eval(capsys, *words):
    """Return the table that `eval` prints, with its metrics as numbers."""
    capsys.readouterr()
    evaluation.main(list(map(str, words)))
    lines = re.findall(r"^(\w+)  +(.*)$", capsys.readouterr().out, re.MULTILINE)
    return {name: float(text) if re.fullmatch(r"[\d.]+", text) else text for name, text in lines}


def run_card(folder, inputs):
    """Run the card's code as it stands, and return its variables, whose predictions are then made for `inputs`."""
    assert len((folder / "README.md").read_text().splitlines()) < 100
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        exec(read_card_code(folder), {})
        exec(read_card_code(folder, "inputs"), names := {"inputs": inputs})
    return names


@pytest.fixture
def old_loss(name, tmp_path, monkeypatch):
    """Enter the folder of a release's run and export, and return the loss on that card."""
    unpack_archive(make.HERE / f"{name}.tar.xz", tmp_path)
    monkeypatch.chdir(tmp_path)
    loss = re.search(r"\| loss \| (\S+) \|", pathlib.Path("exported/README.md").read_text())[1]
    return pytest.approx(float(loss), abs=3e-4)


@pytest.mark.parametrize("name", ["0.3-task", "0.4-photos", pytest.param("0.3-differences", marks=pytest.mark.slow)])
@pytest.mark.finetuning
def test_an_old_export_has_the_loss_on_its_card(old_loss, capsys):
    shutil.rmtree("run")
    assert run_eval(capsys, "exported", "--trust_code")["loss"] == old_loss


@pytest.mark.parametrize("name", ["0.4-nf4"])
@pytest.mark.parametrize("merge", [False, True])
@pytest.mark.finetuning
def test_an_adapter_has_the_loss_of_its_run_and_its_card_defines_every_name(old_loss, merge, capsys):
    export.export("run", "out", merge=merge, evaluate=False)
    assert run_eval(capsys, "out")["loss"] == old_loss
    # The code needs torch, so only a slow test of `language/test_exports.py` runs it.
    nodes = list(ast.walk(ast.parse(read_card_code(pathlib.Path("out")))))
    names = [node for node in nodes if isinstance(node, ast.Name)]
    defined = {node.name for node in nodes if isinstance(node, ast.alias)}
    defined |= {node.id for node in names if isinstance(node.ctx, ast.Store)}
    assert {node.id for node in names} <= defined | set(dir(builtins))
    with pytest.raises(ValueError, match="must be the export of a built-in model"):
        trainer.load_model("out")


@pytest.mark.parametrize("name", ["0.3-task"])
def test_the_card_of_a_task_reads_its_weights(old_loss, monkeypatch):
    export.export("run", "out", evaluate=False)
    expected = make.by_plain_orbax(pathlib.Path("exported/model"))
    monkeypatch.chdir("out")
    exec(read_card_code(pathlib.Path()), names := {})
    for key, leaf in by_name({"params": names["saved"]["params"]}).items():
        np.testing.assert_allclose(leaf, expected[key], atol=1e-6)
