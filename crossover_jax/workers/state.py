"""Copy one worker's state to all workers, split batches among them, and get one worker's values or the mean back."""

import math
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax._base.averaging import average_workers
from crossover_jax._base.axes import Axis
from crossover_jax._base.leafwise import map_large_tree
from crossover_jax._base.leaves import (
    PyTree,
    flatten,
    fold_in,
    index_worker,
    is_key,
    is_variable,
    require_worker_axis,
    to_auto_axes,
    travels,
    unwrap_static_leaves,
    wrap_static_leaves,
)
from crossover_jax.backends.nccl import set_environment_if_early
from crossover_jax.backends.placement import put_equal
from crossover_jax.workers.mesh import SharedDevices, Workers, axis_sizes, get_mesh, stacked_shardings


def copies(
    tree: PyTree | Callable[[], PyTree], workers: Workers, *, specs: PyTree = None, axis: Axis = "worker"
) -> PyTree:
    """Copy a tree for every worker: each leaf gets a leading axis of workers, placed where `per_worker` wants it.

    Args:
      tree: the state of one worker, or a function that makes it. A function is compiled so that its result is made in
        place, for a state that fits on no single device. Processes send nothing but checksums.
      workers: a mesh, the number of workers to simulate, or `on_devices(num_workers)`.
      specs: PartitionSpecs that shard a copy inside its worker, or a prefix of such a tree. None: not sharded.
      axis: the mesh axis of the workers, or both axes of two levels.

    Returns:
      The same tree, in which each array of shape `[...]` has become `[workers, ...]`.

    Random keys are the exception: every worker except the first gets a different key, so that workers draw different
    noise. This holds for typed keys and for arrays that look like `jax.random.PRNGKey(0)`.

    Raises `ValueError` for leaves that are not arrays, except in Equinox modules, where they stay as they are. Also
    raises it for tied weights of flax.nnx, whose copies would drift apart, and if the processes' trees differ.

    >>> copies({"w": jnp.ones(3)}, 4)["w"].shape
    (4, 3)
    """
    set_environment_if_early()  # the checksums may be the first collective
    num_workers = math.prod(axis_sizes(workers, axis))
    stack = partial(_broadcast_to_workers, num_workers=num_workers)
    shardings = None if get_mesh(workers) is None else stacked_shardings(workers, specs, axis)
    if make := _as_initializer(tree):
        return jax.jit(lambda: stack(_validate_state(make())), out_shardings=shardings)()
    tree = _validate_state(tree)
    if shardings is None:
        return jax.jit(stack)(jax.device_put(tree))

    def copy(name: str, leaf: Any, sharding: NamedSharding) -> jax.Array:
        """Copy one leaf and wait for it, so that a device holds its part of only one leaf twice."""
        part = put_equal(leaf, sharding.update(spec=P(*sharding.spec[1:])), name)
        stack_leaf = jax.jit(_broadcast_to_workers, static_argnums=1, out_shardings=sharding)
        return jax.block_until_ready(stack_leaf(part, num_workers))

    names, leaves, treedef = flatten(tree)
    return treedef.unflatten(map(copy, names, leaves, jax.tree.leaves(jax.tree.broadcast(shardings, tree))))


