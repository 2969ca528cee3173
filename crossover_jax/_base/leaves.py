"""The leaves of a tree: their names, which of them can be averaged, and which are random keys."""

import sys
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec

from crossover_jax._base.axes import OUTSIDE_STEP, STEP_CONTEXT

PyTree = Any


class OwnGradient(NamedTuple):
    """A gradient of one worker in an optimizer's state: it looks like momentum, but is of no use to another worker."""

    tree: PyTree


def is_own_gradient(node: Any) -> bool:
    """Return whether a node of an optimizer's state is a worker's own gradient, which is not to be exchanged."""
    return isinstance(node, OwnGradient)


def contains_node(tree: PyTree, is_kind: Callable[[Any], bool]) -> bool:
    """Return whether any node of a tree satisfies `is_kind`."""
    return any(map(is_kind, jax.tree.leaves(tree, is_leaf=is_kind)))


def is_none(node: Any) -> bool:
    return node is None


def is_masked(node: Any) -> bool:
    """Return whether a node is optax's placeholder for parameters that are masked out."""
    return isinstance(node, optax.MaskedNode)


@jax.tree_util.register_static
class Constant(NamedTuple):
    """A value in an Equinox module that is not an array, such as a function: part of the tree's structure, no leaf."""

    value: Any

    # A stacked model keeps its wrappers, and may still be called, as under `equinox.filter_vmap`.
    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.value(*args, **kwargs)

    def __bool__(self) -> bool:
        return bool(self.value)


def wrap_static_leaves(tree: PyTree) -> PyTree:
    """Wrap the non-array values of Equinox modules as static `Constant`s, so that the tree can pass through `jit`."""
    arrays = jax.Array | np.ndarray | np.generic | jax.ShapeDtypeStruct
    if "equinox" not in sys.modules or all(issubclass(x, arrays) for x in set(map(type, jax.tree.leaves(tree)))):
        return tree  # fast path: visiting every node takes much longer

    def wrap_leaf(leaf: Any) -> Any:
        return leaf if isinstance(leaf, arrays) else Constant(leaf)

    return jax.tree.map(
        lambda node: jax.tree.map(wrap_leaf, node) if is_equinox_node(node) else node, tree, is_leaf=is_equinox_node
    )


def unwrap_static_leaves(tree: PyTree) -> PyTree:
    """Restore the non-array values of Equinox modules from their static `Constant` wrappers."""
    return jax.tree.map(lambda node: node.value if _is_constant(node) else node, tree, is_leaf=_is_constant)


def drop_static_leaves(tree: PyTree) -> PyTree:
    """Replace the non-array values of Equinox modules by None."""
    return jax.tree.map(
        lambda node: None if _is_constant(node) else node, wrap_static_leaves(tree), is_leaf=_is_constant
    )


def _is_constant(node: Any) -> bool:
    return isinstance(node, Constant)


def flatten(tree: PyTree) -> tuple[list[str], list[Any], Any]:
    """Flatten a tree into its leaves' names, such as "layers/0/kernel", its leaves and its structure.

    The attribute `value` in which flax.nnx keeps the array of a Variable is no part of the name.
    """
    names = []
    for path, node in jax.tree.leaves_with_path(tree, is_leaf=is_variable):
        inner = jax.tree.leaves_with_path(node) if is_variable(node) else [((), node)]
        names += [_path_name(path) if len(inner) == 1 else _path_name(path + below) for below, _ in inner]
    leaves, treedef = jax.tree.flatten(tree)
    return names, leaves, treedef


