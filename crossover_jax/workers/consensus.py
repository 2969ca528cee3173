"""Measures how far apart the workers' values are."""

from typing import Any

import jax
import jax.numpy as jnp

from crossover_jax._base.checksum import checksums
from crossover_jax._base.leafwise import map_and_stack
from crossover_jax._base.leaves import PyTree, flatten, is_key, require_worker_axis, to_auto_axes, travels, widened
from crossover_jax.backends.placement import without_set_mesh


def consensus_distance(tree: PyTree) -> jax.Array:
    """Compute the root mean square distance of the workers to their average: Ξ = sqrt((1/n) Σ_i |x_i − x̄|²).

    Reference: Kong et al., Consensus Control for Decentralized Deep Learning, arXiv:2102.04828.

    Args:
      tree: the parameters, with a leading axis of workers. All floating-point leaves count, so pass no optimizer state.

    Returns:
      A scalar, which is 0 if all workers are equal.

    >>> consensus_distance({"w": jnp.array([[0.0, 0.0], [6.0, 8.0]])}).item()
    5.0
    """
    leaves = [x for x in jax.tree.leaves(require_worker_axis(tree)) if travels(x)]
    if not leaves:
        return jnp.zeros(())
    return jnp.sqrt(map_and_stack(_mean_squared_distance, leaves).sum())


@jax.jit
def _mean_squared_distance(x: jax.Array) -> jax.Array:
    """Compute the workers' mean squared distance to their average, for one leaf."""
    x = x.astype(widened(x.dtype))
    mean = x.mean(0, keepdims=True)
    return jnp.square(jnp.abs(jnp.where(x == mean, 0, x - mean))).sum() / x.shape[0]  # equal infinities are 0 apart


def _first_that_differs(x: Any) -> Any:
    """Return the first worker that differs from worker 0, or 0 if none does. For arrays of JAX and of numpy."""
    same = (x == x[:1]) | ((x != x) & (x[:1] != x[:1]))  # NaN equals NaN
    return (~same).any(axis=tuple(range(1, x.ndim))).argmax()


def _first_with_other_checksum(leaves: list[jax.Array]) -> jax.Array:
    """Return, for each leaf, the first worker whose checksum differs from worker 0's, or 0 if none does.

    Only four bytes per leaf and worker cross the network, where a direct comparison would send the whole leaf.
    """
    return jax.jit(jax.vmap(_first_that_differs))(map_and_stack(checksums, leaves))


def check_copies(tree: PyTree) -> None:
    """Raise `ValueError` naming leaf and worker if the workers' copies are not equal.

    Every leaf has a leading axis of workers. Random keys do not count: `copies` gives each worker its own.
    Accelerators and several processes compare checksums, so that no model crosses their links.

    >>> check_copies({"w": jnp.ones((4, 2))})
    """
    if difference := first_difference(tree):
        raise ValueError(
            f"the workers' copies must start equal, but leaf {difference[0]!r} of worker {difference[1]} differs "
            "from worker 0's: initialise every worker from one seed, or with `copies`."
        )


def first_difference(tree: PyTree) -> tuple[str, int] | None:
    """Return the name of the first leaf in which a worker differs from worker 0, and that worker, or None.

    Random keys do not count.
    """
    names, leaves, _ = flatten(require_worker_axis(tree))
    compared = [(name, leaf) for name, leaf in zip(names, leaves, strict=True) if not is_key(leaf, leading=1)]
    workers = workers_that_differ([leaf for _, leaf in compared])
    return next(((name, first) for (name, _), first in zip(compared, workers, strict=True) if first), None)


def are_values_on_host() -> bool:
    """Return whether all arrays are in this process's CPU memory, where reading them is cheap."""
    return jax.process_count() == 1 and jax.default_backend() == "cpu"


def workers_that_differ(leaves: list[Any]) -> list[int]:
    """Return, for each leaf, the first worker that differs from worker 0, or 0 if none does."""
    if not leaves or are_values_on_host():
        # numpy compiles nothing. JAX cannot fetch an empty array that a step has returned on a mesh.
        return [int(_first_that_differs(jax.device_get(leaf))) if leaf.size else 0 for leaf in leaves]
    with without_set_mesh():
        return jax.device_get(_first_with_other_checksum(to_auto_axes(leaves))).tolist()
