"""Orthogonalizes Muon's matrices by Newton-Schulz iteration, dividing them among a worker's devices.

The iteration multiplies a matrix by itself, so the compiler would gather a sharded matrix for each of 15 matmuls.
Instead, matrices of one shape are stacked, and an all-to-all gives each device some whole matrices. A second all-to-all
restores the original sharding.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax
from jax.sharding import PartitionSpec as P

from crossover_jax._base.leaves import widened
from crossover_jax.algorithms.roles import Role

BYTES_AT_A_TIME = 1 << 28  # the size of one device's batch of matrices; the iteration needs about four times that
COEFFICIENTS, NUM_ITERATIONS = (3.4445, -4.7750, 2.0315), 5  # optax's, from Jordan et al.


def orthogonalize(leaves: Sequence[jax.Array], roles: Sequence[Role], *, bfloat16: bool = False) -> list[jax.Array]:
    """Replace each matrix U S Vᵀ in the leaves by about U Vᵀ, with Newton-Schulz iterations in float32 or wider.

    With `bfloat16`, real matrices travel between devices and are multiplied in that dtype.
    """
    mesh = jax.sharding.get_abstract_mesh()
    if mesh.explicit_axes:  # explicit sharding cannot be propagated through these reshapes, so use auto axes
        specs = [jax.typeof(leaf).sharding.spec for leaf in leaves]
        function = partial(orthogonalize, roles=roles, bfloat16=bfloat16)
        on_automatic_axes: Any = jax.sharding.auto_axes(function, axes=mesh.explicit_axes, out_sharding=specs)
        return on_automatic_axes(leaves)
    results = {}
    for indices in _group_leaves(leaves, roles):
        orthogonalized = _orthogonalize_group([leaves[i] for i in indices], roles[indices[0]], bfloat16)
        results.update(zip(indices, orthogonalized, strict=True))
    return [results[i] for i in range(len(leaves))]


def temporary_bytes(leaves: Sequence[Any], roles: Sequence[Role], num_devices: int, num_shards: int) -> float:
    """Estimate a device's memory for orthogonalizing the largest stack: its shard before and after, and scratch."""
    sizes = [0.0]
    for indices in _group_leaves(leaves, roles):
        leaf, role = leaves[indices[0]], roles[indices[0]]
        matrix_size = max(1, math.prod(leaf.shape[axis] for axis in (*role.inputs, *role.outputs)))
        matrix_bytes = matrix_size * widened(leaf.dtype).itemsize
        num_batches, per_device = _plan_batches(
            max(1, len(indices) * leaf.size // matrix_size), matrix_bytes, num_devices
        )
        sizes.append(per_device * matrix_bytes * (2 * num_batches * num_devices / num_shards + 4))
    return max(sizes)


def _group_leaves(leaves: Sequence[Any], roles: Sequence[Role]) -> list[list[int]]:
    """Group the indices of leaves that have the same shape, dtype and role."""
    groups: dict[tuple, list[int]] = {}
    for i, (leaf, role) in enumerate(zip(leaves, roles, strict=True)):
        groups.setdefault((leaf.shape, leaf.dtype, role), []).append(i)
    return list(groups.values())


def _plan_batches(num_matrices: int, matrix_bytes: int, num_devices: int) -> tuple[int, int]:
    """Split a stack into batches of bounded memory, and return `(number of batches, matrices per device)`.

    >>> _plan_batches(30, 1 << 20, num_devices=8), _plan_batches(30, 1 << 28, num_devices=8)
    ((1, 4), (4, 1))
    """
    per_device = math.ceil(num_matrices / num_devices)
    num_batches = math.ceil(per_device / max(1, BYTES_AT_A_TIME // matrix_bytes))
    return num_batches, math.ceil(per_device / num_batches)


@partial(jax.jit, static_argnames=("role", "bfloat16"))
def _orthogonalize_group(leaves: list[jax.Array], role: Role, bfloat16: bool) -> list[jax.Array]:
    """Stack leaves of one shape, orthogonalize them in batches of bounded memory, and unstack them."""
    shape, dtype = leaves[0].shape, leaves[0].dtype
    if not leaves[0].size:
        return leaves
    matrix_axes = (*role.inputs, *role.outputs)
    order = (*(axis for axis in range(len(shape)) if axis not in matrix_axes), *matrix_axes)
    matrix_shape = tuple(shape[axis] for axis in matrix_axes)
    stack = jnp.concatenate([leaf.transpose(order).reshape(-1, *matrix_shape) for leaf in leaves])
    iterate = _newton_schulz
    if bfloat16 and jnp.issubdtype(dtype, jnp.floating):
        stack, iterate = stack.astype(jnp.bfloat16), _newton_schulz_in_bfloat16

    mesh = jax.sharding.get_abstract_mesh()
    num_devices = math.prod(mesh.shape[axis] for axis in mesh.auto_axes)
    matrix_bytes = math.prod(matrix_shape) * widened(dtype).itemsize
    num_batches, per_device = _plan_batches(len(stack), matrix_bytes, num_devices)
    padding = num_batches * per_device * num_devices - len(stack)
    batches = jnp.pad(stack, [(0, padding)] + [(0, 0)] * len(matrix_shape)).reshape(num_batches, -1, *matrix_shape)
    run_batch = partial(
        _orthogonalize_stack, num_inputs=math.prod(shape[axis] for axis in role.inputs), iterate=iterate
    )
    batches = run_batch(batches[0]) if num_batches == 1 else lax.map(run_batch, batches)

    parts = jnp.split(batches.reshape(-1, *matrix_shape)[: len(stack)].astype(dtype), len(leaves))
    return [part.reshape([shape[axis] for axis in order]).transpose(np.argsort(order).tolist()) for part in parts]


def _orthogonalize_stack(stack: jax.Array, num_inputs: int, iterate: Callable[[jax.Array], jax.Array]) -> jax.Array:
    """Reshard a stack so that each device has whole matrices, orthogonalize them, and reshard it back."""
    mesh = jax.sharding.get_abstract_mesh()
    has_several_devices = any(mesh.shape[axis] > 1 for axis in mesh.auto_axes)

    def constrain_sharding(x: jax.Array, spec: P) -> jax.Array:
        return lax.with_sharding_constraint(x, spec) if has_several_devices else x

    weight_spec = P(None, *[P.UNCONSTRAINED] * (stack.ndim - 1))
    whole = constrain_sharding(constrain_sharding(stack, weight_spec), P(mesh.auto_axes))
    matrices = whole.reshape(len(stack), num_inputs, -1).astype(widened(stack.dtype))
    whole = jax.vmap(iterate)(matrices).astype(stack.dtype).reshape(stack.shape)
    return constrain_sharding(constrain_sharding(whole, P(mesh.auto_axes)), weight_spec)


def _newton_schulz(matrix: jax.Array) -> jax.Array:
    """Orthogonalize a matrix by optax's Muon without momentum, since optax does not export the iteration alone."""
    iteration = optax.contrib.scale_by_muon(
        beta=0.0, nesterov=False, weight_dimension_numbers=optax.contrib.MuonDimensionNumbers()
    )
    result, _ = iteration.update(matrix, iteration.init(matrix))
    return jnp.asarray(result)


def _newton_schulz_in_bfloat16(matrix: jax.Array) -> jax.Array:
    """Orthogonalize a matrix with bfloat16 matmuls.

    X <- a X + (b A + c A²) X with A = X Xᵀ. optax would round a, b and c too, and err by 6 % instead of 2 %.
    """
    if matrix.shape[0] > matrix.shape[1]:
        return _newton_schulz_in_bfloat16(matrix.T).T

    def matmul(left: jax.Array, right: jax.Array) -> jax.Array:
        return jnp.matmul(left.astype(jnp.bfloat16), right.astype(jnp.bfloat16)).astype(matrix.dtype)

    a, b, c = COEFFICIENTS
    x = matrix / (jnp.linalg.norm(matrix) + 1e-8)
    for _ in range(NUM_ITERATIONS):
        gram = matmul(x, x.T)
        x = (a * x + matmul(b * gram + c * matmul(gram, gram), x)).astype(jnp.bfloat16).astype(matrix.dtype)
    return x
