"""Reads checkpoints, and checks them against the checksums that they were saved with."""

import contextlib
import json
import os
from collections.abc import Callable
from typing import Any, TypeVar

import jax
import numpy as np
import orbax.checkpoint as ocp
from etils import epath
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax._base.leaves import flatten
from crossover_jax.algorithms.optimizers import is_track_finite_state
from crossover_jax.deprecated import checkpoints as old_formats
from crossover_jax.trainer import processes
from crossover_jax.trainer.checkpoints import omissions, replicas
from crossover_jax.trainer.checkpoints.checksums import inspect
from crossover_jax.trainer.checkpoints.costs import concurrent_read_gigabytes
from crossover_jax.trainer.checkpoints.errors import Damaged, classify_read_errors, clear_traceback_locals
from crossover_jax.trainer.checkpoints.folders import FOLDER, steps
from crossover_jax.trainer.files import buckets
from crossover_jax.trainer.files.paths import RunPath, is_bucket
from crossover_jax.trainer.files.record import Record, parse_record
from crossover_jax.trainer.files.workdir import read_rows
from crossover_jax.trainer.settings.checks import complete_recorded_values
from crossover_jax.workers.mesh import Workers, get_mesh

PyTree = Any
T = TypeVar("T")
# Format 4 added omitted leaves, and format 5 added leaves that are stored once for all workers. A format that changes a
# leaf needs a migration in deprecated/checkpoints.py.
FORMAT = 5
SINGLE_REPLICA_FORMAT = 6  # so that earlier releases refuse it, instead of taking it for all workers


def try_newest_first(
    workdir: RunPath, attempt: Callable[[int], T], tell: Callable[[int, Damaged], None] = lambda *_: None
) -> tuple[T | None, dict[int, Damaged]]:
    """Call `attempt` on checkpoints, newest first, until one is undamaged. Return its result and the damaged steps.

    The result is None if there is no undamaged checkpoint. `tell(step, error)` is called for each damaged one.
    """
    damaged: dict[int, Damaged] = {}
    for step in reversed(steps(workdir)):
        try:
            return attempt(step), damaged
        except Damaged as error:
            tell(step, error)
            damaged[step] = clear_traceback_locals(error)
    return None, damaged


def load_record(workdir: RunPath, step: int) -> Record:
    """Read a checkpoint's record. Raises as `read_metadata` does."""
    return parse_record(read_metadata(workdir, step))._replace(location=workdir)


def load_newest_record(workdir: RunPath) -> Record | None:
    """Read the newest undamaged record, if there is one."""
    return try_newest_first(workdir, lambda step: load_record(workdir, step))[0]


def read_metadata(workdir: RunPath, step: int) -> dict[str, Any]:
    """Read and verify a checkpoint's JSON metadata, and migrate it if its format is an earlier one.

    Raises `Damaged`, `Unreadable`, and `ValueError` for a format of a later version.
    """
    path = workdir / FOLDER / str(step) / "record" / "metadata"
    with classify_read_errors(path.parent.parent, "its record"):
        record = json.loads(buckets.call_with_retries(path, path.read_bytes) if is_bucket(path) else path.read_text())
        if not isinstance(record, dict):
            raise Damaged("its record is not as it was written")
        actual, expected = record_digest({k: v for k, v in record.items() if k != "digest"}), record["digest"]
    if actual != expected or record["step"] != step:
        raise Damaged("its record is not as it was written")
    if record["format"] in old_formats.FORMATS:
        return old_formats.migrated_record(
            record, complete_recorded_values({}), lambda: _read_logged_metrics(workdir, step)
        )
    if record["format"] not in (3, 4, FORMAT, SINGLE_REPLICA_FORMAT):
        raise ValueError(
            f"the checkpoint of step {step} must have format {SINGLE_REPLICA_FORMAT} or an earlier one, got "
            f"{record['format']}, of another version of this code: go on with that one, or name another `workdir`."
        )
    return record