def abstract_copies(
    tree: PyTree | Callable[[], PyTree], workers: Workers, *, specs: PyTree = None, axis: Axis = "worker"
) -> PyTree:
    """Return the shapes, dtypes and shardings of the state of all workers, for restoring it in place.

    They are those that `copies` would return, but nothing is computed. Simulated workers lie on the default device.

    Args:
      tree: the arrays or shapes of one worker, or a function that makes them.
      workers: a mesh, the number of workers to simulate, or `on_devices(num_workers)`.
      specs: PartitionSpecs that shard a copy inside its worker, or a prefix of such a tree. None: not sharded.
      axis: the mesh axis of the workers, or both axes of two levels.

    Returns:
      The same tree, with a `jax.ShapeDtypeStruct` of shape `[workers, ...]` for each array.

    >>> abstract_copies({"w": jax.ShapeDtypeStruct((3,), jnp.bfloat16)}, 4)["w"].shape
    (4, 3)
    """
    set_environment_if_early()  # restoring may run the first collective
    stack, make = (
        partial(_broadcast_to_workers, num_workers=math.prod(axis_sizes(workers, axis))),
        _as_initializer(tree),
    )
    shapes = (
        jax.eval_shape(lambda: stack(wrap_static_leaves(make())))
        if make
        else jax.eval_shape(stack, wrap_static_leaves(tree))
    )
    shardings = jnp.zeros(()).sharding if get_mesh(workers) is None else stacked_shardings(workers, specs, axis)

    def place(sharding, below):
        return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding), below)

    return jax.tree.map(place, shardings, shapes)


def _as_initializer(tree: Any) -> Callable[[], PyTree] | None:
    """Return `tree` if it is a function that makes a tree, or else None. A callable module counts as a tree."""
    return tree if callable(tree) and jax.tree_util.all_leaves([tree]) else None


def _broadcast_to_workers(tree: PyTree, num_workers: int) -> PyTree:
    """Repeat every leaf along a new leading axis of workers, giving each worker its own random keys."""

    @partial(jax.jit, inline=True)  # leaves of one shape are traced once
    def stack(x):
        # Python numbers, and arrays made from them, have weak types: the first step would strip them and compile again.
        x = jnp.asarray(x)
        x = x if jax.dtypes.issubdtype(x.dtype, jax.dtypes.extended) else x.astype(x.dtype)
        if is_key(x):
            return jax.vmap(lambda i: fold_in(x, i))(jnp.arange(num_workers))
        return jnp.broadcast_to(x, (num_workers, *x.shape))

    return jax.tree.map(stack, tree)


def _validate_state(tree: PyTree) -> PyTree:
    """Check that a state has only arrays and no tied weights, and return it with Equinox's non-arrays made static."""
    _check_untied(tree)
    tree = wrap_static_leaves(tree)
    names, leaves, _ = flatten(tree)
    for name, leaf in zip(names, leaves, strict=True):
        if isinstance(leaf, jax.Ref) or type(leaf).__module__.startswith("flax."):
            raise ValueError(
                f"leaf {name!r} must be an array, got a mutable {type(leaf).__name__}: with flax.nnx, pass "
                "`nnx.with_vars(state, hijax=False, ref=False)`; of a `jax.Ref`, pass its value `ref[...]`."
            )
        if not isinstance(leaf, jax.Array | np.ndarray | np.generic | bool | int | float | complex):
            raise ValueError(
                f"leaf {name!r} must be an array, got {type(leaf).__name__}: keep what is no array out of the tree, "
                "as by `equinox.partition(model, equinox.is_array)`."
            )
    return tree


def _check_untied(tree: PyTree) -> None:
    """Raise `ValueError` if the same flax.nnx Variable occurs twice in the tree."""
    names: dict[int, str] = {}
    for path, node in jax.tree.leaves_with_path(tree, is_leaf=is_variable):
        name = jax.tree_util.keystr(path, simple=True, separator="/")
        if is_variable(node) and names.setdefault(id(node), name) != name:
            raise ValueError(
                f"a Variable stands twice in the tree, as {names[id(node)]!r} and {name!r}: the copies of a tied "
                "weight would come apart. Keep it once, as by `flax.nnx.split(model)`, whose graphdef knows the second "
                "place. If the layers share `Rngs`, give each one `rngs.fork()`. If the optimizer holds the model, "
                "make it by `flax.nnx.Optimizer(model, tx, wrt=flax.nnx.Param)`."
            )


