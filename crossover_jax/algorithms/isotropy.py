"""IsoLoCo's outer step, which gives each matrix of the workers' mean change equal singular values."""

import math
from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
import optax

from crossover_jax._base.leaves import PyTree, widened

MatrixAxes = tuple[int | Sequence[int], int | Sequence[int]]  # of inputs and of outputs; further axes stack matrices


def equalize_singular_values(matrix_axes: Callable[[PyTree], PyTree] | None = None) -> optax.GradientTransformation:
    """Replace each matrix U S Vᵀ of the updates by mean(S) U Vᵀ. It keeps no state.

    Chained before the outer optimizer of `diloco`, this is IsoLoCo. It suits an inner AdamW; Muon's steps are already
    of that form. The decomposition is exact, and not sharded.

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

    def equalized(updates: PyTree, params: PyTree) -> PyTree:
        del params
        if matrix_axes is None:
            return jax.tree.map(lambda leaf: _equalized(leaf, (0, 1) if leaf.ndim == 2 else None), updates)
        return jax.tree.map(_equalized, updates, matrix_axes(updates))

    return optax.stateless(equalized)


def _equalized(leaf: jax.Array, axes: MatrixAxes | None) -> jax.Array:
    if axes is None or not leaf.size:
        return leaf
    inputs, outputs = ((side,) if isinstance(side, int) else tuple(side) for side in axes)
    last_axes = range(-len(inputs) - len(outputs), 0)
    moved = jnp.moveaxis(leaf, inputs + outputs, last_axes)
    matrices = moved.reshape(-1, *(math.prod(leaf.shape[axis] for axis in side) for side in (inputs, outputs)))
    left, singular_values, right = jnp.linalg.svd(matrices.astype(widened(leaf.dtype)), full_matrices=False)
    equal = singular_values.mean(-1)[:, None, None].astype(left.dtype) * (left @ right)
    return jnp.moveaxis(equal.reshape(moved.shape), last_axes, inputs + outputs).astype(leaf.dtype)
