"""Causal attention in plain JAX, one block of queries and one of keys at a time, in memory linear in the length.

The forward pass keeps a running softmax, and the backward pass computes each block's weights again. Both skip the
blocks after a query, before its window and before its document.

A "row" is one packed sequence, and `segments` holds each token's document id. `i` indexes query blocks, and `j` key
blocks. A GPU synchronizes with the host in each iteration of a loop whose trip count depends on the data. So on GPUs,
short rows use static trip counts, and long rows process several key blocks per iteration (a "turn").

Reference: Dao, FlashAttention-2, arXiv:2307.08691, algorithms 1 and 2.
"""

import math
import operator
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.ad_checkpoint import checkpoint_name

from crossover_jax.finetuning.models.products import float32_einsum

# Block sizes in tokens. Small blocks skip more masked work, and large ones make faster matmuls.
MIN_BLOCK = 128
MAX_BLOCK = 512
BLOCKS_PER_ROW = 4  # the target number of blocks, as far as the two size limits allow
FEW_BLOCKS = 4  # on GPUs, rows of up to this many blocks use static trip counts
BLOCKS_PER_TURN = 8
MASKED = -1e30  # finite, because a block may hide all of its keys from a query
RESIDUAL = "attention"  # checkpoint name of the outputs; saving them avoids recomputing the forward pass


class Settings(NamedTuple):
    """The static options of blockwise attention."""

    scale: float
    window: int | None
    dropout: float
    is_for_gpu: bool


class Blocks(NamedTuple):
    """The inputs of attention, cut into blocks along the sequence.

    The `group` query heads that share a key-value head are concatenated along the token axis, so that one matmul serves
    them all. `size` is the number of tokens per block.
    """

    queries: jax.Array  # `[blocks, rows, heads of keys, group * size, head_dim]`
    keys: jax.Array  # `[blocks, rows, heads of keys, size, head_dim]`
    values: jax.Array
    segments: jax.Array  # `[blocks, rows, size]`
    dropout_keys: jax.Array | None  # raw data of random keys, `[rows, heads of keys, ...]`


def attend(
    queries: jax.Array,
    keys: jax.Array,
    values: jax.Array,
    segments: jax.Array,
    dropout_keys: jax.Array | None = None,
    *,
    scale: float,
    window: int | None,
    dropout: float = 0.0,
    is_for_gpu: bool = False,
) -> jax.Array:
    """Compute causal attention block by block on one device, with the shapes of `attention.attend`."""
    rows, heads, length, head_dim = queries.shape
    key_heads = keys.shape[1]
    count = math.ceil(length / np.clip(length / BLOCKS_PER_ROW, MIN_BLOCK, MAX_BLOCK))
    size = 8 * math.ceil(length / count / 8)  # tensor cores need multiples of eight
    padding = (0, count * size - length)  # the causal mask hides padding at the end

    def in_blocks(x: jax.Array) -> jax.Array:
        x = jnp.pad(x, ((0, 0), (0, 0), padding, (0, 0))).reshape(rows, key_heads, -1, count, size, head_dim)
        return jnp.moveaxis(x, 3, 0).reshape(count, rows, key_heads, -1, head_dim)

    segments = jnp.pad(segments, ((0, 0), padding)).reshape(rows, count, size).swapaxes(0, 1)
    blocks = Blocks(in_blocks(queries), in_blocks(keys), in_blocks(values), segments, dropout_keys)
    outputs = _attend(Settings(scale, window, dropout, is_for_gpu), blocks).reshape(count, rows, heads, size, head_dim)
    return jnp.moveaxis(outputs, 0, 2).reshape(rows, heads, -1, head_dim)[:, :, :length]


@partial(jax.custom_vjp, nondiff_argnums=(0,))
def _attend(settings: Settings, blocks: Blocks) -> jax.Array:
    """Compute attention on inputs that are cut into blocks, with a custom backward pass."""
    return _forward(settings, blocks)[0]


