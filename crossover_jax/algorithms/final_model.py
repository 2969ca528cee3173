"""Averages the workers into the final model, leaving out DiLoCo's outliers.

Arrays here have a leading axis of workers. Fast weights are a worker's own parameters, and slow weights φ are those
that all workers share. An outlier is a worker whose pseudo-gradient, slow minus fast, is not finite or far too large.
"""

from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P
from jaxtyping import Array, Float

from crossover_jax._base.averaging import average_workers
from crossover_jax._base.checks import warn_caller
from crossover_jax._base.leafwise import map_and_stack, map_large_tree
from crossover_jax._base.leaves import (
    PyTree,
    flatten,
    is_variable,
    require_worker_axis,
    to_auto_axes,
    travels,
    unwrap_static_leaves,
    widened,
)
from crossover_jax.algorithms.diloco import UnfilteredFeedbackState, is_diloco_state
from crossover_jax.algorithms.optimizers import difference
from crossover_jax.algorithms.outer_optimizers import find_outer_momentum, is_refusals_state
from crossover_jax.algorithms.outer_steps import OuterState
from crossover_jax.backends.placement import reshard_like_sources, without_set_mesh
from crossover_jax.exchange import changes


class OutlierReport(NamedTuple):
    """The workers whose pseudo-gradients are outliers, or are accepted although they are unusually large."""

    outliers: tuple[int, ...] = ()  # workers that would be scaled down or rejected
    suspects: tuple[int, ...] = ()  # workers that would be accepted, although their norms are far above their peers'
    num_refused: int = 0  # rejections by earlier outer steps, if `count_refusals` counted them

    def warning(self, setting: str) -> str:
        """Return a warning about outliers, or "" without any. `setting` is how the user turns rejection off."""
        sentences = []
        if self.outliers:
            sentences.append(
                f"the final model leaves out the last changes of worker {', '.join(map(str, self.outliers))}, because "
                "they are not finite or far larger than the other workers'"
            )
        if self.num_refused:
            sentences.append(f"the final model leaves out {self.num_refused} earlier changes, refused as outliers")
        if sentences:
            return f"{'; '.join(sentences)}. If their data explain it, train with {setting}."
        if self.suspects:
            return (
                f"the final model includes the changes of worker {', '.join(map(str, self.suspects))}, which are far "
                "larger than the other workers'. Unless it has something new to learn, check its data."
            )
        return ""


def final_model(params: PyTree, state: PyTree) -> PyTree:
    """Average the workers' parameters into the model to evaluate and keep, leaving out outliers of `diloco`.

    Unless it has just taken a blocking outer step, a worker of `diloco` has updates that no outlier test has seen. If
    it fails the test of `refuse_outliers`, the slow weights φ replace its parameters in the mean, and a warning names
    it. Its leaves outside of φ, such as BatchNorm statistics, are left out. The warning also reports the earlier
    rejections that `outer_optimizers.count_refusals` has counted.
    All processes must call this, outside of `jit`.

    Args:
      params: with a leading axis of workers; also a module of flax.nnx or Equinox.
      state: any tree that holds the algorithm's state, such as that of `as_optax` or an `nnx.Optimizer`.

    Returns:
      One model, without the axis of workers. With any other algorithm or without outliers, the plain mean.

    Raises `ValueError` if `params` lacks a leaf of φ.

    >>> import crossover_jax as cj, optax
    >>> state = cj.copies(cj.diloco(optax.sgd(0.1), stream=True).init(jnp.zeros(())), 4)
    >>> cj.final_model(jnp.array([1.0, 2.0, 3.0, 6.0]), state).item()
    3.0
    """
    params = to_auto_axes(require_worker_axis(params))
    for node in filter(is_diloco_state, jax.tree.leaves(state, is_leaf=is_diloco_state)):
        with without_set_mesh():
            verdict = find_outliers(*to_auto_axes((params, node._replace(inner=None))))
        if len(verdict.outliers) == len(jax.tree.leaves(params)[0]):  # no worker is finite, which φ would hide
            continue
        if warning := verdict.warning("`refuse_outliers=False`"):
            warn_caller(warning)
        if outliers := verdict.outliers:
            with without_set_mesh():
                reset = jax.jit(reset_workers, static_argnums=2)(*to_auto_axes((params, node.slow)), outliers)
            params = reshard_like_sources(reset, params)
    return unwrap_static_leaves(map_large_tree(average_workers, params, is_variable))


