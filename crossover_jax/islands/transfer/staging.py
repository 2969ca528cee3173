"""Host buffers for a sharded array that arrives in slices. Each host keeps only the shards of its own devices."""

import jax
import numpy as np

Index = tuple[slice, ...]


class StagedShards:
    """This host's shards of an array that will be sharded as `like` is. Replicas of a shard share one buffer."""

    def __init__(self, like: jax.Array):
        self._shape, self._dtype, self._sharding = like.shape, like.dtype, like.sharding
        shard_shape = like.sharding.shard_shape(like.shape)
        corners = {_slice_starts(shard.index) for shard in like.addressable_shards}
        self._shards = {corner: np.empty(shard_shape, like.dtype) for corner in corners}

    def __setitem__(self, box: Index, values: np.ndarray) -> None:
        """Copy the values of a slice of the global array into the local shards that it overlaps."""
        for corner, shard in self._shards.items():
            offset = np.subtract(_slice_starts(box), corner)
            begin, end = np.maximum(offset, 0), np.minimum(offset + values.shape, shard.shape)
            if (begin < end).all():
                shard[tuple(map(slice, begin, end))] = values[tuple(map(slice, begin - offset, end - offset))]

    def on_devices(self) -> jax.Array:
        """Put the collected shards on their devices, as one global array."""
        return jax.make_array_from_callback(self._shape, self._sharding, self._get_shard, dtype=self._dtype)

    def _get_shard(self, index: Index | None) -> np.ndarray:
        assert index is not None
        return self._shards[_slice_starts(index)]


def _slice_starts(index: Index) -> tuple[int, ...]:
    return tuple(axis.start or 0 for axis in index)
