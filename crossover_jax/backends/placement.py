"""Keeps the sharding of all workers' arrays while code outside a step computes on them."""

import contextlib
import functools
import math
import zlib
from collections.abc import Callable, Iterable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import multihost_utils
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax._base.leaves import PyTree, put
from crossover_jax._jaxpr.tracing import is_tracing


def without_set_mesh() -> contextlib.AbstractContextManager[Any]:
    """Return a context that suspends the caller's `jax.set_mesh`.

    While a mesh is set, JAX refuses arrays that were moved to a mesh of automatic axes.
    """
    if jax.sharding.get_abstract_mesh().empty or is_tracing():
        return contextlib.nullcontext()
    return jax.set_mesh(None)


def reshard_like_sources(tree: PyTree, sources: PyTree) -> PyTree:
    """Reshard `tree` like `sources` if the caller's mesh has Explicit axes; otherwise return it unchanged.

    If the mesh does not divide the number of workers, that axis is replicated.
    """
    if not jax.sharding.get_abstract_mesh().explicit_axes:
        return tree

    def place(x: jax.Array, source: Any) -> jax.Array:
        axes, *inner = jax.typeof(source).sharding.spec
        sizes = [jax.sharding.get_abstract_mesh().shape[name] for name in jax.tree.leaves(axes)]
        spec = P(None if len(x) % math.prod(sizes) else axes, *inner)
        return jax.sharding.reshard(x, spec) if is_tracing() else put(x, NamedSharding(jax.sharding.get_mesh(), spec))

    return jax.tree.map(place, tree, sources)


def put_equal(x: Any, sharding: Any, name: str) -> jax.Array:
    """Place a value that every process holds, so that each device gets only its part.

    Raises `ValueError` if the processes' checksums differ. `jax.device_put` would send the whole value to compare it.
    """
    is_global = isinstance(x, jax.Array) and not is_tracing() and not x.is_fully_addressable
    if is_tracing() or is_global or sharding is None or sharding.is_fully_addressable:
        return put(x, sharding)
    if isinstance(x, jax.Array) and jax.dtypes.issubdtype(x.dtype, jax.dtypes.prng_key):
        return jax.random.wrap_key_data(put_equal(jax.random.key_data(x), sharding, name), impl=jax.random.key_impl(x))
    with without_set_mesh(), jax.transfer_guard("allow"):  # these transfers are intended
        x = np.asarray(x)
        if other := first_process_that_differs([x], sharding.device_set):
            raise ValueError(
                f"leaf {name!r} must be equal on all processes, but process {other} has other values than process 0: "
                "make it from the same seed or file in all of them."
            )
        return jax.make_array_from_callback(x.shape, sharding, x.__getitem__)


def first_process_that_differs(arrays: Iterable[Any], devices: Iterable[jax.Device]) -> int:
    """Return the first process whose arrays have another checksum than those of process 0, or else 0.

    All processes must call this. So nothing is compared unless each of them has one of the `devices`.
    """
    if len({device.process_index for device in devices}) < jax.process_count():
        return 0
    with without_set_mesh(), jax.transfer_guard("allow"):
        checksum = 0
        for x in arrays:
            checksum = zlib.crc32(np.ravel(np.asarray(x)).view(np.uint8).data, checksum)
        found = multihost_utils.process_allgather(np.uint32(checksum))
    return int((found != found[0]).argmax())


def broadcast_like(value: Any, like: Any, name: str = "") -> jax.Array:
    """Broadcast `value` to the shape, dtype and sharding of `like`, whose values are not read. `name` is for errors."""
    if is_tracing():
        sharding = jax.typeof(like).sharding
        broadcast = jnp.broadcast_to(jnp.asarray(value).astype(like.dtype), like.shape)
        return jax.sharding.reshard(broadcast, sharding) if sharding.mesh.explicit_axes else broadcast
    sharding = like.sharding if isinstance(like, jax.Array) and like.committed else None
    with without_set_mesh(), jax.transfer_guard_host_to_device("allow"):
        if isinstance(sharding, NamedSharding):  # so that no device gets more than its part
            sharding = NamedSharding(sharding.mesh, P(*sharding.spec[like.ndim - np.ndim(value) :]))
        broadcast = jit_with_sharding_like(like, _broadcast, static=(1, 2))
        return broadcast(put_equal(value, sharding, name), like.shape, like.dtype).block_until_ready()


def _broadcast(value: jax.Array, shape: tuple[int, ...], dtype: Any) -> jax.Array:
    return jnp.broadcast_to(value.astype(dtype), shape)


def jit_with_sharding_like(
    leaf: Any, function: Callable[..., jax.Array], static: tuple[int, ...] = ()
) -> Callable[..., Any]:
    """Jit `function` so that its result has the sharding of `leaf`.

    A state whose sharding has changed would compile the step again.
    """
    is_placed = isinstance(leaf, jax.Array) and not is_tracing() and leaf.committed
    return _cached_jit(function, static, leaf.sharding if is_placed else None)


@functools.lru_cache(maxsize=256)
def _cached_jit(function: Callable[..., jax.Array], static: tuple[int, ...], sharding: Any) -> Callable[..., Any]:
    """Jit `function` with this output sharding, and cache the result."""
    return jax.jit(function, static_argnums=static, out_shardings=sharding)
