"""Runs `crossover-jax train`, watches it, and kills it at a chosen moment."""

import contextlib
import json
import pathlib
import subprocess
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

from benchmarks.faults.saves import SaveWatcher
from crossover_jax.trainer.files.workdir import STATUS
from crossover_jax.trainer.launch import job
from crossover_jax.trainer.launch.supervisor import ProcessGroup

DEVICES = 8  # over all processes, with one worker on each
FLAGS = (
    f"--config.num_workers={DEVICES}",
    "--config.log_every=1",  # rows show how far a run has come
    "--config.batch_size=64",
    "--config.eval_batch_size=512",
    "--config.dataset.train_split=train[:6400]",  # epochs of 100 steps
    "--config.dataset.eval_split=test[:512]",
    "--config.model.name=mlp",
    "--config.model.options={'hidden': (32,)}",
)
SETUP, TRAINING, SAVING, ENDING = MOMENTS = ("set-up", "training", "saving", "ending")
POLL = 0.002  # seconds; a save takes about fifty times as long
PATIENCE = 600  # seconds in which a run must end


class Setting(NamedTuple):
    """The settings of a run."""

    algorithm: str
    processes: int
    steps: int
    every: int  # steps between two checkpoints
    flags: tuple[str, ...] = ()


class Kill(NamedTuple):
    """When to kill a run, and which of its processes."""

    moment: str
    place: float  # in [0, 1): fraction of the set-up time, or of the remaining steps
    delay: float  # seconds after that step, or after the start of the save
    victim: int | None = None  # None: all at once
    grace: float = 0.0  # seconds until the other processes are killed


class Crash(NamedTuple):
    """How a run was killed, and the consequences."""

    moment: str
    reached: int | None  # the last step with a row; None: training had not begun
    resumed: int | None = None  # the step from which the next run resumed

    def redone(self) -> int:
        return 0 if self.reached is None or self.resumed is None else max(0, self.reached - self.resumed)


class Failed(Exception):
    """A run did not end as expected."""


class Launch:
    """The processes of a run, and its progress as seen in its folder."""

    def __init__(self, setting: Setting, workdir: pathlib.Path, output: pathlib.Path, group: ProcessGroup):
        self._setting = setting
        self._workdir = workdir
        self._output = output
        self._group = group
        self._before = self._read_status()
        self._saves = SaveWatcher(workdir)

    def begin(self) -> None:
        num_processes = self._setting.processes
        port = job.free_port()
        environment = job.environment(DEVICES // num_processes)
        # With a compilation cache, a resumed run would not compile its own step, which must give the same bits.
        environment["JAX_ENABLE_COMPILATION_CACHE"] = "false"
        flags = [
            *FLAGS,
            f"--config.algorithm={self._setting.algorithm}",
            f"--config.steps={self._setting.steps}",
            f"--config.checkpoint.every={self._setting.every}",
            *self._setting.flags,
            f"--workdir={self._workdir}",
        ]
        with open(self._output, "wb") as output:
            for i in range(num_processes):
                line = job.command(flags, port, num_processes, i)
                self._group.start(line, env=environment, stdout=output, stderr=subprocess.STDOUT)

    def is_alive(self) -> bool:
        return all(process.poll() is None for process in self._group.processes)

    def wait(self) -> None:
        """Wait for the run to end by itself. Raises `Failed` unless it succeeds."""
        if not self._group.wait(grace=0, timeout=PATIENCE):
            raise Failed(f"it did not end within {PATIENCE} s")
        if self._group.first_failures:
            text = self._output.read_text(errors="replace").replace("\r", "\n").strip()
            raise Failed(f"process {min(self._group.first_failures)} ended by itself: {text[-300:]!r}")

    def kill(self, kill: Kill, setup: float) -> Crash | None:
        """Kill the run at its moment; `setup` is the set-up time in seconds. None if it ends first. Raises `Failed`."""
        began, delay = time.monotonic(), kill.delay
        while self.is_alive() and time.monotonic() < began + PATIENCE:
            if not self._is_time(kill, time.monotonic() - began, setup):
                time.sleep(POLL)
                continue
            time.sleep(delay)
            with self._group.frozen():  # so that the observed state is the state at its death
                crash = Crash(self._moment(), self.reached())
                if kill.moment != SAVING or crash.moment == SAVING:
                    if kill.victim is None:
                        self._group.kill()
                    else:
                        self._group.processes[kill.victim].kill()
                        self._group.processes[kill.victim].wait()
                    break
            delay /= 2  # the save had ended
        else:
            self.wait()
            return None
        self._group.wait(grace=kill.grace)
        return crash

    def start(self) -> int | None:
        """The step from which the run started; None before it has been set up."""
        status = self._status()
        return None if status is None else status["start"]

    def reached(self) -> int | None:
        """The last step that has a row; None before the run has been set up."""
        status = self._status()
        return None if status is None else status["step"]

    def _moment(self) -> str:
        if self.start() is None:
            return SETUP
        if self._saves.saving() is not None:
            return SAVING
        return ENDING if self.reached() == self._setting.steps else TRAINING

    def _is_time(self, kill: Kill, seconds: float, setup: float) -> bool:
        start, reached = self.start(), self.reached()
        if kill.moment == SETUP:
            return seconds >= kill.place * setup or start is not None
        if start is None or reached is None:
            return False
        target = start + kill.place * (self._setting.steps - start)
        if kill.moment == TRAINING:
            return reached >= target
        step = self._saves.saving()
        return step is not None and step >= target

    def _status(self) -> dict[str, Any] | None:
        """The run's own status file; None while the file is still that of the previous run."""
        found = self._read_status()
        return None if found == self._before else found

    def _read_status(self) -> dict[str, Any] | None:
        try:
            return json.loads((self._workdir / STATUS).read_text())
        except FileNotFoundError:
            return None


@contextlib.contextmanager
def launched(setting: Setting, workdir: pathlib.Path, output: pathlib.Path) -> Iterator[Launch]:
    """A run whose processes are all killed at the end of the block."""
    with ProcessGroup() as group:
        launch = Launch(setting, workdir, output, group)
        launch.begin()
        yield launch