def require_worker_axis(tree: PyTree) -> PyTree:
    """Check that all leaves have the same leading axis of workers, or raise `ValueError`.

    Returns the tree with the non-array values of Equinox modules made static.
    """
    tree = wrap_static_leaves(tree)
    names, leaves, _ = flatten(tree)
    found = {np.shape(x)[:1]: f"{np.shape(x)} of leaf {name!r}" for name, x in zip(names, leaves, strict=True)}
    context = STEP_CONTEXT.get()
    # A step sees one worker's values, so a call inside it is usually a mistake. It is allowed if the leaves do have a
    # worker axis, as all-gathered values or a teacher's stacked weights do.
    in_step = context is not OUTSIDE_STEP and found.keys() != {(lax.psum(1, context.axes),)}
    if len(found) > 1 or () in found or in_step:
        raise ValueError(
            f"all leaves must have one leading axis of workers, got shapes {', '.join(list(found.values())[:2])}: pass "
            "the state of all workers, as `copies` made it, outside of the step (inside, use `jax.lax.pmean`)."
        )
    return tree


def put(x: Any, sharding: Any) -> jax.Array:
    """Place an array as `device_put` does, also on the devices of other processes.

    For a sharding that spans processes, `jax.device_put` itself rejects random keys and committed arrays.
    """
    is_value = isinstance(x, jax.Array) and not isinstance(x, jax.core.Tracer)
    if sharding is None or sharding.is_fully_addressable or not is_value:
        return jax.device_put(x, sharding)
    if jax.dtypes.issubdtype(x.dtype, jax.dtypes.prng_key):
        return jax.random.wrap_key_data(put(jax.random.key_data(x), sharding), impl=jax.random.key_impl(x))
    return jax.device_put(np.asarray(x) if x.is_fully_addressable else x, sharding)


def to_auto_axes(tree: PyTree) -> PyTree:
    """Move arrays from a mesh with Explicit axes to the same mesh with Auto axes.

    On Explicit axes, as `jax.make_mesh` makes them, JAX refuses many operations along the workers.

    If the caller has set an Explicit mesh, the tree is returned unchanged, because JAX then rejects arrays of any other
    mesh (see `without_set_mesh`).
    """
    if jax.sharding.get_abstract_mesh().explicit_axes:
        return tree

    def place(x: Any) -> Any:
        sharding = None if isinstance(x, jax.core.Tracer) else getattr(x, "sharding", None)
        if not isinstance(sharding, NamedSharding) or AxisType.Explicit not in sharding.mesh.axis_types:
            return x
        return put(x, NamedSharding(Mesh(sharding.mesh.devices, sharding.mesh.axis_names), sharding.spec))

    return jax.tree.map(place, tree)


def index_worker(x: jax.Array, worker: Any) -> jax.Array:
    """Return `x[worker]`, even if the leading axis of `x` is sharded over an Explicit mesh axis."""
    sharding = jax.typeof(x).sharding
    if sharding.spec[0] is None:
        return x[jnp.full(1, worker)][0]  # for a slice, XLA would all-gather every worker's values
    return x.at[jnp.full(1, worker)].get(out_sharding=sharding.update(spec=PartitionSpec(None, *sharding.spec[1:])))[0]


def is_spec(x: Any) -> bool:
    """Return whether a node is a leaf of a tree of specs: a PartitionSpec or None."""
    return x is None or isinstance(x, PartitionSpec)


def as_spec(x: Any) -> PartitionSpec | None:
    """Return the PartitionSpec of a `NamedSharding`, and any other value unchanged."""
    return getattr(x, "spec", x)


def broadcast_specs(specs: PyTree, tree: PyTree) -> list[PartitionSpec | None]:
    """Return the PartitionSpec of each leaf. `specs` may be a prefix of the tree, or have more leaves."""
    # Specs are matched by name and not by path, because an attribute of an nnx module is a dict key in its state. A
    # Variable's spec is also stored under the Variable's own name, because an optimizer gets plain arrays.
    specs_by_name = {}
    for path, node in jax.tree.leaves_with_path(specs, is_leaf=lambda x: is_spec(x) or is_variable(x)):
        for below, spec in jax.tree.leaves_with_path(node, is_leaf=is_spec):
            specs_by_name[_path_name(path + below)] = specs_by_name[_path_name(path + below[1:])] = as_spec(spec)
    return [_find_nearest_spec(specs_by_name, _path_name(path)) for path, _ in jax.tree.leaves_with_path(tree)]


