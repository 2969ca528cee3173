"""Reads checkpoints, and checks them against the checksums that they were saved with."""

import contextlib
import json
from collections.abc import Callable
from typing import Any, TypeVar

import jax
import jax.numpy as jnp
import numpy as np
import orbax.checkpoint as ocp
from etils import epath
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax._base.leaves import flatten
from crossover_jax.migrations.records import migrate_record
from crossover_jax.migrations.states import migrate_state
from crossover_jax.trainer import processes
from crossover_jax.trainer.checkpoints import omissions, replicas
from crossover_jax.trainer.checkpoints.checksums import inspect
from crossover_jax.trainer.checkpoints.costs import concurrent_read_gigabytes
from crossover_jax.trainer.checkpoints.errors import Damaged, classify_read_errors, clear_traceback_locals
from crossover_jax.trainer.checkpoints.folders import FOLDER, steps
from crossover_jax.trainer.checkpoints.pieces import recorded_name
from crossover_jax.trainer.files import buckets
from crossover_jax.trainer.files.paths import RunPath, is_bucket, plain_name
from crossover_jax.trainer.files.record import Record, parse_record
from crossover_jax.trainer.files.workdir import read_rows
from crossover_jax.trainer.settings.checks import complete_recorded_values
from crossover_jax.trainer.tasks.variables import by_name
from crossover_jax.workers.mesh import Workers, get_mesh

PyTree = Any
T = TypeVar("T")
FORMAT = 5  # a change of the leaves needs a migration in `migrations/states.py`
SINGLE_REPLICA_FORMAT = 6  # so that earlier releases refuse it, instead of taking it for all workers
PART_FORMAT = 7  # of one host's workers, which earlier releases would take for a damaged checkpoint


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
    """Read a checkpoint's record, of any release. Raises as `read_metadata` does."""
    metadata = migrate_record(read_metadata(workdir, step), lambda: _read_logged_metrics(workdir, step))
    return parse_record(metadata)._replace(location=workdir)


def load_newest_record(workdir: RunPath) -> Record | None:
    """Read the newest undamaged record, if there is one."""
    return try_newest_first(workdir, lambda step: load_record(workdir, step))[0]


def read_metadata(workdir: RunPath, step: int) -> dict[str, Any]:
    """Read and verify a checkpoint's JSON metadata, as it is stored.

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
    if record["format"] not in range(1, PART_FORMAT + 1):
        raise ValueError(
            f"the checkpoint of step {step} must have format {PART_FORMAT} or an earlier one, got "
            f"{record['format']}, of another version of this code: go on with that one, or name another `workdir`."
        )
    return record


def restore(workdir: RunPath, record: Record, like: PyTree, first_params: PyTree = None) -> PyTree:
    """Restore a checkpoint's state, with each array placed as its ShapeDtypeStruct in `like` says.

    `first_params` are the task's pretrained parameters. If the checkpoint omits the reference weights for weight
    deltas, these are rebuilt from `first_params`. Does not wait for other processes. Raises `Damaged`, `Unreadable`,
    and `ValueError` if `like` has other leaves than the checkpoint.

    Leaves that need a migration are returned as they are stored, in a flat dict: call `verify`, and then `migrate`.
    """
    if record.hosts is not None:
        raise ValueError(f"`workdir` must have the state of all workers, got {workdir} with one host's: export it.")
    require_state(record)
    require_leaves(record, like)
    is_current = _describe(like) == _describe_stored(record)
    if not is_current:
        like = place_stored_leaves(record, like)
    state = _read_state(workdir, record, like, by_names=not is_current)
    if not record.omitted:
        return state
    with jax.transfer_guard("allow"):
        return omissions.restore_reference(state, like, first_params)


def migrate(record: Record, state: PyTree, like: PyTree) -> PyTree:
    """Convert a restored and verified state to the leaves of `like`. All processes must call this."""
    return state if _describe(like) == _describe_stored(record) else build_state(record, state, like)


def build_state(record: Record, leaves: dict[str, Any], like: PyTree) -> PyTree:
    """Arrange a checkpoint's leaves, given by their names, as those of `like`, and migrate them if they differ."""
    names, shapes, treedef = flatten(like)
    if _describe(like) == _describe_stored(record):
        return treedef.unflatten(leaves[name] for name in names)
    with jax.transfer_guard("allow"):
        leaves = _migrate_leaves(record, leaves, like)
        return treedef.unflatten(_put_like(leaves[name], shape) for name, shape in zip(names, shapes, strict=True))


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
    wanted = _describe(like)
    saved = {name: array for name, array in _describe_stored(record).items() if name.startswith(parts)}
    if saved != wanted:
        migrated = jax.eval_shape(lambda leaves: _migrate_leaves(record, leaves, like), _stored_shapes(record))
        saved = {name: array for name, array in _describe(migrated).items() if name.startswith(parts)}
    if wrong := [name for name in {**saved, **wanted} if saved.get(name) != wanted.get(name)]:
        name = min(wrong, key=lambda name: not name.startswith("params"))  # users know their weights best
        raise ValueError(
            f"the checkpoint of step {record.step} must have the leaves of this config's state, but {len(wrong)} "
            f"differ: {name} is {_array_type(saved.get(name))} there and {_array_type(wanted.get(name))} here. If "
            "you have changed the model, the optimizer or the algorithm, export the run and begin a new one from that."
        )


