"""Writes and reads what one host holds of a checkpoint, in a run without a shared folder.

    checkpoints/STEP/record   that of the whole state, with the checksums of all workers
    checkpoints/STEP/part-I   by orbax: arrays with the shapes of all workers, of which only the I-th host's are written
    checkpoints/STEP/mean     by orbax: the averaged model, if an evaluation at this step has brought it to all hosts

No host waits for another while it writes, so a full disk fails only that host's save.
"""

import contextlib
import json
import os
import pathlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import jax
import numpy as np
import orbax.checkpoint as ocp

from crossover_jax._base.leaves import flatten
from crossover_jax.algorithms.push_sum import PushSumState
from crossover_jax.trainer import processes
from crossover_jax.trainer.checkpoints import costs, folders, reading, replicas
from crossover_jax.trainer.checkpoints.checksums import checksums_of_workers, inspect
from crossover_jax.trainer.checkpoints.errors import Damaged, classify_read_errors
from crossover_jax.trainer.checkpoints.pieces import StoredLeaves
from crossover_jax.trainer.core.step import TrainState
from crossover_jax.trainer.files.paths import RunPath, plain_name
from crossover_jax.trainer.files.record import Best, Record
from crossover_jax.trainer.processes.transfer import gather_json

PyTree = Any
Mean = tuple[TrainState, dict[str, Any]]  # the averaged model, and the `leaves` of its record
PART, MEAN = "part-", "mean"
MEAN_LEAVES = "leaves.json"  # written last, so it marks the averaged model as complete


def write_arrays(path: pathlib.Path, tree: PyTree) -> Callable[[], None]:
    """Copy this process's shards to the host and begin to write them. Return a function that waits for the end."""
    own = jax.process_index()
    alone = ocp.options.MultiprocessingOptions(own, {own}, barrier_sync_key_prefix=os.urandom(8).hex())
    arrays = ocp.type_handlers.ArrayHandler(primary_host=own, replica_id=None, use_replica_parallel=False)
    handler = ocp.PyTreeCheckpointHandler(
        save_concurrent_gb=costs.concurrent_write_gigabytes(tree),
        enable_pinned_host_transfer=False,
        multiprocessing_options=alone,
        type_handler_registry=ocp.type_handlers.create_type_handler_registry((jax.Array, arrays)),
    )
    checkpointer = ocp.AsyncCheckpointer(
        handler,
        async_options=ocp.options.AsyncOptions(
            timeout_secs=costs.timeout(sum(leaf.nbytes for leaf in jax.tree.leaves(tree))),
            create_directories_asynchronously=False,
        ),
        multiprocessing_options=alone,
        checkpoint_metadata_store=ocp.metadata.metadata_store(enable_write=True, blocking_write=True),
    )
    # orbax can store no empty array, and writes one of numpy only in process 0. Readers ignore the stand-in.
    smallest = min((leaf for leaf in jax.tree.leaves(tree) if leaf.size), key=lambda leaf: leaf.nbytes)
    tree = jax.tree.map(lambda leaf: leaf if leaf.size else smallest, tree)
    checkpointer.save(path, args=ocp.args.PyTreeSave(tree, save_args=costs.chunked_save_args(tree)), force=True)

    def wait() -> None:
        checkpointer.wait_until_finished()
        checkpointer.close()
        if not (path / folders.INDEX).exists():  # orbax only logs that
            raise OSError(f"orbax has not written its {folders.INDEX}")

    return wait


def prepare_mean(model: tuple[PyTree, PyTree]) -> Mean:
    """Reduce the averaged model, which all workers hold, to one copy, and describe it. All processes call this."""
    state = TrainState(*model, None)
    with jax.transfer_guard("allow"):
        state = replicas.deduplicate(state, flatten(state)[0])
        return state, reading.describe_leaves(state, processes.fetch(inspect(state)[0]))


def add_mean(workdir: pathlib.Path, step: int, model: tuple[PyTree, PyTree]) -> None:
    """Add the averaged model to a saved checkpoint, unless it has one. All processes must call this."""
    mean = prepare_mean(model)
    with processes.agreement(), plain_name(workdir) as name:
        if not has_mean(workdir, step):
            _write_mean(pathlib.Path(name, folders.FOLDER, str(step)), *mean)()


