"""Keeps `crossover_jax.forms` of version 0.1 working, by wrapping `exchange.lowering`.

The old functions take the name of a wire format, such as "int8", where the current ones need a `Wire` object.
"""

from jax import Array

from crossover_jax._base.axes import is_simulated as is_simulated
from crossover_jax.exchange import lowering
from crossover_jax.exchange.lowering import Channels, Pieces, Transport
from crossover_jax.exchange.lowering import row_at as row_at
from crossover_jax.exchange.lowering import static_channels as static_channels
from crossover_jax.exchange.lowering import traced_channels as traced_channels
from crossover_jax.exchange.wire import Wire
from crossover_jax.topology.pool import Pool
from crossover_jax.topology.tables import Table


def by_channels(
    arrays: list[Array],
    pieces: Pieces,
    channels: Channels,
    pool: Pool,
    axis: str,
    wire: str | None,
    in_flight: int | None = None,
) -> list[Array]:
    """Exchange segments by fixed permutations, with the signature of version 0.1."""
    return lowering.exchange_by_channels(
        arrays, pieces, channels, Transport(pool, axis, lambda _: Wire(wire)), in_flight
    )


def by_switch(
    arrays: list[Array], pieces: Pieces, row: Array, table: Table, pool: Pool, axis: str, wire: str | None
) -> list[Array]:
    """Exchange segments by permutations that `lax.switch` selects, with the signature of version 0.1."""
    return lowering.exchange_by_switch(arrays, pieces, row, table, Transport(pool, axis, lambda _: Wire(wire)))


def by_index(arrays: list[Array], pieces: Pieces, row: Array, pool: Pool, axis: str, wire: str | None) -> list[Array]:
    """Exchange segments by indexing the workers' values, with the signature of version 0.1."""
    return lowering.exchange_by_index(arrays, pieces, row, Transport(pool, axis, lambda _: Wire(wire)))
