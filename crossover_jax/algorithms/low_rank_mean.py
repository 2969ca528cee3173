"""Averages each weight matrix exactly along the few directions in which the workers' gradients are largest.

Disagreement raises the loss most where the curvature is high, and gradients point there. For a matrix X with the
gradient G, and means ⟨·⟩ over the workers,

    U = orth ⟨G Gᵀ Ω⟩,   V = orth ⟨Gᵀ G Ω⟩,   D = ⟨X⟩ − X,   X <- X + U Uᵀ D + (I − U Uᵀ) D V Vᵀ.

Ω is a random matrix of `rank` columns, drawn anew at each step. D is needed only as Uᵀ D and D V, so one small
all-reduce finds the bases, and a second one these projections. Factors are stored as `[matrices, rank, length]`.
"""

from collections import defaultdict
from collections.abc import Collection, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax import lax
from jax.sharding import PartitionSpec as P
from jaxtyping import Array

from crossover_jax._base.axes import axis_or_default, check_axis, mesh_platform
from crossover_jax._base.checks import at_least
from crossover_jax._base.checksum import checksum_of_words
from crossover_jax._base.leaves import PyTree, widened
from crossover_jax.algorithms.algorithm import Algorithm, identity_model
from crossover_jax.backends.gpus import add_barrier, after_exchange, own_zero
from crossover_jax.backends.stacks import Stacks
from crossover_jax.costs.exact_means import (
    SCOPE,
    ZERO_CHECK_BITS,
    Shape,
    default_rank,
    find_matrix_axes,
    is_averaged_whole,
)
from crossover_jax.exchange.intervals import Step
from crossover_jax.exchange.means import distances_to_mean, sum_together
from crossover_jax.exchange.packing import Leaves, sent_leaf_indices
from crossover_jax.exchange.shards import map_shards, with_auto_axes

Values = tuple[list[Array], list[Array]]  # stacks of small leaves, and of matrices
Factors = tuple[Array, Array]  # one along the rows of a leaf's matrices, and one along their columns
MAX_FUSED_PRODUCTS = 8  # a GPU adds so many outer products while it writes the weights; a matmul takes two more passes
RIDGE = 1e-3  # directions weaker than this, relative to the strongest, are mostly rounding errors, and fade out
_einsum = partial(jnp.einsum, precision=lax.Precision.HIGHEST)  # workers differ only in the low bits of their weights


def with_low_rank_mean(
    algorithm: Algorithm, rank: int | None = None, *, axis: str | None = None, leaves: Leaves = None
) -> Algorithm:
    """Follow each step of an algorithm by an exact mean of all workers along a few directions of each matrix.

    It keeps the workers' mean and the algorithm's state. Its two all-reduces block, and together send about
    12 · rank · (rows + columns) bytes per matrix. Vectors and other small leaves are averaged whole, and complex leaves
    not at all. A leaf that is equal on all workers stays as it is, bit for bit. Weights that are zero on all
    workers stay zero, and a matrix is left out while its zeros differ between them. Other elements that the optimizer
    holds fixed stay so only in the workers' mean.

    Args:
      algorithm: an optimizer with its exchange, as `crossover_sgd(optax.adam(1e-3), 32)`.
      rank: the number of directions for the rows of each matrix, and for its columns. 0 adds nothing. None takes
        `plan.default_rank` for the shapes and the number of workers.
      axis: the named axis of the workers; by default that of `per_worker`, or else "worker".
      leaves: chooses what is averaged by name, as in `crossover`. Pass the same function to both.

    Returns:
      An `Algorithm` with the same `init`. Raises `ValueError` for push-sum, whose parameters are not the model.

    >>> import crossover_jax as cj
    >>> alone = cj.mix_after(optax.sgd(1.0), cj.chain())
    >>> algorithm, x = cj.with_low_rank_mean(alone, rank=1), jnp.full((8, 8), 0.5)
    >>> update = cj.per_worker(lambda grads: algorithm.update(grads, algorithm.init(x), x, 0)[0], 4)
    >>> grads = jnp.arange(4.0).reshape(4, 1, 1) * jnp.ones((4, 8, 8))  # all along one direction
    >>> bool(jnp.allclose(update(grads), -1.0, atol=1e-3))
    True
    """
    if rank is not None:
        at_least(0, rank=rank)
    if not isinstance(algorithm, Algorithm) or algorithm.model is not identity_model:
        got = "push-sum" if isinstance(algorithm, Algorithm) else type(algorithm).__name__
        raise ValueError(
            f"`algorithm` must be an `Algorithm` whose parameters are the model, got {got}: pass one such as "
            "`crossover_sgd(optimizer, n)`, without `as_optax`."
        )

    def update(grads: PyTree, state: Any, params: PyTree, step: Step, **extra: Any) -> tuple[PyTree, PyTree]:
        check_axis(name := axis_or_default(axis))
        old, n = jax.tree.leaves(params), lax.axis_size(name)
        chosen = [i for i in sent_leaf_indices(params, leaves) if old[i].size and not jnp.iscomplexobj(old[i])]
        used_rank = default_rank([old[i].shape for i in chosen], n) if rank is None else rank
        if not (chosen and used_rank and n > 1):
            return algorithm.update(grads, state, params, step, **extra)

        def group(indices: Collection[int]) -> Stacks:
            return Stacks([x if i in indices else None for i, x in enumerate(old)])

        small = {i for i in chosen if is_averaged_whole(old[i].shape, used_rank)}
        vectors, matrices = group(small), group({*chosen} - small)
        spans = matrices.stack(jax.tree.leaves(grads) * (2 if isinstance(params, optax.LookaheadParams) else 1))
        spans = with_auto_axes(partial(_find_spans, matrices=matrices, rank=used_rank), spans, step)
        grads, spans = add_barrier((grads, spans))  # or the gradient would stay in memory during the exchange
        params, state = algorithm.update(grads, state, params, step, **extra)
        weights, treedef = jax.tree.flatten(params)
        agreed_vectors, agreed_matrices = with_auto_axes(
            partial(_agree, stacks=matrices, axis=name),
            (vectors.stack(weights), matrices.stack(weights)),
            spans,
            matrices.stack(add_barrier(old)),  # or XLA keeps the weights in two layouts: 2.3 GiB per GPU at 8B
            keeps_sharding=True,
        )
        return treedef.unflatten(matrices.unstack(agreed_matrices, vectors.unstack(agreed_vectors, weights))), state

    return algorithm if rank == 0 else algorithm._replace(update=update)