def _forward(settings: Settings, blocks: Blocks) -> tuple[jax.Array, tuple]:
    """Compute attention by a running softmax, and return its outputs and the residuals for the backward pass."""

    def query_block(_: None, i: Any, first: Any, queries: jax.Array) -> tuple[None, tuple]:
        def add_key_block(j: jax.Array, running: tuple) -> tuple:
            # Per query: the largest score so far, the softmax denominator, and the unnormalized output.
            old_peak, total, output = running
            scores = _scores(settings, blocks, queries, i, j)
            peak = jnp.maximum(old_peak, scores.max(-1))
            weights = jnp.exp(scores - peak[..., None])
            decay = jnp.exp(old_peak - peak)
            mixed = _matmul("qs,sd->qd", _apply_dropout(weights, settings, blocks, i, j), blocks.values[j])
            return peak, decay * total + weights.sum(-1), decay[..., None] * output + mixed

        zeros = jnp.zeros(queries.shape[:-1], jnp.float32)
        empty = (zeros + MASKED, zeros, jnp.zeros(queries.shape, jnp.float32))
        peak, total, output = _over_key_blocks(settings, blocks, first, i + 1, add_key_block, empty)
        # Each query sees itself, also in padding, so no total is zero.
        return None, ((output / total[..., None]).astype(queries.dtype), peak + jnp.log(total))

    firsts = first_key_blocks(blocks.segments, settings.window)
    _, results = _over_query_blocks(settings, blocks, firsts, query_block, None, blocks.queries)
    outputs, log_totals = (checkpoint_name(result, RESIDUAL) for result in results)
    return outputs, (blocks, firsts, outputs, log_totals)


def _backward(settings: Settings, residuals: tuple, output_grads: jax.Array) -> tuple[Blocks]:
    """Compute the gradients of queries, keys and values, recomputing each block's attention weights."""
    blocks, firsts, outputs, log_totals = residuals
    dtype = outputs.dtype

    def query_block(sums: tuple, i: Any, first: Any, arguments: tuple) -> tuple[tuple, jax.Array]:
        queries, output, log_total, output_grad = arguments
        mean_weight_grad = (output.astype(jnp.float32) * output_grad).sum(-1, keepdims=True)
        # The gradients of keys and values are summed transposed: CPUs are slow to transpose a left factor.
        query_columns = queries.mT
        output_grad_columns = output_grad.mT

        def add_key_block(j: jax.Array, grads: tuple) -> tuple:
            query_grad, key_grads, value_grads = grads
            dropped = partial(_apply_dropout, settings=settings, blocks=blocks, i=i, j=j)
            weights = jnp.exp(_scores(settings, blocks, queries, i, j) - log_total[..., None])
            weight_grads = dropped(_matmul("qd,sd->qs", output_grad, blocks.values[j]))
            score_grads = (settings.scale * weights * (weight_grads - mean_weight_grad)).astype(dtype)
            return (
                query_grad + _matmul("qs,sd->qd", score_grads, blocks.keys[j]),
                _add_at(key_grads, j, _matmul("dq,qs->ds", query_columns, score_grads)),
                _add_at(value_grads, j, _matmul("dq,qs->ds", output_grad_columns, dropped(weights).astype(dtype))),
            )

        grads = (jnp.zeros(queries.shape, jnp.float32), *sums)
        grads = _over_key_blocks(settings, blocks, first, i + 1, add_key_block, grads)
        return grads[1:], grads[0].astype(dtype)

    zeros = jnp.zeros(blocks.keys.mT.shape, jnp.float32)
    arguments = (blocks.queries, outputs, log_totals, output_grads)
    sums, query_grads = _over_query_blocks(settings, blocks, firsts, query_block, (zeros, zeros), arguments)
    key_grads, value_grads = sums
    no_grad: Any = np.zeros(blocks.segments.shape, jax.dtypes.float0)
    return (Blocks(query_grads, key_grads.mT.astype(dtype), value_grads.mT.astype(dtype), no_grad, None),)


_attend.defvjp(_forward, _backward)


def _over_query_blocks(
    settings: Settings, blocks: Blocks, firsts: jax.Array, body: Callable[..., tuple], carry: Any, arrays: Any
) -> tuple[Any, Any]:
    """Scan `body(carry, index, first key block, slice of arrays)` over the blocks of queries."""
    count = len(firsts)
    if not settings.is_for_gpu or count > FEW_BLOCKS:
        return lax.scan(lambda carry, parts: body(carry, *parts), carry, (jnp.arange(count), firsts, arrays))
    # A short row on a GPU: unroll the loop, and ignore document boundaries so that all loop bounds are static.
    results = []
    for i in range(count):
        first = max(0, i + 1 - _most_key_blocks(settings, blocks))
        carry, result = body(carry, i, first, jax.tree.map(operator.itemgetter(i), arrays))
        results.append(result)
    return carry, jax.tree.map(lambda *parts: jnp.stack(parts), *results)