def _find_nearest_spec(specs_by_name: dict[str, PartitionSpec | None], name: str) -> PartitionSpec | None:
    """Return the PartitionSpec of a named leaf, or else that of its nearest ancestor."""
    keys = name.split("/")
    ancestors = [prefix for k in range(len(keys), -1, -1) if (prefix := "/".join(keys[:k])) in specs_by_name]
    if not ancestors:
        raise ValueError(f"`specs` must have a PartitionSpec or None for every leaf, got none for {name!r}.")
    return specs_by_name[ancestors[0]]


def is_metric(node: Any) -> bool:
    """Return whether a node is the state of a metric of flax.nnx."""
    return _is_instance_by_name(node, "MetricState", "flax.")


def is_variable(node: Any) -> bool:
    """Return whether a node is a Variable of flax.nnx."""
    return _is_instance_by_name(node, "Variable", "flax.")


def is_parameter(node: Any) -> bool:
    """Return whether a node is a Param of flax.nnx."""
    return _is_instance_by_name(node, "Param", "flax.")


def is_equinox_node(node: Any) -> bool:
    """Return whether a node is a module or a State of Equinox, which a step replaces and never changes in place."""
    return _is_instance_by_name(node, "Module", "equinox.") or _is_instance_by_name(node, "State", "equinox.")


def _is_instance_by_name(node: Any, name: str, package: str) -> bool:
    """Test `isinstance` by the names of a class and its package, which the library does not import."""
    return any(kind.__name__ == name and kind.__module__.startswith(package) for kind in type(node).__mro__)


def _path_name(path: tuple[Any, ...]) -> str:
    """Join the keys of a tree path into a name such as "layers/0/kernel"."""
    return jax.tree_util.keystr(path, simple=True, separator="/")


def travels(leaf: Any) -> bool:
    """Return whether a leaf can be exchanged and averaged: it is floating-point or complex.

    Counters, flags and random keys are not sent.
    """
    dtype = leaf.dtype if hasattr(leaf, "dtype") else jnp.result_type(leaf)
    return jax.dtypes.issubdtype(dtype, np.inexact)


def widened(dtype: Any) -> Any:
    """Return the dtype in which values are averaged: float32 for the narrower ones, whose averages would stall."""
    return dtype if jnp.finfo(dtype).bits >= 32 else np.dtype(np.float32)


def is_key(leaf: Any, leading: int = 0) -> bool:
    """Return whether a leaf holds random keys: typed ones, or after `leading` dimensions a raw `PRNGKey`.

    >>> is_key(jax.random.key(0)), is_key(jax.random.PRNGKey(0)), is_key(jnp.zeros(2))
    (True, True, False)
    """
    dtype = jnp.result_type(leaf)
    if jax.dtypes.issubdtype(dtype, jax.dtypes.prng_key):
        return True
    # A raw key can be recognized only by its shape: uint32[2] for threefry, uint32[4] for rbg.
    return dtype == np.uint32 and np.shape(leaf)[leading:] == jax.eval_shape(jax.random.PRNGKey, 0).shape


def fold_in(keys: jax.Array, worker: Any, purpose: int = 0x776F726B) -> jax.Array:
    """Fold a worker's index into random keys, so that each worker draws different numbers.

    The first worker keeps its keys, so a run with one worker draws the same numbers as plain JAX.
    """
    is_raw = not jax.dtypes.issubdtype(keys.dtype, jax.dtypes.prng_key)
    typed = jax.random.wrap_key_data(keys) if is_raw else keys

    def fold_in_worker(key: jax.Array) -> jax.Array:
        # Without `purpose`, worker i would get the key that worker 0 gets at step i of a loop that folds in the step.
        return jax.random.fold_in(jax.random.fold_in(key, purpose), worker)

    folded = jax.vmap(fold_in_worker)(typed.reshape(-1)).reshape(typed.shape)
    return jnp.where(worker == 0, keys, jax.random.key_data(folded) if is_raw else folded)
