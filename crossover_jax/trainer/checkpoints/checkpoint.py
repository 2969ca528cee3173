"""Checkpoints of a run: its state and its position, saved completely or not at all.

    workdir/checkpoints/<step>/state    every worker's parameters, model state and optimizer, by orbax
    workdir/checkpoints/<step>/record   JSON: step, examples, config, versions, log, and the checksums of every leaf

A folder gets its final name only when it is complete, so an interrupted save leaves no checkpoint. Reads are checked
too: a checkpoint is restored only if every leaf of every worker has the checksum that it had on the devices.
"""

import contextlib
import functools
import json
import logging
import os
import pathlib
import shutil
import sys
import time
import warnings
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple, TypeVar

import absl.logging
import jax
import jax.numpy as jnp
import numpy as np
import orbax.checkpoint as ocp
from etils import epath
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax.leaves import flatten
from crossover_jax.trainer import processes
from crossover_jax.trainer.checkpoints.checksums import inspect
from crossover_jax.trainer.core.step import Diverged

PyTree = Any
T = TypeVar("T")
FOLDER = "checkpoints"
DAMAGED = "damaged"
FORMAT = 2  # 1: before each algorithm had its own group of config keys
SMALL = 2**22  # bytes of a leaf, over all workers


@functools.cache
def _quieten() -> None:
    """For one failed read or write, orbax and its threads print ten pages; `NotSaved` and `Damaged` summarise them."""
    absl.logging.get_absl_handler().addFilter(lambda record: f"{os.sep}orbax{os.sep}" not in record.pathname)
    for name in ("asyncio", "concurrent.futures"):
        logging.getLogger(name).setLevel(logging.CRITICAL)
    warnings.filterwarnings("ignore", "coroutine .* was never awaited", RuntimeWarning)
    before = sys.unraisablehook

    def hook(unraisable):
        code = getattr(unraisable.object, "cr_code", None)  # of a coroutine: another read or write that was abandoned
        is_orbax = code is not None and f"{os.sep}orbax{os.sep}" in code.co_filename
        if not is_orbax and str(unraisable.exc_value) != "Event loop is closed":
            before(unraisable)

    sys.unraisablehook = hook


class Damaged(Exception):
    """A checkpoint differs from what was saved."""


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
        _quieten()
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
                whole["digest"] = _digest(whole)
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


def steps(workdir: pathlib.Path) -> list[int]:
    """The steps that have a checkpoint, damaged or not. Unfinished checkpoints have other names and are not listed."""
    folder = workdir / FOLDER
    return sorted(int(path.name) for path in folder.iterdir() if path.name.isdigit()) if folder.is_dir() else []


def newest_whole(
    workdir: pathlib.Path, attempt: Callable[[int], T], tell: Callable[[int, Damaged], None] = lambda *_: None
) -> tuple[T | None, list[int]]:
    """Try the steps, newest first, until `attempt` does not raise `Damaged`. Returns its result and the damaged steps.

    The result is None if no step is whole. `tell` is called for each damaged one.
    """
    damaged: list[int] = []
    for step in reversed(steps(workdir)):
        try:
            return attempt(step), damaged
        except Damaged as error:
            tell(step, error)
            damaged.append(step)
    return None, damaged


def read_record(workdir: pathlib.Path, step: int) -> dict[str, Any]:
    """The record that was saved with the state. Raises `Damaged`."""
    path = workdir / FOLDER / str(step) / "record" / "metadata"
    try:
        record = json.loads(path.read_text())
        found, told = _digest({k: v for k, v in record.items() if k != "digest"}), record["digest"]
    except (OSError, ValueError, KeyError, AttributeError, TypeError) as error:
        raise Damaged(f"its record cannot be read: {type(error).__name__}: {error}") from None
    if found != told or record["step"] != step:
        raise Damaged("its record is not as it was written")
    if record["format"] != FORMAT:
        raise ValueError(
            f"the checkpoint of step {step} must have format {FORMAT}, got {record['format']}, of another version of "
            "this code: go on with that one, or name another `workdir`."
        )
    return record


