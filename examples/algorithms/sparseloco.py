"""SparseLoCo (arXiv:2508.15706): outer steps on the largest 1/32 of each worker's change, in two bits.

    crossover-jax train --config=lm --algorithm=examples/algorithms/sparseloco.py:sparseloco

What a worker does not send stays in its error buffer, which takes the place of outer momentum. Every worker receives
every message, so the bytes grow with the number of workers. As in the authors' code, each sum is divided by the number
of workers that sent a value there, not by that of all workers. A position and its value take 16 bits here; the paper
compresses positions further.
"""

import jax
import jax.numpy as jnp
import optax

import crossover_jax as cj

TILE = 64  # rows and columns; a position in a tile and a value's bin fit into 16 bits
NUM_BINS = 4


def split_into_tiles(x):
    """Split an array into `[rows of tiles, columns of tiles, height, width]`. Stacked layers count as further rows."""
    matrix = x.reshape(-1, x.shape[-1] if x.ndim else 1)
    height, width = (max(side for side in range(1, TILE + 1) if length % side == 0) for length in matrix.shape)
    return matrix.reshape(-1, height, matrix.shape[1] // width, width).swapaxes(1, 2)


def encode(tiles, density):
    """Quantize each tile's largest values. Return codes of their positions and bins, and the mean of each bin."""
    _, positions = jax.lax.top_k(jnp.abs(tiles), max(1, round(density * tiles.shape[1])))
    values = jnp.take_along_axis(tiles, positions, axis=1)
    bin_width = 1.5 * values.std(ddof=min(1, values.size - 1))
    bins = jnp.round((values - values.mean()) / jnp.where(bin_width > 0, bin_width, 1) + NUM_BINS // 2)
    bins = jnp.clip(bins, 0, NUM_BINS - 1).astype(jnp.int32)
    sums, counts = (jnp.zeros(NUM_BINS, values.dtype).at[bins].add(x) for x in (values, 1))
    return (NUM_BINS * positions + bins).astype(jnp.uint16), sums / jnp.maximum(counts, 1)


def decode(codes, bin_means, like):
    """Decode several workers' messages, and average each position over the workers that sent a value for it."""
    values = jax.vmap(lambda means, codes: means[codes % NUM_BINS])(bin_means, codes)
    places = jnp.arange(len(like))[None, :, None], codes // NUM_BINS
    sums, counts = (jnp.zeros_like(like).at[places].add(x) for x in (values, 1))
    return sums / jnp.maximum(counts, 1)


def sparse_mean(error_decay, density):
    """Create an optax transformation that averages the workers' top-k changes, with error feedback."""

    def exchange(change, error):
        grid = split_into_tiles(error_decay * error + change).astype(jnp.float32)
        tiles = grid.reshape(-1, grid[0, 0].size)
        tiles = jnp.where(jnp.isfinite(tiles), tiles, 0)  # one worker's NaN must not reach others
        codes, bin_means = encode(tiles, density)
        unsent = tiles - decode(codes[None], bin_means[None], tiles)
        mean = decode(*jax.lax.all_gather((codes, bin_means), "worker"), tiles)
        return [x.reshape(grid.shape).swapaxes(1, 2).reshape(change.shape).astype(change.dtype) for x in (mean, unsent)]

    def update(changes, errors, params=None):
        pairs = jax.tree.map(exchange, changes, errors)
        return jax.tree.transpose(jax.tree.structure(changes), None, pairs)

    return optax.GradientTransformation(optax.tree.zeros_like, update)


def sparseloco(optimizer, every=15, learning_rate=1.0, error_decay=0.95, density=1 / 32):
    outer_optimizer = optax.chain(sparse_mean(error_decay, density), optax.sgd(learning_rate))
    return cj.outer(optimizer, outer_optimizer, cj.chain(), every)  # the outer optimizer sends all that travels
