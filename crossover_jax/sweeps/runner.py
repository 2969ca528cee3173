"""Trains a sweep's runs (cells) in parallel, each by `crossover-jax train` in a process of its own.

A slot is the part of this machine that one cell uses, such as a GPU. Each slot has a fork server that starts its cells.
"""

import contextlib
import fcntl
import re
import signal
import sys
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from typing import IO, NamedTuple

from tqdm import tqdm

from crossover_jax.sweeps.cells import Cell
from crossover_jax.sweeps.fork_server import ForkServer, Program
from crossover_jax.sweeps.slots import Slot, child_environment
from crossover_jax.trainer import checkpoints
from crossover_jax.trainer.files.storage import is_in_use
from crossover_jax.trainer.files.workdir import DIVERGED, METRICS
from crossover_jax.trainer.quoting import for_terminal

TRAIN = Program(
    "crossover_jax",
    ["train"],
    preloaded=[
        "crossover_jax.sweeps.train",
        "crossover_jax.trainer.reporting.curves",
        "orbax.checkpoint",
        "tensorboardX",
        "tensorflow_datasets",
    ],
)
POLL_SECONDS = 0.2


class Ending(NamedTuple):
    """A cell whose process has ended."""

    cell: Cell
    seconds: float
    failure: str  # empty if the cell has a result


def train_cells(
    missing_cells: Callable[[], Sequence[Cell]], slots: Sequence[Slot], is_guarded: bool = False
) -> Generator[Ending, None, None]:
    """Train a sweep's missing runs in parallel, and yield each as it ends.

    If the generator is closed early, the running ones save and end.

    `missing_cells` is asked again after each ending, so later cells may depend on earlier results. If `is_guarded`,
    the runs import only those of the user's modules that are trusted.
    """
    program = _with_guard(TRAIN) if is_guarded else TRAIN
    jobs: dict[int, _Job] = {}
    servers: dict[int, ForkServer] = {}
    started: set[Cell] = set()
    shown_warnings: set[str] = set()
    num_ended = 0
    bar_format = "{percentage:3.0f}%|{bar}| {desc} [{elapsed}<{remaining}]"
    with _signals_as_interrupt(), tqdm(bar_format=bar_format, smoothing=0, leave=False, disable=None) as bar:
        try:
            while (waiting := [cell for cell in missing_cells() if cell not in started]) or jobs:
                bar.total = len(started) + len(waiting)
                bar.desc = f"{num_ended} of {bar.total} cells"
                for index, cell in zip([i for i in range(len(slots)) if i not in jobs], waiting, strict=False):
                    if index not in servers:
                        servers[index] = ForkServer(program, {**child_environment(), **slots[index]})
                    jobs[index] = _Job(cell, servers[index])
                    started.add(cell)
                while (index := next((i for i, job in jobs.items() if job.poll()), None)) is None:
                    bar.n = num_ended + sum(job.fraction() for job in jobs.values())
                    bar.refresh()
                    time.sleep(POLL_SECONDS)
                ending = jobs.pop(index).close()
                num_ended += 1
                lines = [
                    f"{num_ended}/{bar.total} {_describe_ending(ending)}",
                    *_new_warnings(ending.cell, shown_warnings),
                ]
                bar.write(for_terminal("\n    ".join(lines)))
                sys.stdout.flush()
                yield ending
        finally:
            for server in servers.values():
                server.terminate()
            for job in jobs.values():
                job.close()
            for server in servers.values():
                server.close()


def _with_guard(program: Program) -> Program:
    return Program("crossover_jax.sweeps.guarded", [program.module, *program.arguments], program.preloaded)


class _Job:
    """A cell in progress. Its process inherits a lock on its log, and so keeps it even if the sweep is killed."""

    def __init__(self, cell: Cell, server: ForkServer):
        self._cell = cell
        self._server = server
        self._began = time.perf_counter()
        self._has_started = False
        self._has_waited = False
        cell.workdir.mkdir(parents=True, exist_ok=True)
        self._log = open(cell.log, "a")  # noqa: SIM115  # until `close`

    def poll(self) -> bool:
        """Start the run once no other process trains it, and return whether it has ended."""
        if self._has_started:
            code = self._server.wait(timeout=0)
            if code is not None and not self._cell.has_ended() and not self._cell.error():  # killed, or out of memory
                print(f"\nerror: the process ended with the code {code}.", file=self._log, flush=True)
            return code is not None
        if not _try_lock(self._log) or is_in_use(self._cell.workdir):
            if not self._has_waited:
                tqdm.write(for_terminal(f"waiting for {self._cell.name}, which another process trains"))
            self._has_waited = True
            return False
        if self._cell.has_ended():
            return True
        self._start()
        return False

    def fraction(self) -> float:
        """Return the fraction of its steps that the run has made."""
        status = self._cell.status()
        return status.get("step", 0) / (status.get("num_steps") or 1)

    def close(self) -> Ending:
        """Wait for the run's process, and return its duration and any failure."""
        self._server.wait()
        self._log.close()
        failure = "" if self._cell.has_ended() else self._cell.error()
        return Ending(self._cell, time.perf_counter() - self._began, failure)

    def _start(self) -> None:
        """Clear the run's log and start its training process."""
        workdir = self._cell.workdir
        if not checkpoints.steps(workdir):  # the run starts over, and `train` refuses to overwrite old metrics
            (workdir / METRICS).unlink(missing_ok=True)
        self._log.truncate(0)
        self._server.start([*self._cell.flags, f"--workdir={workdir}", "--distributed=no"], self._log)
        self._has_started = True


def _try_lock(file: IO[str]) -> bool:
    """Lock a file without blocking, and return False if another process holds the lock."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    # Errors other than `BlockingIOError` mean that the file system has no locks.
    except OSError as error:
        return not isinstance(error, BlockingIOError)
    return True


@contextlib.contextmanager
def _signals_as_interrupt() -> Iterator[None]:
    """Turn SIGTERM and SIGHUP into `KeyboardInterrupt`, unless they are ignored, as under nohup.

    The runs have sessions of their own, so this process must pass the signals on.
    """
    signals = [number for number in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(number) == signal.SIG_DFL]
    for number in signals:
        signal.signal(number, signal.default_int_handler)
    try:
        yield
    finally:
        for number in signals:
            signal.signal(number, signal.SIG_DFL)


def _describe_ending(ending: Ending) -> str:
    """Format the line that reports how a run has ended."""
    cell = ending.cell
    if ending.failure:
        return f"{cell.name} FAILED: {ending.failure} ({cell.log})"
    if cell.status()["outcome"] == DIVERGED:
        return f"{cell.name} diverged, {ending.seconds:.0f} s"
    kept = cell.kept_row()
    scores = [f"{name} {kept[key]:.4f}" for name in ("accuracy", "loss") if (key := f"eval/mean/{name}") in kept]
    return f"{cell.name}: {', '.join(scores)}, {ending.seconds:.0f} s"


def _new_warnings(cell: Cell, said: set[str]) -> Iterator[str]:
    """Yield the warnings in a run's log, except those that another run has given with other numbers."""
    for line in cell.printed_lines():
        if line.startswith("WARNING") and (pattern := re.sub(r"\d+", "", line)) not in said:
            said.add(pattern)
            yield line