def restore(workdir: RunPath, record: Record, like: PyTree, first_params: PyTree = None) -> PyTree:
    """Restore a checkpoint's state, with each array placed as its ShapeDtypeStruct in `like` says.

    `first_params` are the task's pretrained parameters. If the checkpoint omits the reference weights for weight
    deltas, these are rebuilt from `first_params`. Does not wait for other processes. Raises `Damaged`, `Unreadable`,
    and `ValueError` if `like` has other leaves than the checkpoint.
    """
    record = parse_record(record)
    require_state(record)
    if record.omitted:
        with jax.transfer_guard("allow"):
            return omissions.restore_reference(_read_state(workdir, record, like), like, first_params)
    if record.format not in old_formats.FORMATS:
        return _read_state(workdir, record, like)
    # Legacy formats: read the state in its old structure, and then migrate it.
    stored_like = old_formats.stored_like(like, record.format, is_track_finite_state)
    stored = _read_state(workdir, record, stored_like)
    with jax.transfer_guard("allow"):
        _verify_replaced(record, stored_like, stored)
        state = old_formats.migrated_state(stored, like, record.format, is_track_finite_state)
        return jax.tree.map(_put_on_devices, state, like)


def require_state(record: Record) -> None:
    """Raise `ValueError` if a checkpoint has only metadata, as that of a large model has at step 0."""
    if not record.has_state:
        raise ValueError(
            f"the checkpoint of step {record.step} is only a record, since nothing had been trained: take a later "
            "one, or the model that the run began from."
        )


def require_leaves(record: Record, like: PyTree, parts: tuple[str, ...] = ("",)) -> None:
    """Raise `ValueError` unless `like` matches the checkpoint's leaves in names, shapes and dtypes.

    Only stored leaves whose names begin with one of the prefixes `parts` are compared.
    """
    names, leaves, _ = flatten(like)
    wanted = {name: [list(leaf.shape), str(leaf.dtype)] for name, leaf in zip(names, leaves, strict=True)}
    saved = {name: leaf["array"] for name, leaf in record.leaves.items() if name.startswith(parts)}
    if wrong := [name for name in {**saved, **wanted} if saved.get(name) != wanted.get(name)]:
        name = wrong[0]
        raise ValueError(
            f"the checkpoint of step {record.step} must have the leaves of this config's state, but {len(wrong)} "
            f"differ: {name} is {_array_type(saved.get(name))} there and {_array_type(wanted.get(name))} here. If "
            "you have changed the model, the optimizer or the algorithm, export the run and begin a new one from that."
        )


def _read_state(workdir: RunPath, record: Record, like: PyTree) -> PyTree:
    """Read a checkpoint's arrays with orbax, and broadcast deduplicated leaves to all workers."""
    require_leaves(record, like)
    like = omissions.drop_leaves(like, record.omitted)
    path = workdir / FOLDER / str(record.step) / "state"
    stored = omissions.replace_empty_leaves(replicas.deduplicate(like, record.stored_once))
    args = ocp.args.PyTreeRestore(stored, restore_args=ocp.checkpoint_utils.construct_restore_args(stored))
    with (
        classify_read_errors(path.parent),
        contextlib.closing(
            ocp.PyTreeCheckpointHandler(restore_concurrent_gb=concurrent_read_gigabytes(like))
        ) as handler,
        jax.transfer_guard("allow"),
    ):
        stored = handler.restore(epath.Path(path if is_bucket(path) else os.path.abspath(path)), args=args)
        stored = omissions.restore_empty_leaves(stored, like)
    return replicas.repeat_for_workers(stored, like) if record.stored_once else stored