def split(batch: PyTree, workers: Workers, spec: P | None = None, *, axis: Axis = "worker") -> PyTree:
    """Split a flat batch `[batch, ...]` among the workers, `[workers, per worker, ...]`, and place it on their devices.

    Worker i gets the i-th block of consecutive examples.

    Args:
      batch: a tree of arrays `[batch, ...]`, whole on each process; `from_local` takes parts.
      workers: a mesh, the number of workers to simulate, or `on_devices(num_workers)`.
      spec: shards the dimensions after that of the workers over the inner axes. None: not sharded.
      axis: the mesh axis of the workers, or both axes of two levels.

    Returns:
      The same tree, with leaves `[workers, batch / workers, ...]`.

    Raises `ValueError` for a remainder.

    >>> split({"image": np.zeros((32, 28, 28))}, 8)["image"].shape
    (8, 4, 28, 28)
    """
    parts = split_among_workers(batch, math.prod(axis_sizes(workers, axis)))
    if get_mesh(workers) is None:
        return jax.device_put(parts)
    sharding = stacked_shardings(workers, spec, axis)

    def place(x):
        is_local = isinstance(x, np.ndarray) or (not isinstance(x, jax.core.Tracer) and x.is_fully_addressable)
        if isinstance(x, jax.Array) and (sharding.is_fully_addressable or not is_local):
            return jax.device_put(x, sharding)
        # Copy only this process's shards. `device_put` would gather the arrays of all processes to compare them.
        return jax.make_array_from_callback(x.shape, sharding, np.asarray(x).__getitem__)

    with jax.transfer_guard_host_to_device("allow"):  # these transfers are intended
        return jax.tree.map(place, parts)