def describe_leaves(state: PyTree, checksums: np.ndarray) -> dict[str, Any]:
    """Return the `leaves` of a record: each one's shape, dtype and checksums."""
    arrays = _describe(state).items()
    return {
        name: {"array": array, "sums": sums.tolist()} for (name, array), sums in zip(arrays, checksums, strict=True)
    }


def _describe(state: PyTree) -> dict[str, list]:
    """Return the shape and dtype of each leaf, as a record has them."""
    return {name: [list(leaf.shape), str(leaf.dtype)] for name, leaf in by_name(state).items()}


def _describe_stored(record: Record) -> dict[str, list]:
    return {name: leaf["array"] for name, leaf in record.leaves.items()}


def _stored_shapes(record: Record) -> dict[str, jax.ShapeDtypeStruct]:
    return {
        name: jax.ShapeDtypeStruct(shape, jnp.dtype(dtype)) for name, (shape, dtype) in _describe_stored(record).items()
    }


def _migrate_leaves(record: Record, leaves: dict[str, Any], like: PyTree) -> dict[str, Any]:
    return migrate_state(leaves, by_name(like), complete_recorded_values(record.config), record.format)


def place_stored_leaves(record: Record, like: PyTree) -> dict[str, Any]:
    """Place each stored leaf as `like` does the leaf of its name or its shape, or else on all devices."""
    wanted = by_name(like)
    shardings = {leaf.shape: leaf.sharding for leaf in wanted.values() if isinstance(leaf, jax.ShapeDtypeStruct)}
    everywhere = next(iter(shardings.values()))
    if isinstance(everywhere, NamedSharding):
        everywhere = everywhere.update(spec=P())
    return {
        name: wanted[name]
        if name in wanted and wanted[name].dtype == leaf.dtype
        else leaf.update(sharding=shardings.get(leaf.shape, everywhere))
        for name, leaf in _stored_shapes(record).items()
    }


def _read_state(workdir: RunPath, record: Record, like: PyTree, *, by_names: bool) -> PyTree:
    """Read a checkpoint's arrays with orbax, and broadcast deduplicated leaves to all workers.

    With `by_names`, `like` is a flat dict, and not the tree that was saved.
    """
    like = omissions.drop_leaves(like, record.omitted)
    path = workdir / FOLDER / str(record.step) / "state"
    stored = omissions.replace_empty_leaves(replicas.deduplicate(like, record.stored_once))
    with (
        classify_read_errors(path.parent),
        plain_name(path) as name,
        contextlib.closing(
            ocp.PyTreeCheckpointHandler(restore_concurrent_gb=concurrent_read_gigabytes(like))
        ) as handler,
        jax.transfer_guard("allow"),
    ):
        stored = (_read_by_names if by_names else _read_tree)(handler, epath.Path(name), stored)
        stored = omissions.restore_empty_leaves(stored, like)
    return replicas.repeat_for_workers(stored, like) if record.stored_once else stored


def _read_tree(handler: ocp.PyTreeCheckpointHandler, path: epath.Path, like: PyTree) -> PyTree:
    return handler.restore(path, args=ocp.args.PyTreeRestore(like, ocp.checkpoint_utils.construct_restore_args(like)))


def _read_by_names(handler: ocp.PyTreeCheckpointHandler, path: epath.Path, like: dict[str, Any]) -> dict[str, Any]:
    """Read named leaves, for which orbax needs the tree that it has saved."""
    metadata: Any = handler.metadata(path)
    names, _, treedef = flatten(metadata.tree)
    names = [recorded_name(name, like) for name in names]
    leaves = jax.tree.leaves(_read_tree(handler, path, treedef.unflatten(like[name] for name in names)))
    return like | dict(zip(names, leaves, strict=True))


def verify(record: Record, state: PyTree) -> None:
    """Compare the checksums of all leaves on the devices of all processes. Raises `Damaged`, naming leaf and worker."""
    leaf_checksums, worker_checksums, _ = processes.fetch(inspect(state))
    names = list(by_name(state))
    expected = np.array([record.leaves[name]["sums"] for name in names], np.uint32)
    if leaves := np.flatnonzero((leaf_checksums != expected).any(-1)).tolist():
        name = names[leaves[0]]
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


def _put_like(leaf: Any, like: Any) -> Any:
    """Give a leaf the sharding of `like`, if that has one."""
    sharding = getattr(like, "sharding", None)
    return leaf if sharding is None else jax.device_put(leaf, sharding)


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
