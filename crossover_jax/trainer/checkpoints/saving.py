"""Saves checkpoints in the background, and deletes those that are not needed any more."""

import contextlib
import functools
import pathlib
import shutil
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import orbax.checkpoint as ocp

from crossover_jax.leaves import flatten
from crossover_jax.trainer import processes
from crossover_jax.trainer.checkpoints.checksums import inspect
from crossover_jax.trainer.checkpoints.folders import FOLDER, steps
from crossover_jax.trainer.checkpoints.quiet import quieten
from crossover_jax.trainer.checkpoints.reading import FORMAT, record_digest
from crossover_jax.trainer.core.step import Diverged

PyTree = Any
SMALL = 2**22  # bytes of a leaf, over all workers


class NotSaved(Exception):
    """No checkpoint can be saved, so a run that continued would leave nothing."""


class _LastAndBest(NamedTuple):
    """Which checkpoints orbax keeps: the last `keep`, and the one with the best averaged model."""

    keep: int
    best: list[int]

    def should_preserve(self, checkpoints: Sequence[Any], *, context: Any) -> list[bool]:
        del context
        last = len(checkpoints) - self.keep
        return [i >= last or checkpoint.step in self.best for i, checkpoint in enumerate(checkpoints)]


class _Manager(ocp.CheckpointManager):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        # A failed save may still write about itself while the next one is under way, and would make that one fail too.
        # Nothing of ours reads what it writes.
        store = self._non_blocking_metadata_store
        store.wait_until_finished = functools.partial(_ignore_errors, store.wait_until_finished)

    def reached_preemption(self, step: int) -> bool:
        """Orbax would name the step to JAX, whose numbers are those of `processes.Preemption`."""
        del step
        return False


def _ignore_errors(wait: Callable[[], None]) -> None:
    while True:  # each call raises one error
        with contextlib.suppress(Exception):
            return wait()


class Checkpoints:
    """Saves in the background; all processes call every method. Keeps the last `keep` checkpoints and the best one."""

    def __init__(self, workdir: pathlib.Path, keep: int, best: int | None = None):
        quieten()
        self._folder, self._best = workdir / FOLDER, [] if best is None else [best]
        self.last = max(steps(workdir), default=None)  # the last one known to be complete
        self._saving: tuple[int, bool] | None = None  # step, and whether it is the best
        self._begun: Future = Future()
        self._thread = ThreadPoolExecutor(1)  # for all calls of orbax, which raises an error once in each thread
        self._whole = True
        options = ocp.CheckpointManagerOptions(
            preservation_policy=_LastAndBest(keep, self._best),
            cleanup_tmp_directories=True,
            lightweight_initialize=True,  # a damaged old checkpoint must not end the run
        )
        try:
            self._folder.mkdir(parents=True, exist_ok=True)  # orbax would do it in a thread, and print pages of errors
            if jax.process_count() > 1:
                _require_shared(workdir)
        except OSError as error:
            raise NotSaved(f"{self._folder} must be a folder that can be written: {error.strerror}.") from None
        with jax.transfer_guard("allow"):  # processes wait for each other by fetching an array
            self._manager = _Manager(self._folder.absolute(), options=options)

    def save(self, step: int, state: PyTree, record: dict[str, Any], *, is_best: bool = False) -> None:
        """Begin to save the state after `step`. Waits for the previous save, and returns once the state is copied.

        If a save fails, the run logs it and continues. If there is no other checkpoint, this call, the next one or
        `wait` raises `NotSaved`. A state that is not finite is not saved; the same calls then raise `Diverged`.
        """
        self._wait()

        def begin(state: PyTree, inspected: tuple[jax.Array, ...]) -> None:
            with jax.transfer_guard("allow"):  # the copy to the host is intended
                whole = {**record, "format": FORMAT, "step": step, **_described_leaves(step, state, inspected)}
                whole["digest"] = record_digest(whole)
                item = ocp.args.Composite(state=ocp.args.PyTreeSave(_gathered(state)), record=ocp.args.JsonSave(whole))
                self._manager.save(step, args=item, force=True)

        self._saving, inspected = (step, is_best), inspect(state)
        # The loop donates the state to the next step. It continues at once if the writer has a copy on the devices,
        # otherwise when orbax has its own copy on the host.
        is_copied = jax.process_count() == 1 and all(leaf.nbytes < SMALL for leaf in jax.tree.leaves(state))
        self._begun = self._thread.submit(begin, _copied(state) if is_copied else state, inspected)
        if not is_copied and self._begun.exception():
            self._wait()

    def wait(self) -> bool:
        """Wait until everything is written; returns whether the last save succeeded on all processes."""
        self._wait()
        return not processes.failures(None if self._whole else NotSaved())

    def end(self) -> None:
        """Wait as `wait` does at the end of a run. Raises `NotSaved` if its last state could not be saved."""
        if not self.wait():
            raise NotSaved(
                f"the run is complete, but its last state could not be saved: make room, and the same command repeats "
                f"the steps after step {self.last}."
            )

    def close(self) -> None:
        with contextlib.suppress(Diverged, NotSaved):  # the run ends with another error; otherwise `wait` has raised it
            self._wait()
        # A failed save is already reported, but orbax' threads may still fail on the files that were removed after it.
        with self._thread, contextlib.nullcontext() if self._whole else contextlib.suppress(OSError):
            self._thread.submit(self._manager.close).result()

    def _wait(self) -> None:
        if self._saving is None:
            return
        (step, is_best), self._saving = self._saving, None
        try:
            self._begun.result()
            self._thread.submit(self._manager.wait_until_finished).result()
        except Diverged:
            raise
        except Exception as error:  # on a full disk, tensorstore and orbax raise various types
            self._failed(step, error)
            return
        self.last, self._whole = step, True
        if is_best:  # only now: the previous best stays until this one is complete
            self._best[:] = [step]

    def _failed(self, step: int, error: Exception) -> None:
        self._whole = False
        if processes.is_first():
            for unfinished in self._folder.glob(f"{step}.*"):
                shutil.rmtree(unfinished, ignore_errors=True)  # it takes up disk space
        with contextlib.suppress(Exception):  # of a damaged old one
            self._manager.reload()  # orbax has forgotten the old ones that this one was to replace
        reason = (str(error).splitlines() or [type(error).__name__])[0].rsplit(": ", 1)[-1]
        if self.last is None:
            raise NotSaved(
                f"the first checkpoint, of step {step}, could not be saved, so the run does not go on: {reason}; make "
                "room, or name another `workdir`."
            )
        kept = f"the last whole one is of step {self.last}"
        processes.say(f"WARNING: the checkpoint of step {step} could not be saved, the run goes on; {kept}: {reason}")


