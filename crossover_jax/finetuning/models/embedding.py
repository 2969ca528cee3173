"""Looks tokens up in an embedding table that may be sharded over the devices of a worker."""

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec as P
from jax.typing import DTypeLike

from crossover_jax.finetuning.models import sharding


def look_up(table: jax.Array, tokens: jax.Array, dtype: DTypeLike) -> jax.Array:
    """Compute `table[tokens]` in `dtype`, for a table `[vocabulary, width]` and tokens `[rows, sequence]`.

    Inside a worker, XLA's partitioner aborts on a lookup in a sharded table. So each device looks the tokens up in its
    own shard, and only the resulting embeddings are communicated.
    """
    vocabulary, width = table.shape
    vocabulary_axes = sharding.dividing_axes(vocabulary, ["tensor"])
    width_axes = sharding.dividing_axes(width, ["fsdp"])
    if not vocabulary_axes and not width_axes:
        return table[tokens].astype(dtype)

    def in_part(part: jax.Array, first_token: jax.Array, tokens: jax.Array) -> jax.Array:
        """Look tokens up in the shard that starts at `first_token`. Tokens of other shards get zeros."""
        indices = tokens - first_token[0]
        is_in_shard = (indices >= 0) & (indices < len(part))
        return jnp.where(is_in_shard[..., None], part[indices].astype(dtype), 0)[None]

    first_tokens = jnp.arange(0, vocabulary, vocabulary // sharding.num_devices(vocabulary_axes))
    row_axes = sharding.row_axes(len(tokens))
    other_axes = tuple(axis for axis in row_axes if axis not in width_axes)
    in_specs = (P(vocabulary_axes, width_axes), P(vocabulary_axes), P(other_axes))
    out_specs = P(vocabulary_axes, other_axes, None, width_axes)
    parts = sharding.per_device(in_part, in_specs, out_specs)(table, first_tokens, tokens)
    return sharding.constrain(sharding.constrain(parts.sum(0), other_axes, (), width_axes), row_axes)