def find_outliers(params: PyTree, state: OuterState) -> OutlierReport:
    """Find the workers whose pseudo-gradients `diloco` would scale down or reject.

    Only norms are sent, and all processes get the result.
    """
    feedback, optimizer_state = state.outer
    fast, shared = _leaves_by_name(params), _leaves_by_name(state.slow)
    for name, leaf in shared.items():
        if name not in fast or fast[name].shape != leaf.shape:
            raise ValueError(
                f"`params` must have the leaves that `diloco` has trained, got no {name!r} of shape {leaf.shape}: pass "
                "the parameters of all workers, without a tree around them."
            )
    if not shared or isinstance(feedback, UnfilteredFeedbackState):
        return OutlierReport()
    sharding = getattr(next(iter(shared.values())), "sharding", None)
    replicated = NamedSharding(sharding.mesh, P()) if isinstance(sharding, NamedSharding) else None
    momentum = jax.tree.leaves(find_outer_momentum(optimizer_state, state.slow))
    slow = jax.tree.leaves(state.slow)
    squares = map_and_stack(_squared_norms, [fast[x] for x in shared], slow, momentum or slow)
    counters = list(filter(is_refusals_state, jax.tree.leaves(optimizer_state, is_leaf=is_refusals_state)))
    judge = jax.jit(_judge, static_argnums=2, out_shardings=replicated)
    is_accepted, is_usual, num_refused = jax.device_get(judge(squares, counters, bool(momentum)))
    outliers, suspects = (tuple(np.flatnonzero(flags).tolist()) for flags in (~is_accepted, is_accepted & ~is_usual))
    return OutlierReport(outliers, suspects, int(num_refused))


def reset_workers(tree: PyTree, slow: PyTree, workers: Sequence[int]) -> PyTree:
    """Reset the given workers' parameters to the slow weights.

    Leaves without slow weights, such as BatchNorm statistics, are set to the mean of the other workers.
    """
    slow_by_name = _leaves_by_name(slow)

    def reset(name: str, leaf: Array) -> Array:
        is_reset = np.isin(np.arange(len(leaf)), workers).reshape(-1, *[1] * (leaf.ndim - 1))
        if name in slow_by_name:
            return jnp.where(is_reset, slow_by_name[name], leaf)
        if not travels(leaf) or is_reset.all():
            return leaf
        mean_of_others = leaf.astype(widened(leaf.dtype)).mean(0, keepdims=True, where=~is_reset)
        return jnp.where(is_reset, mean_of_others.astype(leaf.dtype), leaf)

    names, leaves, treedef = flatten(tree)
    return treedef.unflatten(map(reset, names, leaves))


def _leaves_by_name(tree: PyTree) -> dict[str, Array]:
    names, leaves, _ = flatten(tree)
    return dict(zip(names, leaves, strict=True))


def _judge(squares: Array, counters: list[PyTree], has_momentum: bool) -> tuple[Array, Array, Array | int]:
    """Apply the outlier rule to the norm of each worker's pseudo-gradient, given `_squared_norms` of all leaves.

    Returns which workers are accepted, which would be by their peers' norms alone, and the number of earlier refusals.
    """
    change_norms, *shared_norms = jnp.sqrt(squares.sum(0))
    weight_norm, momentum_norm = map(jnp.median, shared_norms)  # these may differ between groups of workers
    momentum_norm = jnp.where(has_momentum & (momentum_norm > 0), momentum_norm, jnp.inf)
    return (
        changes.accept_by_norm(change_norms, weight_norm, momentum_norm),
        changes.accept_by_norm(change_norms, weight_norm),
        next((counter.total_refused.max() for counter in counters), 0),
    )


@jax.jit
def _squared_norms(fast: Array, slow: Array, momentum: Array) -> Float[Array, "3 workers"]:
    """Return each worker's squared norms of one leaf's pseudo-gradient, slow weights and momentum."""
    arrays = difference(slow, fast), changes.zero_nonfinite(slow), momentum
    return jnp.stack([jnp.square(jnp.abs(x).astype(jnp.float32)).sum(tuple(range(1, x.ndim))) for x in arrays])
