"""Saves checkpoints in the background, and deletes those that are not needed any more.

`Checkpoints.save` computes checksums and hands the state to a writer thread, which runs `_begin` and `_finish`.
`Checkpoints.wait` collects the outcome on the main thread.

In a folder of several processes, a full disk is reported only after minutes. If a bucket becomes unreachable,
training goes on until the next save, which waits for up to `buckets.PATIENCE`. An outage of over 30 s during a save can
lose that checkpoint. Buckets were tested only against an emulator.
"""

import contextlib
import itertools
import json
import math
import pathlib
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple

import jax
import numpy as np
import orbax.checkpoint as ocp

from crossover_jax._base.leaves import flatten
from crossover_jax.trainer import processes
from crossover_jax.trainer.checkpoints import costs, folders, omissions, parts, replicas, single_replica
from crossover_jax.trainer.checkpoints.checksums import inspect
from crossover_jax.trainer.checkpoints.quiet import silence_orbax
from crossover_jax.trainer.checkpoints.reading import (
    FORMAT,
    PART_FORMAT,
    SINGLE_REPLICA_FORMAT,
    describe_leaves,
    load_newest_record,
    read_metadata,
    record_digest,
)
from crossover_jax.trainer.core.averaging import Model
from crossover_jax.trainer.core.step import Diverged
from crossover_jax.trainer.files import buckets
from crossover_jax.trainer.files.paths import RunPath, is_bucket, plain_name
from crossover_jax.trainer.files.record import Best, Hosts, Record, parse_record
from crossover_jax.trainer.files.workdir import rewrite
from crossover_jax.trainer.processes.log import log_traceback
from crossover_jax.trainer.processes.transfer import gather_json

PyTree = Any
SMALL_LEAF_BYTES = 2**22  # bytes of a leaf, over all workers
# Gives each save's barriers a unique prefix. orbax names them by step, and a step may be saved twice.
_saves = itertools.count()


class NotSaved(Exception):
    """No checkpoint can be saved, so a run that continued would leave nothing."""


class _PendingSave(NamedTuple):
    """A save that is under way."""

    step: int
    best: Best | None  # becomes the best checkpoint if this save succeeds
    done: Future  # of a `_FinishedWrite`
    began: float


class _StartedWrite(NamedTuple):
    checkpointer: ocp.AsyncCheckpointer | parts.Writer
    record: Record
    num_bytes: int
    began: float


class _FinishedWrite(NamedTuple):
    record: Record
    num_bytes: int
    seconds: float


