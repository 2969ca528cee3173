"""Keeps `crossover_jax.inner` of version 0.1 working, by wrapping `exchange.shards`."""

from collections.abc import Sequence
from typing import Any

from jax import Array
from jax.sharding import PartitionSpec

from crossover_jax.exchange import shards

Part = shards.OnParts


def on_parts(
    function: Part, leaves: list[Array], specs: Sequence[PartitionSpec | None], axis: str, *shared: Any
) -> list[Array]:
    """Apply a function to each device's shards of the leaves, with the signature of version 0.1."""
    return shards.on_parts(function, leaves, specs, axis, replicated=shared, results=1)