def _require_shared(workdir: pathlib.Path) -> None:
    """Raise `NotSaved` on all processes if they do not share `workdir`: checkpoints would lack the parts of some."""
    # A new name at each start: NFS remembers for a minute that a file was missing.
    mark = workdir / f"shared.{processes.fetch(np.array([time.time()], np.uint32))[0]}"
    if processes.is_first():
        mark.touch()
    processes.failures(None)  # wait until it is there
    is_missing = processes.failures(None if mark.exists() else NotSaved())
    if processes.is_first():
        mark.unlink()
    if is_missing:
        raise NotSaved(
            f"`workdir` must be one folder that all processes share, but some do not see in {workdir} what process 0 "
            "writes there: name a folder that all hosts mount."
        )


def _gathered(state: PyTree) -> PyTree:
    """Small leaves as numpy arrays. Orbax would write sharded arrays as one piece per device, each a write of its own.

    They are copies: on a CPU, a view would change when the next step writes into the donated state.
    """
    if jax.process_count() > 1:
        return state
    small = [leaf for leaf in jax.tree.leaves(state) if leaf.nbytes < SMALL]
    copies = map(np.array, jax.device_get(small))
    return jax.tree.map(lambda x: next(copies) if x.nbytes < SMALL else x, state)


@jax.jit
def _copied(state: PyTree) -> PyTree:
    return jax.tree.map(jnp.copy, state)


def _described_leaves(step: int, state: PyTree, inspected: tuple[jax.Array, ...]) -> dict[str, Any]:
    """Shape, dtype and checksum of every leaf by name, plus the checksums of every worker. Raises `Diverged`."""
    names, leaves, _ = flatten(state)
    of_leaves, of_workers, finite = processes.fetch(inspected)
    for name, workers in zip(names, finite, strict=True):
        if not workers.all():
            bad = np.flatnonzero(~workers)
            raise Diverged(
                f"{name} of worker {bad[0]} is not finite after step {step} ({bad.size} of {workers.size} workers): "
                "lower `config.schedule.learning_rate`, or look at the data."
            )
    found = {
        name: {"array": [list(leaf.shape), str(leaf.dtype)], "sums": sums.tolist()}
        for name, leaf, sums in zip(names, leaves, of_leaves, strict=True)
    }
    return {"leaves": found, "workers": of_workers.tolist()}
