"""The notebook runs in a real kernel, for fewer steps."""

import pathlib
import re

import nbclient
import nbformat
import pytest

NOTEBOOK = pathlib.Path(__file__).parents[2] / "examples" / "compare_algorithms.ipynb"
STEPS = 100
MODEL_BYTES = 4 * (3 * 64 + 65 * 64 + 65 * 5)


def test_it_stores_no_output():
    assert not any(cell.get("outputs") for cell in nbformat.read(NOTEBOOK, as_version=4).cells)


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