def _over_key_blocks(
    settings: Settings, blocks: Blocks, start: Any, stop: Any, body: Callable[..., tuple], carry: tuple
) -> tuple:
    """Run `lax.fori_loop` over blocks of keys; on GPUs, a long loop takes several blocks per iteration."""
    if not settings.is_for_gpu or _most_key_blocks(settings, blocks) <= BLOCKS_PER_TURN:
        return lax.fori_loop(start, stop, body, carry)

    def turn(number: jax.Array, carry: tuple) -> tuple:
        first = start + number * BLOCKS_PER_TURN
        return lax.fori_loop(0, BLOCKS_PER_TURN, lambda j, carry: body(first + j, carry), carry)

    num_turns = (stop - start) // BLOCKS_PER_TURN
    carry = lax.fori_loop(0, num_turns, turn, carry)
    return lax.fori_loop(start + num_turns * BLOCKS_PER_TURN, stop, body, carry)


def _most_key_blocks(settings: Settings, blocks: Blocks) -> int:
    """Return the largest number of key blocks that one block of queries can see."""
    count, _, size = blocks.segments.shape
    return count if settings.window is None else min(count, 1 + math.ceil((settings.window - 1) / size))


def first_key_blocks(segments: jax.Array, window: int | None) -> jax.Array:
    """Find the first key block that each query block may see, from segment ids `[blocks, rows, size]`.

    >>> first_key_blocks(jnp.array([1, 1, 1, 2, 2, 2, 3, 0]).reshape(4, 1, 2), None).tolist()
    [0, 0, 1, 3]
    """
    count, _, size = segments.shape
    # The padding id 0 wraps around to the largest value, so that ranks never decrease along a packed row.
    ranks = (segments - 1).astype(jnp.uint32)
    lowest = ranks.min(-1)
    highest = ranks.max(-1)
    overlaps = (lowest[:, None] <= highest[None]) & (lowest[None] <= highest[:, None])
    firsts = _least_of_workers(overlaps.any(-1).argmax(1))
    if window is None:
        return firsts
    return jnp.maximum(firsts, (size * np.arange(count) - window + 1) // size)


@jax.custom_batching.custom_vmap
def _least_of_workers(firsts: jax.Array) -> jax.Array:
    """Under `vmap`, take the minimum of the first key block indices over all workers; otherwise do nothing.

    Simulated workers share their loops' bounds. Otherwise `vmap` would copy all gradients at every block.
    """
    return firsts


@_least_of_workers.def_vmap
def _least_along_batch(axis_size: int, is_batched: list[bool], firsts: jax.Array) -> tuple[jax.Array, bool]:
    """Take the minimum over the mapped axis, as the `vmap` rule that gives all workers the same loop bounds."""
    return _least_of_workers(firsts.min(0)), False


def _scores(settings: Settings, blocks: Blocks, queries: jax.Array, i: jax.Array, j: jax.Array) -> jax.Array:
    """Compute the masked attention scores of query block `i` for key block `j`."""
    size = blocks.segments.shape[-1]
    distance = (i - j) * size + jnp.arange(size)[None, :, None] - jnp.arange(size)[None, None, :]
    is_seen = (distance >= 0) & (blocks.segments[i][:, :, None] == blocks.segments[j][:, None, :])
    if settings.window is not None:
        is_seen &= distance < settings.window
    is_seen = jnp.tile(is_seen[:, None], (1, 1, queries.shape[2] // size, 1))
    return jnp.where(is_seen, settings.scale * _matmul("qd,sd->qs", queries, blocks.keys[j]), MASKED)


def _apply_dropout(weights: jax.Array, settings: Settings, blocks: Blocks, i: jax.Array, j: jax.Array) -> jax.Array:
    """Apply dropout to the attention weights of query block `i` and key block `j`."""
    if blocks.dropout_keys is None:
        return weights

    def is_kept(key: jax.Array) -> jax.Array:
        key = jax.random.fold_in(jax.random.wrap_key_data(key), i * len(blocks.keys) + j)
        return jax.random.bernoulli(key, 1 - settings.dropout, weights.shape[2:])

    return jnp.where(jax.vmap(jax.vmap(is_kept))(blocks.dropout_keys), weights / (1 - settings.dropout), 0)


def _matmul(subscripts: str, left: jax.Array, right: jax.Array) -> jax.Array:
    """Multiply matrices for each row and head, in the dtype of `right` and with float32 accumulation."""
    product = partial(float32_einsum, subscripts)
    return jax.vmap(jax.vmap(product))(left.astype(right.dtype), right)


def _add_at(sums: jax.Array, index: jax.Array, term: jax.Array) -> jax.Array:
    """Add `term` to `sums[index]`."""
    return lax.dynamic_update_index_in_dim(sums, sums[index] + term, index, 0)
