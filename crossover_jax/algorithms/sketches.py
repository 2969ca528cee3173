"""Tells the signal in a gradient from its noise by sketches, which are small random projections.

`read_mean` compares a worker's sketches with those of the others. `update_history` sends nothing, and compares
them with the worker's earlier ones. Either can go on from a `History` that the other has written.
"""

import math
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from crossover_jax.backends.cpu_forms import concatenate
from crossover_jax.backends.stacks import Stacks
from crossover_jax.costs.exact_means import NUM_PROJECTIONS, SCOPE
from crossover_jax.exchange.shards import with_auto_axes

SKETCH_SIZE = 4096  # the most values in the sketch of a leaf
MAX_LENGTH = 64  # the longest axis of a sketch, which bounds the FLOPs per element of the leaf
MAX_FOLDING = 2**20  # elements; a matrix that folds an axis may be this large, or as large as the leaf
NUM_LAGS = 2  # how many earlier gradients are kept; one alone misses an oscillation with a period of four steps
PRODUCT_DECAY = 0.9
DAMPING = 2.0  # how much a worker's oscillation around the others counts as signal, and so shortens its steps


class History(NamedTuple):
    """What one worker remembers of the gradients of one leaf."""

    sketches: jax.Array  # shape=(lags, size): of the latest gradients, the newest first
    products: jax.Array  # shape=(1 + lags,), dtype=float32: moving averages c_k of g_t · g_(t−k)


def init_history(leaf: jax.Array) -> History:
    sketch = jax.eval_shape(sketch_leaf, leaf)
    return History(jnp.zeros((NUM_LAGS, sketch.size), sketch.dtype), jnp.zeros(1 + NUM_LAGS, jnp.float32))


def update_history(history: History, grad: jax.Array) -> History:
    """Add a gradient to the history of its leaf."""
    sketch = sketch_leaf(grad).reshape(1, -1)
    sketches = jnp.concatenate([sketch, history.sketches])
    products = jnp.real(jnp.conj(sketch) * sketches).sum(1)
    return History(sketches[:-1], PRODUCT_DECAY * history.products + (1 - PRODUCT_DECAY) * products)


def estimate_signal_share(history: History, num_workers: int) -> jax.Array:
    """Estimate which share of the gradient's squared norm c₀ is not noise. The result may exceed 1.

    The noise of different batches is independent, so it cancels in the average products c₁ and c₂. A signal of squared
    norm s and frequency ω gives c₁ = s cos ω and c₂ = s cos 2ω. Solved for s, that is

        s = max(c₂, (√(c₂² + 8 c₁²) − c₂) / 2),

    where c₂ covers the sum of a steady and an alternating signal (Pisarenko's harmonic decomposition). For other sums
    of frequencies, s is too low, and steps that are too long would feed them. So all but the steady part counts twice.

    With n > 8 workers, that part's first 1/8 − 1/n of c₀ counts only once. So weak an oscillation is mostly a worker's
    own noise, and doubling it would shorten the steps much more than with few workers.

    >>> steady, alternating = (History(jnp.zeros((2, 0)), jnp.array(c)) for c in ([1, 0.3, 0.3], [1, -0.3, 0.3]))
    >>> [round(estimate_signal_share(history, 8).item(), 3) for history in (steady, alternating)]
    [0.3, 0.6]
    >>> round(estimate_signal_share(alternating, 40).item(), 3)
    0.5
    """
    c0, c1, c2 = history.products
    signal = jnp.maximum(c2, (jnp.hypot(c2, math.sqrt(8) * c1) - c2) / 2)
    steady = jnp.maximum(jnp.minimum(c1, c2), 0)
    weak = jnp.minimum(signal - steady, max(1 / 8 - 1 / num_workers, 0) * c0)
    return (2 * signal - steady - weak) / jnp.maximum(c0, 1e-30)


@partial(jax.jit, inline=True)  # traced once for each shape
def make_message(history: History) -> jax.Array:
    """Return p, followed by |p|² and p · d; or zeros if one of them is not finite."""
    p, d = history.sketches[:, :NUM_PROJECTIONS].real
    message = jnp.concatenate([p, jnp.stack([(p * p).sum(), (p * d).sum()])])
    return jnp.where(jnp.isfinite(message).all(), message, 0)


