"""Computes causal grouped-query attention, masked to each token's document and sliding window.

A "row" is one sequence of the batch. It may pack several documents, which `segments` tells apart by an id per token.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec as P

from crossover_jax.finetuning.models import blockwise, fused, sharding

KERNELS: dict[str, Callable[..., jax.Array]] = {
    "blockwise": blockwise.attend,
    "blockwise_gpu": partial(blockwise.attend, is_for_gpu=True),
    "cudnn": fused.cudnn,
    "splash": fused.splash,
}


class Visible(NamedTuple):
    """The attention mask: a query sees itself and the earlier tokens of its document, at most `window` in all."""

    segments: jax.Array | None  # `[rows, sequence]`; None: one document
    window: int | None  # None: no limit
    start: jax.Array | None  # position of the first query in the KV cache; None without a cache


def attend(
    queries: jax.Array,
    keys: jax.Array,
    values: jax.Array,
    visible: Visible,
    dropout: float,
    key: jax.Array | None,
    *,
    scale: float | None = None,
    kernel: str = "blockwise",
    splash_block: int = fused.SPLASH_BLOCK,
) -> jax.Array:
    """Compute causal grouped-query attention on arrays `[rows, heads, sequence, head_dim]`.

    Consecutive heads of queries share one head of keys and values.

    Scores are multiplied by `scale`, by default 1 / √head_dim. Attention weights are dropped with probability `dropout`
    unless `key` is None. Each device of a worker runs one of the `KERNELS` on its own rows and heads.
    """
    rows, _, length, head_dim = queries.shape
    key_heads = keys.shape[1]
    if scale is None:
        scale = head_dim**-0.5
    if visible.start is not None:
        return _attend_to_cache(queries, keys, values, visible.start, scale, visible.window)

    segments = jnp.ones((rows, length), jnp.int32) if visible.segments is None else visible.segments
    by_rows = P(sharding.row_axes(rows))
    by_heads = P(sharding.row_axes(rows), sharding.dividing_axes(key_heads, ["tensor"]))
    function = partial(KERNELS[kernel], block=splash_block) if kernel == "splash" else KERNELS[kernel]
    arguments = (queries, keys, values, segments)
    specs = (by_heads, by_heads, by_heads, by_rows)
    if dropout and key is not None:
        # Use one random key per row and head, so that sharding does not change the dropout mask.
        function = partial(blockwise.attend, dropout=dropout, is_for_gpu=kernel == "blockwise_gpu")
        arguments = (*arguments, jax.random.key_data(jax.random.split(key, (rows, key_heads))))
        specs = (*specs, by_heads)
    return sharding.per_device(partial(function, scale=scale, window=visible.window), specs, by_heads)(*arguments)


def _attend_to_cache(
    queries: jax.Array, keys: jax.Array, values: jax.Array, start: jax.Array, scale: float, window: int | None
) -> jax.Array:
    """Compute the attention of new tokens to a KV cache. They are few, so all their scores fit into memory."""
    rows, _, length, head_dim = queries.shape
    grouped = queries.reshape(rows, keys.shape[1], -1, length, head_dim)
    scores = scale * jnp.einsum("bkgqd,bksd->bkgqs", grouped, keys, preferred_element_type=jnp.float32)
    distance = start + jnp.arange(length)[:, None] - jnp.arange(keys.shape[2])[None, :]
    is_seen = distance >= 0
    if window is not None:
        is_seen &= distance < window
    weights = jax.nn.softmax(jnp.where(is_seen[None, None, None], scores, -jnp.inf)).astype(values.dtype)
    return jnp.einsum("bkgqs,bksd->bkgqd", weights, values).reshape(queries.shape)
