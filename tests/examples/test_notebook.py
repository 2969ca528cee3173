"""The notebooks run in a real kernel, for fewer steps."""

import fnmatch
import pathlib
import re
import shutil
import sys
import tomllib
from types import SimpleNamespace

import nbclient
import nbformat
import pytest
from packaging.requirements import Requirement

NOTEBOOK = pathlib.Path(__file__).parents[2] / "examples" / "compare_algorithms.ipynb"
FOR_ACCELERATORS = NOTEBOOK.with_name("free_accelerator.ipynb")
STEPS = 100
MODEL_BYTES = 4 * (3 * 64 + 65 * 64 + 65 * 5)


@pytest.mark.parametrize("path", [NOTEBOOK, FOR_ACCELERATORS], ids=lambda path: path.stem)
def test_it_stores_no_output(path):
    assert not any(cell.get("outputs") for cell in nbformat.read(path, as_version=4).cells)


@pytest.mark.slow
@pytest.mark.usefixtures("compiled_alike")
def test_it_compares_four_algorithms_and_exports_its_own(tmp_path, monkeypatch):
    for variable in ("TMPDIR", "IPYTHONDIR", "JUPYTER_RUNTIME_DIR"):
        monkeypatch.setenv(variable, str(tmp_path))
    notebook = nbformat.reads(re.sub(r"STEPS = \d+", f"STEPS = {STEPS}", NOTEBOOK.read_text()), as_version=4)
    nbclient.execute(notebook, cwd=str(tmp_path))
    outputs = [output for cell in notebook.cells for output in cell.get("outputs", ())]
    text = "".join(output.get("text", "") for output in outputs)
    results = re.findall(r"^(\S+) +loss ([\d.]+), exchanged ([\d.]+) MB$", text, re.MULTILINE)
    models_per_step = {name: float(megabytes) * 1e6 / STEPS / MODEL_BYTES for name, _, megabytes in results}
    expected = {"AllReduce": 2 * 15 / 16, "SGP": 1, "Crossover-SGD": 1, "elastic": 1 / 4}
    assert models_per_step == pytest.approx(expected, rel=0.01)
    assert f"exported loss {results[-1][1]}" in text
    assert sum("image/png" in output.get("data", {}) for output in outputs) == 1


def installation(source, device_files, folder):
    """The commands of the cell that installs."""
    (cell,) = (x for x in nbformat.read(FOR_ACCELERATORS, as_version=4).cells if x.metadata.get("tags") == ["install"])
    commands, glob = [], SimpleNamespace(glob=lambda pattern: fnmatch.filter(device_files, pattern))
    names = {"SOURCE": source, "folder": folder, "run": lambda *words: commands.append(words)}
    exec(cell.source, names | {"glob": glob, "pathlib": pathlib, "shutil": shutil, "sys": sys})
    return commands


@pytest.mark.parametrize(
    ("files", "extras"),
    [
        (["/dev/nvidiactl", "/dev/nvidia0", "/dev/nvidia1"], {"trainer", "cuda12"}),
        (["/dev/vfio/vfio", "/dev/vfio/0"], {"trainer", "tpu"}),
        (["/dev/accel0"], {"trainer", "tpu"}),
        (["/dev/vfio/vfio"], {"trainer"}),
    ],
)
def test_it_installs_the_extra_of_the_machine_s_accelerator(files, extras, tmp_path, capsys):
    root = NOTEBOOK.parents[1]
    requirement = Requirement(installation(str(root), files, tmp_path)[-1][-1])
    assert (requirement.extras, requirement.url) == (extras, (tmp_path / "source").resolve().as_uri())
    for file in ("pyproject.toml", "crossover_jax/trainer/launch/constraints.txt"):
        assert (tmp_path / "source" / file).read_text() == (root / file).read_text()
    assert extras <= tomllib.loads((root / "pyproject.toml").read_text())["project"]["optional-dependencies"].keys()
    assert ("no GPU or TPU" in capsys.readouterr().out) == (extras == {"trainer"})


def test_it_asks_for_a_source_outside_of_a_clone(tmp_path):
    with pytest.raises(ValueError, match="SOURCE must be a clone"):
        installation(str(tmp_path), [], tmp_path)


@pytest.mark.slow
def test_it_checks_the_devices_and_compares_three_methods(tmp_path, monkeypatch):
    """On two devices, as Kaggle's T4s, and in the tests' own environment."""
    for variable in ("TMPDIR", "IPYTHONDIR", "JUPYTER_RUNTIME_DIR"):
        monkeypatch.setenv(variable, str(tmp_path))
    monkeypatch.setenv("JAX_NUM_CPU_DEVICES", "2")
    notebook = nbformat.reads(re.sub(r"STEPS = \d+", f"STEPS = {STEPS}", FOR_ACCELERATORS.read_text()), as_version=4)
    nbclient.execute(notebook, cwd=str(tmp_path), skip_cells_with_tag="install")
    nbformat.write(notebook, tmp_path / "executed.ipynb")
    outputs = [output for cell in notebook.cells for output in cell.get("outputs", ())]
    text = "".join(output.get("text", "") for output in outputs)
    assert re.search(r"\| save and resume +\| ok ", text)
    assert "overlapped Crossover: ok" in text
    assert "\nTrain with: --" in text
    results = re.findall(r"^(\S+) +([\d.]+) bits per byte, +([\d.]+) MB, +[\d.]+ s$", text, re.MULTILINE)
    assert all(float(loss) < 5 for _, loss, _ in results)  # guessing takes 8
    models = {name: float(megabytes) * 1e6 / (4 * 151_872) for name, _, megabytes in results}
    mean = 2 * 7 / 8  # in float32, over eight workers; a few more go into evaluations
    assert models["AllReduce"] == pytest.approx(STEPS * mean, rel=0.05)
    # One byte of gossip. On so narrow a model, the low-rank mean adds most of another.
    assert 1.5 * STEPS / 4 < models["Crossover-SGD"] - 3 * mean < 2 * STEPS / 4
    assert mean < models["DiLoCo"] < mean + 1.2 * STEPS / 20 * mean / 16  # two bits, every 20 steps
    assert sum("image/png" in output.get("data", {}) for output in outputs) == 1