@partial(jax.jit, static_argnames="n", inline=True)
def read_mean(history: History, grad: jax.Array, own: jax.Array, mean: jax.Array, n: int) -> tuple[History, jax.Array]:
    """Return a leaf's new history, and how much of its previous squared gradient all workers have in common.

    `own` is this worker's message and `mean` that of all. With projections p of the previous gradient g, and means ⟨·⟩
    over n workers, the amount is |g|² times

        (n |⟨p⟩|² / ⟨|p|²⟩ − 1) / (n − 1) + `DAMPING` · min(EMA(e), 0)²,   e = ⟨p · d⟩ / ⟨|p|²⟩,

    where d is p − ⟨p⟩ of the step before. The first term is negative at times, so that its average has no bias. The
    second sees workers that oscillate around their mean, which longer steps would feed. A history keeps p and d at the
    start of its sketches, and |g|² · (1, the first term, EMA(e)) as its products.
    """
    (earlier_square, _, earlier_echo), mean_square = history.products, jnp.maximum(mean[-2], 1e-30)
    shared = (n * (mean[:-2] ** 2).sum() / mean_square - 1) / (n - 1)
    # Only ratios are averaged over time, so one worker's huge gradient is forgotten as soon as any other.
    echoes = jnp.clip(jnp.stack([earlier_echo / jnp.maximum(earlier_square, 1e-30), mean[-1] / mean_square]), -1, 1)
    echo = PRODUCT_DECAY * echoes[0] + (1 - PRODUCT_DECAY) * echoes[1]
    signal = earlier_square * (shared + DAMPING * jnp.minimum(echo, 0) ** 2)

    sketch, size = sketch_leaf(grad).reshape(-1), len(mean) - 2
    p = _fold_by_rows(sketch.real + sketch.imag, 0, size) if size else sketch.real
    sketches = history.sketches.at[:, :size].set(jnp.stack([p, (own - mean)[:-2]]).astype(sketch.dtype))
    # With this, the update waits for the sketch. Otherwise XLA may keep the gradient in memory for it until the end.
    signal = jnp.where(jnp.isfinite(p).all(), signal, jnp.nan)
    square = inner_product(grad, grad)
    return History(sketches, square * jnp.stack([jnp.ones_like(shared), shared, echo])), signal


def inner_product(x: jax.Array, y: jax.Array) -> jax.Array:
    """Return the real part of ⟨x, y⟩, summed in float32."""
    return jnp.sum(jnp.real(jnp.conj(x) * y), dtype=jnp.float32)


def sketch_shape(shape: tuple[int, ...]) -> tuple[int, ...]:
    """Return the shape of a leaf's sketch: its longest axes are shortened until it has at most `SKETCH_SIZE` values.

    >>> sketch_shape((3, 3, 256, 512)), sketch_shape((10,))
    ((3, 3, 21, 21), (10,))
    """
    limit = MAX_LENGTH
    while math.prod(min(length, limit) for length in shape) > SKETCH_SIZE:
        limit -= 1
    return tuple(min(length, limit) for length in shape)


@jax.named_scope(SCOPE)
def sketch_leaf(leaf: jax.Array) -> jax.Array:
    """Compress an array by a fixed random projection that preserves inner products in expectation.

    Each axis is shortened by a matmul, so under any sharding, devices only add their partial sums. A strided sample
    would make them exchange shards, and would miss the few rows of an embedding that have a gradient.
    """
    dtype = jnp.complex64 if jnp.iscomplexobj(leaf) else jnp.float32
    shape = sketch_shape(jnp.shape(leaf))

    def fold(x: jax.Array) -> jax.Array:
        for axis in np.argsort(x.shape, kind="stable")[::-1].tolist():  # longest first: it shrinks the most
            # For a long and thin leaf, the matmul's other factor would be larger than the leaf.
            is_thin = x.shape[axis] * shape[axis] > max(x.size, MAX_FOLDING)
            x = (_fold_by_rows if is_thin else _fold_by_matmul)(x, axis, shape[axis])
        return x

    return with_auto_axes(fold, jnp.asarray(leaf, dtype)) if jnp.size(leaf) else jnp.zeros(shape, dtype)


def project_tree(leaves: Sequence[jax.Array], size: int) -> jax.Array:
    """Project all leaves together onto at most `size` real numbers, which preserves inner products in expectation."""
    stacks = Stacks(leaves)
    sketches = stacks.unstack(stacks.map(lambda x: sketch_leaf(x).reshape(-1), stacks.stack(leaves)), leaves)
    vector = concatenate([part for x in sketches for part in ([x.real, x.imag] if jnp.iscomplexobj(x) else [x])])
    return _fold_by_rows(vector, 0, max(1, min(size, len(vector))))


def _fold_by_matmul(x: jax.Array, axis: int, num_buckets: int) -> jax.Array:
    """Shorten an axis by summing its entries into `num_buckets` buckets with fixed random signs."""
    length = x.shape[axis]
    buckets = jax.nn.one_hot(jnp.arange(length) % num_buckets, num_buckets, dtype=x.dtype)
    folding = jnp.where(_draw_signs(axis, length)[:, None], buckets, -buckets)
    return jnp.moveaxis(jnp.tensordot(x, folding, ([axis], [0])), -1, axis)


def _fold_by_rows(x: jax.Array, axis: int, num_buckets: int) -> jax.Array:
    """Do the same by padding and reshaping, for which the devices of a sharded axis may exchange its ends."""
    x = jnp.moveaxis(x, axis, -1)
    *others, length = x.shape
    x = jnp.where(np.expand_dims(_draw_signs(axis, length), tuple(range(len(others)))), x, -x)
    x = jnp.pad(x, [(0, 0)] * len(others) + [(0, -length % num_buckets)])
    return jnp.moveaxis(x.reshape(*others, -1, num_buckets).sum(-2), -1, axis)


def _draw_signs(axis: int, length: int) -> np.ndarray:
    return np.random.default_rng([axis, length]).random(length) < 0.5