def verify(record: Record, state: PyTree) -> None:
    """Compare the checksums of all leaves on the devices of all processes. Raises `Damaged`, naming leaf and worker."""
    record = parse_record(record)
    if record.format in old_formats.FORMATS:
        _verify_kept(record, old_formats.stored_like(state, record.format, is_track_finite_state))
        return
    leaf_checksums, worker_checksums, _ = processes.fetch(inspect(state))
    expected = np.array([leaf["sums"] for leaf in record.leaves.values()], np.uint32)
    if leaves := np.flatnonzero((leaf_checksums != expected).any(-1)).tolist():
        name = list(record.leaves)[leaves[0]]
        if name in record.omitted:
            raise ValueError(
                f"{record.config['model.name']} must have the weights that the run began from, since it sends "
                f"differences to them, got another {name.removeprefix(omissions.REFERENCE)}: put the original back."
            )
        workers = np.flatnonzero((worker_checksums != np.array(record.workers, np.uint32)).any(-1)).tolist()
        raise Damaged(
            f"{name} is not as it was saved ({len(leaves)} of {len(expected)} leaves, of "
            f"{len(workers)} of {len(worker_checksums)} workers)"
        )


def _verify_replaced(record: Record, stored_like: PyTree, stored: PyTree) -> None:
    """Verify the checksums of the legacy leaves that migration replaces. Each process holds them whole, in numpy."""
    names, leaves, _ = flatten(stored)
    likes = jax.tree.leaves(stored_like)
    replaced = {name: x for name, x, like in zip(names, leaves, likes, strict=True) if isinstance(like, np.ndarray)}
    if replaced:
        sums, _, _ = inspect(list(replaced.values()))
        _compare_checksums(record, list(replaced), np.asarray(sums))


def _verify_kept(record: Record, stored: PyTree) -> None:
    """Verify the checksums of the legacy leaves that migration keeps unchanged."""
    names, leaves, _ = flatten(stored)
    kept = {name: leaf for name, leaf in zip(names, leaves, strict=True) if isinstance(leaf, jax.Array)}
    sums, _, _ = processes.fetch(inspect(list(kept.values())))
    _compare_checksums(record, list(kept), sums)


def _compare_checksums(record: Record, names: list[str], sums: np.ndarray) -> None:
    """Raise `Damaged` if the checksums of these leaves differ from the recorded ones."""
    wrong = [name for name, actual in zip(names, sums.tolist(), strict=True) if actual != record.leaves[name]["sums"]]
    if wrong:
        raise Damaged(f"{wrong[0]} is not as it was saved ({len(wrong)} of {len(record.leaves)} leaves)")


def _put_on_devices(leaf: jax.Array | np.ndarray, like: jax.ShapeDtypeStruct) -> jax.Array:
    if isinstance(leaf, jax.Array):
        return leaf
    if like.sharding is None:
        return jax.device_put(leaf)
    return jax.make_array_from_callback(leaf.shape, like.sharding, lambda index: leaf[index])


def _read_logged_metrics(workdir: RunPath, last_step: int) -> list[dict[str, Any]]:
    try:
        return read_rows(workdir, last_step)
    except FileNotFoundError:  # a checkpoint may be copied without its run
        return []


def shard_for_resize(states: PyTree, workers: Workers) -> PyTree:
    """Shard an abstract state along its non-worker axes, to restore it for a different number of workers.

    The state can then be resized in place, in the memory that one state takes. A leaf is replicated only if none of
    these axes is divisible by the number of devices.
    """
    mesh = get_mesh(workers)
    if mesh is None:
        return states

    def place(x):
        axes = [None] * x.ndim
        if fits := [d for d in range(1, x.ndim) if x.shape[d] and x.shape[d] % mesh.size == 0]:
            axes[fits[0]] = mesh.axis_names
        return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=NamedSharding(mesh, P(*axes)))

    return jax.tree.map(place, states)


def record_digest(record: dict[str, Any]) -> str:
    """Hash a checkpoint's JSON metadata."""
    return processes.digest(json.dumps(record, sort_keys=True).encode())


def _array_type(array: list | None) -> str:
    """Format a record's `[shape, dtype]` pair for a message, as in "float32[8, 3]"."""
    return "absent" if array is None else f"{array[1]}{array[0]}"