def split_among_workers(batch: PyTree, num_workers: int, dimension: int = 0, argument: str = "`batch`") -> PyTree:
    """Split a batch along `dimension` into equal parts `[workers, ...]`. Raises `ValueError` for a remainder."""
    names, leaves, treedef = flatten(batch)
    parts = []
    for name, leaf in zip(names, leaves, strict=True):
        shape = np.shape(leaf)
        if not -len(shape) <= dimension < len(shape) or shape[dimension] % num_workers:
            raise ValueError(
                f"{describe_leaf(name, argument)} must have examples that {num_workers} workers divide in dimension "
                f"{dimension}, got shape {shape}: drop the remainder, name another dimension as in `split={{'x': 1}}`, "
                "or pass what has no examples as another argument."
            )
        axis = dimension % len(shape)
        reshaped = leaf.reshape(*shape[:axis], num_workers, shape[axis] // num_workers, *shape[axis + 1 :])
        parts.append(jnp.moveaxis(reshaped, axis, 0) if axis else reshaped)
    return treedef.unflatten(parts)


def describe_leaf(name: str, argument: str) -> str:
    """Name a leaf of an argument for an error message."""
    return f"leaf {name!r} of {argument}" if name else argument


def local_part(
    shape: Sequence[int], workers: Mesh | SharedDevices, spec: P | None = None, *, axis: Axis = "worker"
) -> tuple[slice, ...]:
    """Return the part of a global array of shape `[workers, ...]` that the devices of this process hold.

    A process reads only this part, and `from_local` puts it in place.

    Args:
      shape: of the global array, `[workers, ...]`.
      workers: a mesh, or `on_devices(num_workers)`.
      spec: shards the dimensions after that of the workers over the inner axes: `P("data")` for a batch `[workers, per
        worker, ...]` that is split among a worker's devices.
      axis: the mesh axis of the workers, or both axes of two levels.

    Returns:
      One slice for each dimension of `shape`.

    Raises `ValueError` if the process does not hold one single block.

    >>> mesh = jax.sharding.Mesh(np.array(jax.devices()[:8]).reshape(4, 2), ("worker", "data"))
    >>> local_part((4, 16), mesh, P("data"))
    (slice(0, 4, None), slice(0, 16, None))
    """
    shape = tuple(shape)
    held = stacked_shardings(workers, spec, axis).addressable_devices_indices_map(shape).values()
    blocks = {tuple(s.indices(n)[:2] for s, n in zip(index, shape, strict=True)) for index in held if index}
    box = [(min(start), max(stop)) for start, stop in (zip(*ends, strict=True) for ends in zip(*blocks, strict=True))]
    if sum(_volume(block) for block in blocks) != _volume(box):
        raise ValueError(
            f"`workers` must give this process one block of an array {list(shape)}, got {len(blocks)} blocks that are "
            "not one: order the mesh's devices by process, as `make_mesh` does."
        )
    return tuple(slice(start, stop) for start, stop in box)


def _volume(box: Iterable[tuple[int, int]]) -> int:
    """Count the elements in a block that is given by a (start, stop) pair for each dimension."""
    return math.prod(stop - start for start, stop in box)


def from_local(batch: PyTree, workers: Mesh | SharedDevices, spec: P | None = None, *, axis: Axis = "worker") -> PyTree:
    """Assemble global arrays `[workers, per worker, ...]` from the parts that each process holds.

    Nothing is sent between processes.

    Args:
      batch: this process's `local_part` of every leaf, as numpy arrays; with one process, the whole array.
      workers: a mesh, or `on_devices(num_workers)`.
      spec: as in `local_part`.
      axis: the mesh axis of the workers, or both axes of two levels.

    Returns:
      The same tree, with global arrays `[workers, per worker, ...]`.

    >>> mesh = jax.sharding.Mesh(np.array(jax.devices()[:8]).reshape(4, 2), ("worker", "data"))
    >>> from_local(np.zeros((4, 16, 3)), mesh, P("data")).sharding.spec == P("worker", "data")
    True
    """
    sharding = stacked_shardings(workers, spec, axis)
    with jax.transfer_guard_host_to_device("allow"):  # these transfers are intended
        return jax.tree.map(lambda x: jax.make_array_from_process_local_data(sharding, x), batch)


def mean_over_workers(tree: PyTree) -> PyTree:
    """Average the workers' models: floating-point leaves in float32 at least; all others are the first worker's.

    With `diloco`, take `final_model`, which leaves out refused workers.
    Counts in metrics of flax.nnx are averaged too, because workers may have seen different numbers of examples.
    Raises `ValueError` for leaves without a common leading axis of workers, such as those of an averaged model.

    Args:
      tree: a state or a part of it, whose leaves have a leading axis of workers.

    Returns:
      The same tree, in which each leaf `[workers, ...]` has become `[...]`.

    >>> mean_over_workers({"w": jnp.arange(4.0)})["w"].item()
    1.5
    """
    # Floating-point leaves keep the user's mesh. The others move to Auto axes, because worker 0 is indexed out of them.
    tree = jax.tree.map(lambda x: x if travels(x) else to_auto_axes(x), require_worker_axis(tree))
    return unwrap_static_leaves(map_large_tree(average_workers, tree, is_variable))


def one_worker(tree: PyTree, i: int) -> PyTree:
    """Return the values of worker `i`, without the leading axis. Raises `ValueError` if there is no such worker.

    Args:
      tree: a state or a part of it, whose leaves have a leading axis of workers.
      i: the worker's index.

    Returns:
      The same tree, in which each leaf `[workers, ...]` has become `[...]`.

    >>> one_worker({"w": jnp.arange(4.0)}, 2)["w"].item()
    2.0
    """
    tree = to_auto_axes(require_worker_axis(tree))
    num_workers = min((len(x) for x in jax.tree.leaves(tree)), default=i + 1)
    if not 0 <= i < num_workers:
        raise ValueError(f"`i` must be from 0 to {num_workers - 1}, got {i}.")
    with jax.transfer_guard_host_to_device("allow"):
        return unwrap_static_leaves(map_large_tree(lambda x: _select_worker(x, i), tree))


_select_worker = jax.jit(lambda tree, i: jax.tree.map(lambda x: index_worker(x, i), tree))