def draw_starts(step: Step, rank: int, shapes: Sequence[Shape]) -> Array:
    """Draw this step's Ω, long enough for the rows and the columns of all these leaves."""
    longest = max((max(shape) for shape in shapes if not is_averaged_whole(shape, rank) and rank), default=0)
    return jax.random.normal(jax.random.fold_in(jax.random.key(0), step), (rank, longest), jnp.float32)


def _find_spans(grads: list[Array], step: Step, *, matrices: Stacks, rank: int) -> list[Factors]:
    """Return this worker's G Gᵀ Ω and Gᵀ G Ω for each stack of leaves."""
    omega = draw_starts(step, rank, matrices.shapes)
    return jax.tree.map(lambda x: x.astype(jnp.float16), matrices.map(lambda grad: iterate(grad, omega), grads))


@jax.named_scope(SCOPE)
def _agree(values: Values, spans: list[Factors], old: list[Array], *, stacks: Stacks, axis: str) -> Values:
    """Average small leaves whole, and matrices along the mean of their spans."""
    (vectors, matrices), n = values, lax.axis_size(axis)
    if spans:
        spans = after_exchange(spans, min(vectors + matrices, key=jnp.size))
    bases = orthonormalize_together(sum_together(spans, axis), axis)
    wide_vectors, wide = ([x.astype(widened(x.dtype)) for x in each] for each in (vectors, matrices))
    own = wide_vectors, stacks.map(project, wide, bases)
    (changes, distances), bits = distances_to_mean(own, axis, stacks.map(_hash_zeros, old, matrices))

    def move(x: Array, distances: Factors, bases: Factors, bits: Array) -> Array:
        return x + _spare_zeros(lift(distances, bases, x.shape), x, bits, n)

    agreed = list(map(jnp.add, wide_vectors, changes)), stacks.map(move, wide, distances, bases, bits)
    return jax.tree.map(lambda x, like: x.astype(like.dtype), agreed, values)


def orthonormalize_together(tree: PyTree, axis: str) -> PyTree:
    """Orthonormalize spans `[..., rank, length]`, in one loop for all of about the same length.

    Each device does so for all spans. Left to itself, XLA would shard the loop, and all-reduce in each of its rounds.
    """
    spans, treedef = jax.tree.flatten(tree)
    groups = defaultdict(list)
    for i, span in enumerate(spans):
        groups[(span.shape[-1] - 1).bit_length()].append(i)
    for group in groups.values():
        longest = max(spans[i].shape[-1] for i in group)
        rows = [
            jnp.pad(lax.collapse(spans[i], 0, -2), [(0, 0), (0, 0), (0, longest - spans[i].shape[-1])]) for i in group
        ]
        (bases,) = map_shards(lambda x, _: _orthonormalize(x), [[jnp.concatenate(rows)]], [P()], axis, None)
        for i, basis in zip(group, lax.split(bases, list(map(len, rows))), strict=True):
            spans[i] = basis[..., : spans[i].shape[-1]].reshape(spans[i].shape)
    return treedef.unflatten(spans)


@partial(jax.jit, inline=True)  # traced once for each shape
def _hash_zeros(old: Array, new: Array) -> Array:
    """Return the bits of a checksum of where a leaf has stayed zero. A large leaf also has new zeros by chance."""
    checksum = checksum_of_words(((old == own_zero(old)) & (new == own_zero(new))).astype(jnp.uint32))
    return ((checksum >> (31 - jnp.arange(ZERO_CHECK_BITS, dtype=jnp.uint32))) & 1).astype(jnp.float32)


