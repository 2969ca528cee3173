"""The core's commands need no extension. tests/test_architecture.py checks the imports of all files."""

import os
import pathlib
import shlex
import shutil
import subprocess
import sys

from crossover_jax._base.extensions import EXTENSIONS

ROOT = pathlib.Path(__file__).parents[2]
PACKAGE = ROOT / "crossover_jax"
TINY_RUN = ("--task=line.py:make_task", "--steps=2", "--num_workers=1")


def test_a_run_of_train_imports_no_islands(tmp_path):
    program = "import sys; from crossover_jax.__main__ import main; main(sys.argv[1:]); print(*sys.modules)"
    output = run_python(ROOT, tmp_path, "-c", program, "train", *TINY_RUN, "--dry_run")
    assert "crossover_jax.trainer.train" in output.split()
    assert not [name for name in output.split() if "islands" in name]


def test_train_preflight_and_export_work_without_the_extensions_folders(tmp_path):
    core = tmp_path / "core"
    shutil.copytree(PACKAGE, core / "crossover_jax", ignore=leave_out_extensions)
    program = """
import importlib.util, shlex, sys
# An editable install would find the missing folder in the clone.
sys.meta_path[:] = [finder for finder in sys.meta_path if "editable" not in repr(finder)]
from crossover_jax.__main__ import COMMANDS, main
from crossover_jax._base.extensions import EXTENSIONS
assert not any(importlib.util.find_spec(f"crossover_jax.{each.folder.name}") for each in EXTENSIONS)
assert not any(word in repr(list(COMMANDS)) for word in ("island", "sweep", "generate"))
for line in sys.argv[1:]:
    assert main(shlex.split(line)) == 0
"""
    flags = shlex.join(TINY_RUN)
    lines = f"preflight {flags} --platform=cpu --num_devices=1", f"train {flags} --workdir=run", "export run model"
    output = run_python(core, tmp_path, "-c", program, *lines, "eval run", "launch-files files")
    assert "compiles: " in output
    assert (tmp_path / "model" / "README.md").exists()


def leave_out_extensions(folder, names):
    return [each.folder.name for each in EXTENSIONS if each.folder.parent.samefile(folder)]


def run_python(root, folder, *words):
    """Return the output of a Python that finds the package in `root`, and has the task of `TINY_RUN` in `folder`."""
    shutil.copy(ROOT / "tests" / "trainer" / "line.py", folder)
    options = {"cwd": folder, "env": os.environ | {"PYTHONPATH": str(root)}, "capture_output": True, "text": True}
    done = subprocess.run([sys.executable, *words], check=False, **options)
    assert done.returncode == 0, done.stderr
    return done.stdout
