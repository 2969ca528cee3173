"""What the stand-ins for `train` and `island` share, and how tests of the launchers watch them."""

import pathlib
import subprocess
import sys
import time

# The end of each stand-in: it does what `todo` says.
AS_TOLD = """
if isinstance(todo, int):
    sys.exit(todo)
if todo.startswith("SIG"):
    os.kill(os.getpid(), getattr(signal, todo))
for _ in range(15000):  # not for ever, should the launcher forget this process
    if told:
        pathlib.Path(flags["workdir"], f"told.{os.getpid()}").touch()
    if told and todo == "wait":
        sys.exit(75)
    if pathlib.Path(flags["workdir"], "release").exists():
        pathlib.Path(flags["workdir"], "released").touch()
        sys.exit(75)
    time.sleep(0.02)
sys.exit(99)
"""
LAUNCHER = """
import importlib, signal, sys
launcher = importlib.import_module(sys.argv.pop(1))
signal.signal(signal.SIGINT, signal.default_int_handler)  # which a shell's background job ignores
sys.exit(launcher.main(sys.argv[2:], program=[sys.executable, "-S", "-c", sys.argv[1]]))
"""


def program(source):
    return [sys.executable, "-S", "-c", source]


def start_launcher(source, arguments, launcher="crossover_jax.trainer.launch.local"):
    """Start the launcher in a subprocess, with the Python code `source` in place of the trainer."""
    line = [sys.executable, "-c", LAUNCHER, launcher, source, *arguments]
    return subprocess.Popen(line, cwd=pathlib.Path(__file__).parents[2], stderr=subprocess.PIPE, text=True)


def is_alive(pid):
    try:
        return pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


def wait_until(condition):
    deadline = time.monotonic() + 600  # only ends a hang: on busy cores, processes compile for minutes
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)
