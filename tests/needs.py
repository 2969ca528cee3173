"""Skips or fails tests whose external tools are missing."""

import os
import pathlib
import shutil
import subprocess

import pytest


def skip_or_fail_in_ci(reason):
    """Skip the test; in CI, where a green run must mean that it ran, fail it."""
    __tracebackhide__ = True
    if os.environ.get("CI", "").lower() not in ("", "0", "false"):
        pytest.fail(f"CI must run this test, but {reason}", pytrace=False)
    pytest.skip(reason)


def find_trainer_python(trainer):
    """Return the interpreter that has a third-party trainer of examples/trainers, or skip the test, as CI does."""
    folder = os.environ.get("CROSSOVER_JAX_TRAINERS", pathlib.Path(__file__).parents[1] / ".venv" / "trainers")
    python = pathlib.Path(folder, trainer, "bin", "python")
    if not python.exists():
        pytest.skip("`make drill` installs the released trainers")
    return str(python)


def in_pid_namespace(command):
    """Wrap a command so that it sees no other process, or skip the test.

    When its data loader closes, MaxText kills all orphaned `multiprocessing` processes that it can see.
    """
    unshare = ["unshare", *["--map-root-user"] * (os.geteuid() != 0), "--pid", "--mount-proc", "--fork", "--kill-child"]
    if not shutil.which("unshare") or subprocess.run([*unshare, "true"], capture_output=True).returncode:
        pytest.skip("MaxText needs a PID namespace, which `unshare` cannot make here")
    return [*unshare, *command]