def restore(workdir: pathlib.Path, record: dict[str, Any], like: PyTree) -> PyTree:
    """The state that belongs to `record`, each array placed as its ShapeDtypeStruct in `like` says.

    Does not wait for other processes. Raises `Damaged`, naming a leaf and worker that differ from what was saved, and
    `ValueError` if `like` has other leaves than the checkpoint.
    """
    names, leaves, _ = flatten(like)
    wanted = {name: [list(leaf.shape), str(leaf.dtype)] for name, leaf in zip(names, leaves, strict=True)}
    saved = {name: leaf["array"] for name, leaf in record["leaves"].items()}
    if wrong := [name for name in {**saved, **wanted} if saved.get(name) != wanted.get(name)]:
        name = wrong[0]
        raise ValueError(
            f"the checkpoint of step {record['step']} must have the leaves of this config's state, but {len(wrong)} "
            f"differ: {name} is {_described(saved.get(name))} there and {_described(wanted.get(name))} here."
        )
    path = workdir / FOLDER / str(record["step"]) / "state"
    _quieten()
    args = ocp.args.PyTreeRestore(like, restore_args=ocp.checkpoint_utils.construct_restore_args(like))
    handler = ocp.PyTreeCheckpointHandler()
    try:
        with jax.transfer_guard("allow"):
            return handler.restore(epath.Path(path.absolute()), args=args)
    except Exception as error:  # from tensorstore, orbax or the file system: whatever the cause, it cannot be read
        lines = str(error).splitlines() or [""]
        raise Damaged(
            f"it cannot be read: {type(error).__name__}: {lines[0].split(' See full TensorStore')[0][:300]}"
        ) from None
    finally:
        handler.close()


def verify(record: dict[str, Any], state: PyTree) -> None:
    """Compare the checksums of all leaves on the devices of all processes. Raises `Damaged`, naming leaf and worker."""
    of_leaves, of_workers, _ = processes.fetch(inspect(state))
    told = np.array([leaf["sums"] for leaf in record["leaves"].values()], np.uint32)
    if leaves := np.flatnonzero((of_leaves != told).any(-1)).tolist():
        workers = np.flatnonzero((of_workers != np.array(record["workers"], np.uint32)).any(-1)).tolist()
        raise Damaged(
            f"{list(record['leaves'])[leaves[0]]} is not as it was saved ({len(leaves)} of {len(told)} leaves, of "
            f"{len(workers)} of {len(of_workers)} workers)"
        )


def set_aside(workdir: pathlib.Path, damaged: Sequence[int]) -> None:
    """Move damaged checkpoints aside so that new ones can take their names. All processes must call this."""
    for step in damaged if processes.is_first() else ():
        for i in range(1000):
            target = workdir / DAMAGED / (f"{step}.{i}" if i else str(step))
            if not target.exists():
                target.parent.mkdir(exist_ok=True)
                (workdir / FOLDER / str(step)).rename(target)
                break
    processes.failures(None)  # wait until process 0 is done


def spread(states: PyTree, workers: Mesh | int) -> PyTree:
    """The shapes `[workers, ...]` for another number of workers, each sharded along an axis other than the workers'.

    The state can then be resized in place, in the memory that one state takes. Only leaves without a dimension that the
    number of devices divides are replicated on every device.
    """
    if isinstance(workers, int):
        return states

    def place(x):
        axes = [None] * x.ndim
        if fits := [d for d in range(1, x.ndim) if x.shape[d] and x.shape[d] % workers.size == 0]:
            axes[fits[0]] = workers.axis_names
        return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=NamedSharding(workers, P(*axes)))

    return jax.tree.map(place, states)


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


def _digest(record: dict[str, Any]) -> str:
    return processes.digest(json.dumps(record, sort_keys=True).encode())


def _described(array: list | None) -> str:
    return "absent" if array is None else f"{array[1]}{array[0]}"