def _write_mean(folder: pathlib.Path, mean: TrainState, leaves: Mapping[str, Any]) -> Callable[[], None]:
    """Begin to add the result of `prepare_mean` to a checkpoint's folder. Return a function that waits for the end."""
    with jax.transfer_guard("allow"):
        wait = write_arrays(folder / MEAN, mean)

    def finish() -> None:
        wait()
        _write_json(folder / MEAN / MEAN_LEAVES, leaves)

    return finish


class Writer:
    """Writes this host's part of a checkpoint, and gives the folder the name of its step when that is complete."""

    def __init__(self, workdir: pathlib.Path, record: dict[str, Any], state: PyTree, mean: Mean | None):
        self._target = workdir / folders.FOLDER / str(record["step"])
        self._folder = folders.make_unfinished(workdir, record["step"])
        _write_json(self._folder / "record" / "metadata", record)
        with contextlib.ExitStack() as writes:  # after an error, all must end before the folder is deleted
            if leaves := jax.tree.leaves(state):
                writes.callback(write_arrays(self._folder / f"{PART}{_index_own_part(leaves[0])}", state))
            if mean is not None:
                writes.callback(_write_mean(self._folder, *mean))
            self._writes = writes.pop_all()

    def wait_until_finished(self) -> None:
        self._writes.close()
        self._folder.rename(self._target)

    def close(self) -> None:
        """Flush the new name to the disk, since the other hosts will delete older checkpoints."""
        descriptor = os.open(self._target.parent, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def has_mean(workdir: RunPath, step: int) -> bool:
    return (workdir / folders.FOLDER / str(step) / MEAN / MEAN_LEAVES).exists()


def open_mean(workdir: RunPath, record: Record) -> tuple[Record, StoredLeaves]:
    """Return the record of a checkpoint's averaged model, and its reader. Raises `ValueError` if it has none."""
    if not has_mean(workdir, record.step):
        steps = ", ".join(str(step) for step in folders.steps(workdir) if has_mean(workdir, step))
        raise ValueError(
            f"`--step` must name a checkpoint with the averaged model, got {record.step}, of which {workdir} has only "
            "this host's workers. Without a shared folder, a host has that model for the steps at which it has "
            f"evaluated and saved, here {steps or 'none'}. Name one, or end the run at step {record.step} by repeating "
            f"its command on all hosts with --steps={record.step} --allow_config_change=steps."
        )
    folder = workdir / folders.FOLDER / str(record.step)
    with classify_read_errors(folder, "its averaged model"):
        record = record._replace(leaves=json.loads((folder / MEAN / MEAN_LEAVES).read_text()), single_replica=True)
    return record, StoredLeaves(workdir, record, MEAN)


def find_part(workdir: RunPath, step: int) -> int | None:
    """Return the index of the part that this folder has of a checkpoint. That of step 0 has no arrays."""
    paths = (workdir / folders.FOLDER / str(step)).glob(f"{PART}*")
    return next((int(index) for path in paths if (index := path.name.removeprefix(PART)).isdecimal()), None)


def read_part(workdir: RunPath, record: Record) -> Iterator[tuple[str, np.ndarray]]:
    """Yield each leaf's name, and its values for the workers of this folder. Raises `Damaged` after the last one."""
    if (index := find_part(workdir, record.step)) is None:
        raise Damaged("it has no arrays")
    workers = _workers_of(record, index)
    stored = StoredLeaves(workdir, record, f"{PART}{index}")
    sums = np.zeros((len(workers), 2), np.uint32)
    for name in record.leaves:
        leaf = stored.of_workers(name, workers)
        sums += checksums_of_workers(leaf, workers.start)
        yield name, leaf
    if sums.tolist() != [list(record.workers[worker]) for worker in workers]:
        raise Damaged(f"the state of worker {workers.start} or another of this host is not as it was saved")


@processes.busy_with("restoring the newest checkpoint")
def restore_newest(workdir: RunPath, like: Callable[[Record], TrainState]) -> tuple[Record, TrainState | None] | None:
    """Restore the state from the part that each process has, placed as `like(record)` says. All processes call this.

    With another number of hosts, the returned record has as many workers as their parts.
    """
    with processes.agreement():
        record = reading.load_newest_record(workdir)
    if record is None:
        return None
    assert record.hosts is not None
    num_parts = len(record.hosts.folders)
    # A kill may have come when only some hosts had added an evaluation to their record.
    best, is_due, history, log = gather_json([record.best, record.evaluation_due, record.history, record.log])[0]
    record = record._replace(best=best and Best(*best), evaluation_due=is_due, history=history, log=log)
    if not record.has_state:
        with processes.agreement():
            like(record)
        return record, None
    held = gather_json(find_part(workdir, record.step))
    is_same_size = len(held) == num_parts
    # The process that supplies each part. Hosts that come in another order hand their workers over.
    suppliers = [held.index(i) if is_same_size and i in held and held[i] != i else i for i in range(len(held))]
    origins = [worker for process in suppliers for worker in _workers_of(record, held[process])]
    with processes.agreement():
        target = like(record._replace(num_workers=len(origins)))
        part = dict(read_part(workdir, record))
        for name in _name_push_sum_weights(target):  # every worker holds those of all
            part[name] = part[name][..., origins]
        saved = record
        arrays = {name: [[len(origins), *leaf.shape[1:]], str(leaf.dtype)] for name, leaf in part.items()}
        record = record._replace(num_workers=len(origins), leaves={name: {"array": arrays[name]} for name in part})
        reading.require_leaves(record, target)
    placed = reading.place_stored_leaves(record, target)
    with jax.transfer_guard("allow"):
        leaves = {name: _place(part.pop(name), placed[name], suppliers) for name in placed}
    if origins == list(range(saved.num_workers)):
        reading.verify(saved, leaves)
    return record, reading.build_state(record, leaves, target)


def _place(part: np.ndarray, like: jax.ShapeDtypeStruct, suppliers: list[int]) -> jax.Array:
    """Join the processes' parts of a leaf. Nothing is sent if each process has the workers of its own devices."""
    if like.sharding is None:
        return jax.device_put(part)
    size, spans = len(part), like.sharding.devices_indices_map(like.shape)
    parts = {device: {i // size for i in range(like.shape[0])[span[0]]} for device, span in spans.items()}
    if all(suppliers[index] == device.process_index for device in parts for index in parts[device]):

        def read_shard(index: Any) -> np.ndarray:
            return part[np.arange(like.shape[0])[index[0]] % size][:, *index[1:]]

        return jax.make_array_from_callback(like.shape, like.sharding, read_shard)
    gathered = processes.fetch(part.reshape(size, -1).view(np.uint8)) if part.size else np.zeros(0, np.uint8)
    whole = gathered.view(part.dtype).reshape(len(suppliers), *part.shape)[suppliers]
    return processes.place(whole.reshape(like.shape), like.sharding)


def _name_push_sum_weights(state: TrainState) -> list[str]:
    def is_push_sum(node: PyTree) -> bool:
        return isinstance(node, PushSumState)

    marked = jax.tree.map(
        lambda node: PushSumState(None, node.weights) if is_push_sum(node) else None, state, is_leaf=is_push_sum
    )
    return flatten(marked)[0]


def _workers_of(record: Record, index: int) -> range:
    assert record.hosts is not None
    size = record.num_workers // len(record.hosts.folders)
    return range(index * size, (index + 1) * size)


def _index_own_part(leaf: jax.Array) -> int:
    workers = sorted({i for shard in leaf.addressable_shards for i in range(len(leaf))[shard.index[0]]})
    size = len(leaf) // jax.process_count()
    index = workers[0] // size
    if workers != list(range(index * size, (index + 1) * size)):
        raise ValueError(f"each process must have {size} consecutive workers, got {workers}")
    return index


def _write_json(path: pathlib.Path, value: Any) -> None:
    path.parent.mkdir(exist_ok=True)
    with open(path, "w") as file:
        json.dump(value, file)
        file.flush()
        os.fsync(file.fileno())