class Checkpoints:
    """Saves in the background; all processes call every method. Keeps the last `keep` checkpoints and the best one.

    `wait` calls `on_saved` with the step and the folder of each checkpoint that it finds complete. With `hosts`, each
    process saves its own workers in its own `workdir`, and a checkpoint is complete once all have done so.
    """

    def __init__(
        self,
        workdir: RunPath,
        keep: int,
        best: Best | None = None,
        on_saved: Callable[[int, RunPath], object] | None = None,
        hosts: Hosts | None = None,
    ):
        silence_orbax()
        self._on_saved = on_saved
        self._workdir = workdir
        self._hosts = hosts
        self._owns_folder = hosts is not None or processes.is_first()
        self._keep = keep
        self._saving: _PendingSave | None = None
        self._has_succeeded = True  # whether the last save succeeded
        self._undeletable: set[int] = set()
        self.best = best  # of the checkpoints that are known to be complete
        self.last = max(folders.steps(workdir), default=None)  # the step of the newest complete checkpoint
        self._last_record = load_newest_record(workdir)
        self._notice = costs.read_grace_period()
        self._has_reported = False
        self._last_seconds = 0.0
        self.total_seconds = 0.0  # of this process's finished saves
        if not is_bucket(workdir):
            _make_folder(pathlib.Path(workdir) / folders.FOLDER)
        if self._owns_folder:
            self._delete_unfinished()
        self._thread = ThreadPoolExecutor(1)
        self._names = contextlib.ExitStack()
        self._plain_workdir = self._names.enter_context(plain_name(workdir))

    @property
    def save_seconds(self) -> float:
        """The duration of the last save on this process, or of the current one so far."""
        saving = self._saving
        if saving is not None and not saving.done.done():
            return time.monotonic() - saving.began
        if saving is not None and saving.done.exception() is None:
            return saving.done.result().seconds
        return self._last_seconds

    def is_best(self, score: float, wins_tie: bool = False) -> bool:
        """Whether a model with this score would be the best. One that could not be saved does not count."""
        self.wait()
        if not math.isfinite(score):
            return False
        return self.best is None or score > self.best.score or (wins_tie and score == self.best.score)

    def save(
        self,
        step: int,
        state: PyTree,
        record: dict[str, Any],
        *,
        score: float | None = None,
        wins_tie: bool = False,
        mean: Model | None = None,
    ) -> None:
        """Begin to save the state after `step`. Waits for the previous save, and returns once the state is copied.

        `score` is that of the model, if it was evaluated. If a save fails, the run logs it and continues. If there is
        no other checkpoint, this call, the next one or `wait` raises `NotSaved`. A state that is not finite is not
        saved; the same calls then raise `Diverged`. `mean` is the averaged model, to be saved beside one host's part.
        """
        self.wait()
        best = self._best_with(step, score, wins_tie)
        record = {**record, "best": best, "format": FORMAT, "step": step}
        is_replica = single_replica.is_wanted(record.get("config", {}))
        with jax.transfer_guard("allow"):
            if is_replica:
                record |= {single_replica.KEY: True, "format": SINGLE_REPLICA_FORMAT}
                is_shared_weights = record["model"].get("is_shared_weights", False)
                state = single_replica.make_replica(state, takes_shared_weights=is_shared_weights)
            if self._hosts is None:
                record[replicas.KEY] = replicas.find_equal_leaves(state, record.get("config", {}).get("algorithm"))
            else:
                record |= {replicas.KEY: [], "hosts": self._hosts, "format": PART_FORMAT}
        prepared = None if mean is None else parts.prepare_mean(mean)
        inspected = inspect(state)
        # The loop donates the state to the next step. It continues at once if the writer has a copy on the devices,
        # otherwise when orbax has its own copy on the host.
        is_copied = jax.process_count() == 1 and all(leaf.nbytes < SMALL_LEAF_BYTES for leaf in jax.tree.leaves(state))
        is_copied &= mean is None  # a single worker's mean is its state
        begun = self._thread.submit(
            self._begin, _copy_on_devices(state) if is_copied else state, record, inspected, prepared
        )
        self._saving = _PendingSave(step, best, self._thread.submit(self._finish, begun, best), time.monotonic())
        if not is_copied:
            begun.exception()  # waits for the copy to the host; `wait` reports any error
            if is_replica:  # free the replica for the next step, even though orbax may still refer to it
                for leaf in jax.tree.leaves(state):
                    leaf.delete()

    def amend(self, step: int, changes: dict[str, Any], *, score: float | None = None, wins_tie: bool = False) -> None:
        """Update the metadata of the last checkpoint, of `step`, with an evaluation that came after it was saved."""
        self.wait()
        self.best = self._best_with(step, score, wins_tie)
        if self._owns_folder:
            record = read_metadata(self._workdir, step) | changes | {"best": self.best}
            del record["digest"]
            text = json.dumps(record | {"digest": record_digest(record)})
            path = self._workdir / folders.FOLDER / str(step) / "record" / "metadata"
            if is_bucket(path):
                buckets.call_with_retries(path, lambda: path.write_text(text))
            else:
                rewrite(pathlib.Path(path), text)
            self._delete_old(self.best)

    def wait(self) -> bool:
        """Wait until everything is written; returns whether the last save succeeded on all processes."""
        if self._saving is not None:
            saving = self._saving
            self._saving = None
            error = saving.done.exception()
            if isinstance(error, Diverged):
                raise error
            self._has_succeeded = not processes.any_process(error is not None)
            if self._has_succeeded:
                self.last = saving.step
                self.best = saving.best
                self._record_finished_save(saving.done.result())
                if self._hosts is not None:  # only now is it known that all hosts have a newer one
                    self._thread.submit(self._delete_old, self.best)
                    self._thread.submit(folders.delete_postponed, pathlib.Path(self._workdir), saving.step)
                if self._on_saved is not None:
                    self._on_saved(saving.step, self._workdir / folders.FOLDER / str(saving.step))
            else:
                self._report_failure(saving.step, error)
        return self._has_succeeded

    def poll(self, state: PyTree) -> None:
        """Finish a background save if all processes have written it. `state` is what the devices are computing."""
        if self._saving is not None and not processes.any_process(not self._saving.done.done(), after=state):
            self.wait()

    def end(self) -> None:
        """Wait for the final save of a run, and raise `NotSaved` if it has failed."""
        if not self.wait():
            raise NotSaved(
                f"the run is complete, but its last state could not be saved: make room, and the same command repeats "
                f"the steps after step {self.last}."
            )
        if self._hosts is not None:
            folders.delete_postponed(pathlib.Path(self._workdir), math.inf)

    def close(self) -> None:
        """Let a save that is under way end. Does not wait for other processes, which may have failed."""
        self._thread.shutdown()
        self._names.close()

    def _best_with(self, step: int, score: float | None, wins_tie: bool) -> Best | None:
        """Return the best checkpoint, counting a new one with this score."""
        if score is not None and self.is_best(score, wins_tie):
            return Best(step, score)
        return self.best

    def _record_finished_save(self, written: _FinishedWrite) -> None:
        """Remember a finished save's record and duration, and log the cost of the first."""
        self._last_record = written.record
        self._last_seconds = written.seconds
        self.total_seconds += written.seconds
        if written.record.has_state and not self._has_reported:
            costs.report_save(written.num_bytes, written.seconds, self._notice)
            self._has_reported = True

    def _begin(
        self, state: PyTree, record: dict[str, Any], inspected: tuple[jax.Array, ...], mean: parts.Mean | None
    ) -> _StartedWrite:
        """Copy the state to the host, and start writing it with orbax.

        Each save has a checkpointer of its own, so that no error outlives it.
        """
        with jax.transfer_guard("allow"):  # the copy to the host is intended
            record = record | _describe_leaves(record["step"], state, inspected, self._last_record)
            began = time.monotonic()  # after the checksums, which a first save has to compile
            record["omitted"] = omissions.omitted_leaves(parse_record(record), self._last_record, _count_bytes(state))
            record["digest"] = record_digest(record)
            parsed = parse_record(record)
            saved = replicas.deduplicate(omissions.drop_leaves(state, record["omitted"]), record[replicas.KEY])
            if not parsed.has_state:
                num_folders = 1 if self._hosts is None else jax.process_count()
                costs.warn_of_small_disk(self._workdir, _count_bytes(state) // num_folders, self._keep)
            if self._hosts is not None:
                writer = parts.Writer(pathlib.Path(self._plain_workdir), record, saved, mean)
                return _StartedWrite(writer, parsed, _count_bytes(saved), began)
            saved = omissions.replace_empty_leaves(saved)
            items: dict[str, Any] = {"record": ocp.args.JsonSave(record)}
            if parsed.has_state:
                items["state"] = ocp.args.PyTreeSave(
                    _fetch_small_leaves(saved), save_args=costs.chunked_save_args(saved)
                )
            checkpointer = ocp.AsyncCheckpointer(
                _make_handler(saved),
                async_options=ocp.options.AsyncOptions(
                    timeout_secs=costs.timeout(_count_bytes(saved)),
                    # If background creation of the folders fails, orbax's writers wait five minutes and keep Python
                    # from exiting. A multi-process run exits without that wait, and would need a barrier to create the
                    # folders synchronously.
                    create_directories_asynchronously=jax.process_count() > 1,
                ),
                multiprocessing_options=ocp.options.MultiprocessingOptions(barrier_sync_key_prefix=f"{next(_saves)}"),
                # The default writes from one thread for all saves, and raises the errors of one save in the next.
                checkpoint_metadata_store=ocp.metadata.metadata_store(enable_write=True, blocking_write=True),
            )
            path = f"{self._plain_workdir}/{folders.FOLDER}/{record['step']}"
            checkpointer.save(path, args=ocp.args.Composite(**items))
        return _StartedWrite(checkpointer, parsed, _count_bytes(saved), began)

    def _finish(self, begun: Future, best: Best | None) -> _FinishedWrite:
        """Wait until orbax has written the checkpoint, and then delete old ones."""
        checkpointer, record, num_bytes, began = begun.result()
        checkpointer.wait_until_finished()
        checkpointer.close()
        seconds = time.monotonic() - began
        if self._hosts is None and processes.is_first():
            if record.has_state and not is_bucket(self._workdir):
                folders.require_merged(self._workdir, record.step)
            self._delete_old(best)
        return _FinishedWrite(record, num_bytes, seconds)

    def _delete_old(self, best: Best | None) -> None:
        """Delete all checkpoints but the last `keep` and the best. Call it only after a save has succeeded.

        A checkpoint that cannot be deleted takes room, and does no other harm.
        """
        try:
            old = folders.steps(self._workdir)[: -self._keep]
        except (OSError, buckets.BucketError):  # the next save deletes them
            return
        for step in old:
            if step in self._undeletable or (best is not None and step == best.step):
                continue
            try:
                folders.delete(self._workdir, step)
            except (OSError, buckets.BucketError) as error:
                self._undeletable.add(step)
                processes.say(
                    f"WARNING: the old checkpoint of step {step} could not be deleted: {_summarize_error(error)}"
                )

    def _delete_unfinished(self) -> None:
        """Delete the leftovers of interrupted saves, and only warn if that fails."""
        try:
            folders.delete_unfinished(self._workdir)
        except (OSError, buckets.BucketError) as error:
            processes.say(f"WARNING: an unfinished checkpoint could not be deleted: {_summarize_error(error)}")

    def _report_failure(self, step: int, error: BaseException | None) -> None:
        """Clean up after a failed save and warn, or raise `NotSaved` if no earlier state is saved."""
        if self._owns_folder:
            self._delete_unfinished()  # it takes up room
        if error is not None:
            log_traceback(error)
        reason = "another process could not write its part" if error is None else _summarize_error(error)
        if self._hosts is not None:  # the user must know whose disk it is
            reasons = enumerate(gather_json(error and reason))
            reason = "; ".join(f"{each} on process {process}" for process, each in reasons if each)
        if self.last is None or (self._last_record is not None and not self._last_record.has_state):
            advice = "use faster storage" if isinstance(error, TimeoutError) else "make room"
            raise NotSaved(
                f"the first checkpoint, of step {step}, could not be saved, so the run does not go on: {reason}; "
                f"{advice}, or name another `workdir`."
            )
        kept = f"the last whole one is of step {self.last}"
        processes.say(f"WARNING: the checkpoint of step {step} could not be saved, the run goes on; {kept}: {reason}")


def _make_handler(state: PyTree) -> ocp.CompositeCheckpointHandler:
    """Create an orbax handler with bounded memory. By default, it holds up to 96 GB twice while it writes them."""
    state_handler = ocp.PyTreeCheckpointHandler(
        save_concurrent_gb=costs.concurrent_write_gigabytes(state),
        enable_pinned_host_transfer=False,  # XLA's pool of pinned memory ends at 64 GB
    )
    registry = ocp.handlers.create_default_handler_registry(state=state_handler, record=ocp.JsonCheckpointHandler())
    return ocp.CompositeCheckpointHandler(handler_registry=registry)


def _count_bytes(tree: PyTree) -> int:
    return sum(leaf.nbytes for leaf in jax.tree.leaves(tree))


def _summarize_error(error: BaseException) -> str:
    """Return an error's cause in a few words. On a full disk, orbax raises various types, with pages of context."""
    if isinstance(error, OSError) and error.strerror:
        return error.strerror
    if isinstance(error, TimeoutError):
        return "it was not written within its time-out"
    first_line = (str(error).splitlines() or [type(error).__name__])[0]
    return first_line.partition(" [")[0].rsplit(": ", 1)[-1]


def _make_folder(folder: pathlib.Path) -> None:
    try:
        folder.mkdir(parents=True, exist_ok=True)  # orbax would do it in a thread, and print pages of errors
    except OSError as error:
        raise NotSaved(f"{folder} must be a folder that can be written: {error.strerror}.") from None


def _fetch_small_leaves(state: PyTree) -> PyTree:
    """Copy small leaves to numpy arrays, because orbax would make a separate write for each of their shards.

    They are copies: on a CPU, a view would change when the next step writes into the donated state.
    """
    if jax.process_count() > 1:
        return state
    small = [leaf for leaf in jax.tree.leaves(state) if leaf.nbytes < SMALL_LEAF_BYTES]
    copies = map(np.array, jax.device_get(small))
    return jax.tree.map(lambda x: next(copies) if x.nbytes < SMALL_LEAF_BYTES else x, state)


def _copy_on_devices(state: PyTree) -> PyTree:
    return jax.device_put(state, may_alias=False)


def _describe_leaves(
    step: int, state: PyTree, inspected: tuple[jax.Array, ...], last_record: Record | None
) -> dict[str, Any]:
    """Return each leaf's shape, dtype and checksum, and each worker's checksum, for the record. Raises `Diverged`."""
    names, _, _ = flatten(state)
    leaf_checksums, worker_checksums, finite = processes.fetch(inspected)
    if last_record is None:  # a model's state may be infinite from its start, as a mask or a running minimum is
        unbounded = [name for name in itertools.compress(names, ~finite.all(1)) if name.startswith("model_state")]
    else:
        unbounded = list(last_record.unbounded)
    for name, workers in zip(names, finite, strict=True):
        if not workers.all() and name not in unbounded:
            bad = np.flatnonzero(~workers)
            raise Diverged(
                f"{name} of worker {bad[0]} is not finite after step {step} ({bad.size} of {workers.size} workers): "
                "lower `config.schedule.learning_rate`, or look at the data."
            )
    return {"leaves": describe_leaves(state, leaf_checksums), "workers": worker_checksums.tolist()} | (
        {"unbounded": unbounded} if unbounded else {}
    )
