"""IsoLoCo's outer step, which gives each matrix of the workers' mean change equal singular values."""

import math
from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
import optax

from crossover_jax._base.leaves import PyTree, widened

MatrixAxes = tuple[int | Sequence[int], int | Sequence[int]]  # input axes and output axes; others are batch axes


def equalize_singular_values(matrix_axes: Callable[[PyTree], PyTree] | None = None) -> optax.GradientTransformation:
    """Replace each matrix U S Vᵀ of the updates by mean(S) U Vᵀ. It keeps no state.

    Singular values that are zero up to rounding stay zero and do not count in the mean, so weights that no worker has
    changed do not move.

    Chained before the outer optimizer of `diloco`, this is IsoLoCo. It suits an inner AdamW; Muon's steps are already
    of that form. The decomposition is exact and not sharded, so it suits matrices of up to 1,024 rows and columns.
    Above that, GPUs decompose one matrix at a time with a much slower routine.

    Args:
      matrix_axes: gives for each leaf of the updates its axes of inputs and of outputs, as optax's
        `MuonDimensionNumbers` do, or None to leave it unchanged. By default all leaves with two axes are matrices.

    Reference: IsoLoCo, arXiv:2607.03011.

    >>> tx, change = equalize_singular_values(), {"w": jnp.diag(jnp.array([3.0, -1.0])), "b": jnp.ones(1)}
    >>> updates, _ = tx.update(change, tx.init(change))
    >>> jnp.diag(updates["w"]).tolist(), updates["b"].tolist()
    ([2.0, -2.0], [1.0])
    >>> outer_optimizer = optax.chain(tx, optax.sgd(1.0, momentum=0.5, nesterov=True))
    """

    def equalize(updates: PyTree, params: PyTree) -> PyTree:
        del params
        if matrix_axes is None:
            return jax.tree.map(lambda leaf: _equalize_leaf(leaf, (0, 1) if leaf.ndim == 2 else None), updates)
        return jax.tree.map(_equalize_leaf, updates, matrix_axes(updates))

    return optax.stateless(equalize)


def _equalize_leaf(leaf: jax.Array, axes: MatrixAxes | None) -> jax.Array:
    """Replace the singular values of each matrix in a leaf by their mean."""
    if axes is None or not leaf.size:
        return leaf
    inputs, outputs = ((side,) if isinstance(side, int) else tuple(side) for side in axes)
    last_axes = range(-len(inputs) - len(outputs), 0)
    moved = jnp.moveaxis(leaf, inputs + outputs, last_axes)
    matrices = moved.reshape(-1, *(math.prod(leaf.shape[axis] for axis in side) for side in (inputs, outputs)))
    left, singular_values, right = jnp.linalg.svd(matrices.astype(widened(leaf.dtype)), full_matrices=False)
    mean = singular_values.mean(-1)
    is_kept = singular_values > max(matrices.shape[1:]) * float(jnp.finfo(mean.dtype).eps) * singular_values[:, :1]
    mean = mean / jnp.maximum(is_kept.mean(-1, dtype=mean.dtype), 1 / is_kept.shape[1])
    # Rounding makes all-zero rows and columns slightly nonzero, and the next outer step would amplify that.
    left = jnp.where(is_kept[:, None] & jnp.any(matrices != 0, axis=2, keepdims=True), left, 0)
    right = jnp.where(jnp.any(matrices != 0, axis=1, keepdims=True), right, 0)
    equalized = mean[:, None, None].astype(left.dtype) * (left @ right)
    return jnp.moveaxis(equalized.reshape(moved.shape), last_axes, inputs + outputs).astype(leaf.dtype)