@partial(jax.jit, static_argnames="n", inline=True)
def _spare_zeros(change: Array, x: Array, bit_counts: Array, n: int) -> Array:
    """Leave zeros as they are. That keeps the mean only if all workers have the same ones; otherwise nothing moves."""
    return jnp.where((bit_counts % n == 0).all() & (x != own_zero(x)), change, own_zero(change))


@partial(jax.jit, inline=True)
def iterate(grad: Array, omega: Array) -> Factors:
    """Return G Gᵀ Ω and Gᵀ G Ω, scaled to a largest magnitude of 1, or zero for a gradient that is not finite.

    Both are even in G. G Gᵀ G Ω would save a pass, but the workers' noise would cancel in its mean.
    """
    num_matrices, *lengths = find_matrix_axes(grad.shape).sizes(grad.shape)
    starts = [jnp.broadcast_to(omega[:, :length], (num_matrices, len(omega), length)) for length in lengths]

    def normalize(y: Array) -> Array:
        y = y / jnp.abs(y).max((1, 2), keepdims=True)
        return jnp.where(jnp.isfinite(y), y, 0)

    grad = grad.astype(jnp.float32)
    rows, columns = project(grad, jax.tree.map(normalize, project(grad, starts, precision=None)), precision=None)
    return normalize(rows), normalize(columns)


@partial(jax.jit, inline=True)
def _orthonormalize(span: Array) -> Array:
    """Orthonormalize the vectors `[matrices, rank, length]` by modified Gram-Schmidt.

    With the ridge, the result is continuous in `span` even if that has a lower rank. So workers whose arithmetic
    differs in the last bit still get the same basis, and a zero gradient gives a zero basis.
    """
    _, rank, length = span.shape
    ridge = RIDGE * jnp.linalg.norm(span.astype(jnp.float32), axis=2, keepdims=True).max(1, keepdims=True) + 1e-12
    index = jnp.arange(rank).reshape(1, rank, 1)

    def take_out(k: Array, y: Array) -> Array:
        q = lax.dynamic_slice_in_dim(y, k, 1, axis=1)
        q = q / jnp.linalg.norm(q, axis=2, keepdims=True)
        return jnp.where(index == k, q, y - jnp.where(index > k, (y * q).sum(2, keepdims=True), 0) * q)

    padded = jnp.concatenate([span.astype(jnp.float32), ridge * jnp.eye(rank, dtype=jnp.float32)[None]], axis=2)
    return lax.fori_loop(0, rank, take_out, padded)[..., :length]


@partial(jax.jit, static_argnames="precision", inline=True)
def project(x: Array, bases: Sequence[Array], precision: lax.Precision | None = lax.Precision.HIGHEST) -> Factors:
    """Return X V, which lies along the rows, and Uᵀ X, which lies along the columns."""
    (u, u_axes), (v, v_axes) = _unflatten([basis.astype(x.dtype) for basis in bases], x.shape)
    axes, einsum = list(range(x.ndim)), partial(jnp.einsum, precision=precision)
    xv, ux = einsum(x, axes, v, v_axes, u_axes), einsum(x, axes, u, u_axes, v_axes)
    return xv.reshape(bases[0].shape), ux.reshape(bases[1].shape)


@partial(jax.jit, static_argnames="shape", inline=True)
def lift(distances: Sequence[Array], bases: Sequence[Array], shape: Shape) -> Array:
    """Return U Uᵀ D + (I − U Uᵀ) D V Vᵀ from D V and Uᵀ D, by a single product of the leaf's size."""
    (dv, ud), (u, v) = distances, (basis.astype(distances[0].dtype) for basis in bases)
    rest = dv - _einsum("srm,srk->skm", u, _einsum("srn,skn->srk", ud, v))
    (left, left_axes), (right, right_axes) = _unflatten([jnp.hstack([u, rest]), jnp.hstack([ud, v])], shape)
    axes = list(range(len(shape)))
    if 2 * u.shape[1] > MAX_FUSED_PRODUCTS or mesh_platform() != "gpu":
        return _einsum(left, left_axes, right, right_axes, axes)

    def spread(factor: Array, labels: list[int], k: int) -> Array:
        vector = lax.index_in_dim(factor, k, labels.index(len(shape)), keepdims=False)
        kept = [label for label in labels if label < len(shape)]
        return lax.broadcast_in_dim(vector.transpose([kept.index(axis) for axis in sorted(kept)]), shape, sorted(kept))

    return sum(
        (spread(left, left_axes, k) * spread(right, right_axes, k) for k in range(2 * u.shape[1])), start=jnp.zeros(())
    )


def _unflatten(factors: Sequence[Array], shape: Shape) -> list[tuple[Array, list[int]]]:
    """Give both factors the axes of their leaf, with labels for `einsum`. Reshaping a sharded leaf would gather it."""
    stack, *sides = find_matrix_axes(shape)
    lengths = (*shape, factors[0].shape[1])
    labels = [[*stack, len(shape), *side] for side in sides]
    return [(x.reshape([lengths[i] for i in axes]), axes) for x, axes in zip(factors, labels, strict=True)]
