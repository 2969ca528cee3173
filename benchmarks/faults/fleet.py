"""Islands as processes on one machine, which can be started, hit and restarted one by one."""

import contextlib
import pathlib
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from crossover_jax.islands.launch.jobs import island_flags
from crossover_jax.trainer.checkpoints import FOLDER
from crossover_jax.trainer.files.workdir import METRICS, rewrite
from crossover_jax.trainer.launch import job
from crossover_jax.trainer.launch.supervisor import ProcessGroup

LOOK = 0.02  # seconds between two checks of which processes live
BEGIN_S = 900.0  # seconds that islands have to begin; on a busy machine starting can take minutes


class NotBegun(RuntimeError):
    """An island ended before it did what was waited for, or took too long."""


class Life(NamedTuple):
    """One process of an island, from start to end, in seconds since the epoch."""

    name: str
    began: float
    ended: float | None = None
    code: int | None = None


class Fleet:
    """Islands, and the files that they write below `folder`.

        NAME/               an island's workdir
        control/NAME/       the control folder of control.py
        steps/NAME          one line per step, from all lives of the island
        logs/NAME           its printed output

    `inside` is a prefix for an island's command, and `address` the address to which it binds. Both are needed if each
    island has its own network.
    """

    def __init__(
        self,
        folder: pathlib.Path,
        flags: Sequence[str],
        environment: Mapping[str, str],
        *,
        islands: int,
        inside: Callable[[str], Sequence[str]] = lambda name: (),
        address: Callable[[str], str] = lambda name: "127.0.0.1:0",
    ):
        self.folder, self.flags, self.environment, self.islands = folder, list(flags), dict(environment), islands
        self.inside, self.address = inside, address
        self.lives: list[Life] = []
        self._group = ProcessGroup()  # one process per life
        self._lock, self._over = threading.Lock(), threading.Event()
        for part in ("steps", "logs"):
            (folder / part).mkdir(parents=True)
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self._thread.start()

    def start(self, name: str) -> float:
        """Start an island's process; returns the start time.

        Call this from the main thread only: Linux ends the process together with the thread that started it.
        """
        self.control(name).mkdir(parents=True, exist_ok=True)
        flags = self.flags_of(name)
        program = [sys.executable, "-P", "-m", "benchmarks.faults.hooks", str(self.control(name))]
        with open(self.folder / "logs" / name, "ab") as log, self._lock:
            began = time.time()
            command = [*self.inside(name), *program, "--wait=0", *flags]  # the storm starts islands one by one
            self._group.start(command, env=self.environment, stdout=log, stderr=subprocess.STDOUT)
            self.lives.append(Life(name, began))
        return began

    def flags_of(self, name: str) -> list[str]:
        """The flags of an island's next life."""
        own = [f"--workdir={self.folder}", f"--bind={self.address(name)}", f"--step_log={self.steps(name)}"]
        return island_flags([*own, "--plain_text", *self.flags], name, self.islands)  # the watcher has no keys

    def steps(self, name: str) -> pathlib.Path:
        return self.folder / "steps" / name

    def control(self, name: str) -> pathlib.Path:
        return self.folder / "control" / name

    def names(self) -> list[str]:
        """The names of all islands that were ever started."""
        with self._lock:
            return list(dict.fromkeys(life.name for life in self.lives))

    def alive(self) -> list[str]:
        return [name for name in self.names() if self._process(name).poll() is None]

    def _process(self, name: str) -> subprocess.Popen:
        """The process of an island's latest life."""
        with self._lock:
            latest = max(i for i, life in enumerate(self.lives) if life.name == name)
            return self._group.processes[latest]

    def wait_until(self, condition: Callable[[], bool], names: Sequence[str]) -> None:
        """Wait until `condition` holds while these islands start. Raises `NotBegun`."""
        until = time.monotonic() + BEGIN_S
        while not condition():
            ended = [name for name in names if name not in self.alive()]
            if ended or time.monotonic() > until:
                who = f"island {ended[0]}" if ended else "an island"
                raise NotBegun(f"{who} has not begun: see {self.folder / 'logs'}.")
            time.sleep(0.2)

    # Hits

    def send(self, name: str, number: signal.Signals) -> float:
        """Send a signal now, whatever the island is doing; returns the time."""
        at = time.time()
        self._process(name).send_signal(number)
        return at

    def aim(self, name: str, window: str, number: signal.Signals) -> None:
        """Make the island signal itself when it next enters a window; `hit` returns the time."""
        control = self.control(name)
        control.mkdir(parents=True, exist_ok=True)
        (control / "hit").unlink(missing_ok=True)
        rewrite(control / "aim", f"{window} {int(number)}")

    def hit(self, name: str, seconds: float) -> float | None:
        """Wait for the island's own signal; returns its time. On timeout, cancels the aim and returns None."""
        control, until = self.control(name), time.monotonic() + seconds
        while time.monotonic() < until:
            with contextlib.suppress(OSError, ValueError):
                return float((control / "hit").read_text())
            time.sleep(LOOK)
        (control / "aim").unlink(missing_ok=True)
        return None

    def slow_down(self, name: str, pace_ms: float) -> float:
        """Set the minimum time per step from now on, in all lives; returns the current time."""
        self.control(name).mkdir(parents=True, exist_ok=True)
        rewrite(self.control(name) / "pace", str(pace_ms))
        return time.time()

    def wait_for_end(self, name: str, seconds: float = 60.0) -> None:
        """Raises `subprocess.TimeoutExpired`."""
        self._process(name).wait(seconds)

    # State that an island restarts with

    def keep(self, name: str) -> None:
        """Copy the current newest checkpoint, for a later restart."""
        steps = [int(path.name) for path in (self.folder / name / FOLDER).glob("*") if path.name.isdigit()]
        if steps:
            newest = str(max(steps))
            shutil.copytree(self.folder / name / FOLDER / newest, self._kept(name) / newest, dirs_exist_ok=True)

    def make_old(self, name: str) -> None:
        """Replace later checkpoints by the copy that `keep` made."""
        if self._kept(name).exists():
            shutil.rmtree(self.folder / name / FOLDER, ignore_errors=True)
            shutil.copytree(self._kept(name), self.folder / name / FOLDER)

    def make_empty(self, name: str) -> None:
        """Remove an island's folder, as on a new machine; its metrics stay in the logs."""
        with contextlib.suppress(OSError):
            (self.folder / name / METRICS).rename(self.folder / "logs" / f"{name}-{time.time():.0f}-{METRICS}")
        shutil.rmtree(self.folder / name, ignore_errors=True)

    def _kept(self, name: str) -> pathlib.Path:
        return self.folder / "kept" / name

    # The end

    def end(self, grace: float = 60.0) -> dict[str, int | None]:
        """Send SIGTERM to all; returns the return codes of those that were alive."""
        alive = self.alive()
        self._group.send_signal(signal.SIGCONT)
        self._group.send_signal(signal.SIGTERM)
        self._group.wait(timeout=grace)
        return {name: self._process(name).poll() for name in alive}

    def close(self) -> None:
        """Kill all remaining processes."""
        self._group.kill()
        self._over.set()
        self._thread.join()

    def _watch(self) -> None:
        """Record when each life ends."""
        is_over = False
        while not is_over:
            is_over = self._over.is_set()
            with self._lock:
                for i, (life, process) in enumerate(zip(self.lives, self._group.processes, strict=True)):
                    if life.code is None and (code := process.poll()) is not None:
                        self.lives[i] = life._replace(ended=time.time(), code=code)
            time.sleep(LOOK)


def environment(folder: pathlib.Path) -> dict[str, str]:
    """Environment of the islands: they share a compilation cache in `folder`, also with their later lives."""
    return {
        **job.environment(devices=1),
        "JAX_COMPILATION_CACHE_DIR": str(folder / "jax-cache"),
        "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
        "JAX_PERSISTENT_CACHE_MIN_ENTRY_SIZE_BYTES": "-1",
    }
