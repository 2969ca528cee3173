"""Runs gossip rounds on one worker's tree: packs it, and chooses the collectives that each round compiles to.

The main path leads from `Rounds.at_steps` through `_run_round` to the permutes of `lowering`. Two special cases branch
off first: an exchange between all pairs of workers (`all_to_all`), and workers in one process (`in_memory`). The
package's docstring defines pool, round, table and wire.
"""

import dataclasses
from collections.abc import Callable, Sequence
from functools import cached_property, partial

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array

from crossover_jax._base.axes import (
    are_devices_shared,
    axis_or_default,
    check_axis,
    is_simulated,
    mesh_platform,
    same_on_all_workers,
    vary,
)
from crossover_jax._base.leaves import PyTree, contains_node, is_masked
from crossover_jax._jaxpr.sharded_vmap import refuse_sharded_vmap
from crossover_jax.backends.cpu_hosts import InTurn
from crossover_jax.backends.gpus import gradient_token, needs_single_collective
from crossover_jax.exchange import in_memory
from crossover_jax.exchange.all_to_all import COLLECTIVES, Routes, apply_change, exchange_rows, find_routes
from crossover_jax.exchange.cuts import Cut
from crossover_jax.exchange.intervals import Step
from crossover_jax.exchange.lowering import (
    Pieces,
    change_by_channels,
    exchange_by_channels,
    exchange_by_index,
    exchange_by_switch,
    make_message_wire,
    row_at,
    static_channels,
    traced_channels,
)
from crossover_jax.exchange.packing import Leaves, map_packed_leaves, map_parts, sent_leaf_indices
from crossover_jax.exchange.wire import Wire
from crossover_jax.topology.pool import Pool
from crossover_jax.topology.tables import Table


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class Rounds:
    """The callable that runs a gossip exchange. Its fields are the checked arguments of `gossip` and `crossover`."""

    pool: Pool
    cut: Cut
    table: Table
    axis: str | None
    leaves: Leaves
    specs: PyTree
    wire: Wire
    in_flight: int | None
    all_pairs: bool = False
    collective: str | None = None

    def __post_init__(self) -> None:
        if self.collective not in (None, *COLLECTIVES):
            raise ValueError(f"`collective` must be None or one of {', '.join(COLLECTIVES)}, got {self.collective!r}.")
        if self.collective == "all_to_all" and self.pool.num_workers > 1 and self._routes is None:
            raise ValueError(
                "`collective` must be None or 'ppermute' unless each worker sends equally much to all others at once, "
                "got 'all_to_all': pass `all_pairs=True`, and leave out `in_flight`."
            )

    @cached_property
    def _routes(self) -> Routes | None:
        """The plan for sending a step's segments as one all-to-all, or None if that is impossible."""
        return find_routes(self.pool, self.cut, self.table) if self.in_flight is None else None

    def __call__(self, tree: PyTree, step: Step) -> PyTree:
        """Average the tree with this step's peers."""
        return self.at_steps(tree, [step])

    def at_steps(self, tree: PyTree, steps: Sequence[Step]) -> PyTree:
        """Apply the gossip rounds of several steps to a tree, packing it only once."""
        axis = axis_or_default(self.axis)
        check_axis(axis, self.pool.num_workers)
        refuse_sharded_vmap(axis)
        if collective := self._choose_collective(tree, axis):
            for step in steps:
                tree = self._exchange_rows(tree, step, axis, collective, apply_change)
            return tree
        # Steps are arguments of the nested `shard_map`, which may not close over values that are traced outside.
        traced = {i: same_on_all_workers(step) for i, step in enumerate(steps) if not _is_static_step(step)}
        values = jax.tree.leaves(tree)
        sent_leaves = [values[i] for i in sent_leaf_indices(tree, self.leaves)]
        if in_memory.is_applicable(sent_leaves, self.cut, self.wire, axis, is_channels(self.table, self.cut)):
            step_arrays = [traced[i] if i in traced else jnp.int32(t % len(self.table)) for i, t in enumerate(steps)]
            exchange = partial(in_memory.exchange, self.pool, self.cut, self.table, self.wire, axis)
            return map_parts(exchange, tree, axis, self.leaves, self.specs, step_arrays)[0]
        in_turn = InTurn()  # orders the switches of different dtypes on CPU hosts

        def all_rounds(
            arrays: list[Array], pieces: Pieces, starts: tuple[int, ...], token: Array | None, traced: dict[int, Array]
        ) -> list[Array]:
            for i, step in enumerate(steps):
                arrays = self._run_round(arrays, pieces, starts, traced.get(i, step), axis, token, in_turn)
            return arrays

        return map_packed_leaves(all_rounds, tree, self.cut, axis, self.leaves, self.specs, gradient_token(), traced)

    def computes_change(self, tree: PyTree) -> bool:
        """Return whether the gossip update can be computed on its own, by `change`, and applied later.

        That requires a round whose messages go between devices, and are all in flight at once.
        """
        axis = axis_or_default(self.axis)
        if self._choose_collective(tree, axis):
            return True
        if is_simulated(axis) or are_devices_shared() or mesh_platform() == "cpu":
            return False
        return is_channels(self.table, self.cut) and self.in_flight is None

    def change(self, tree: PyTree, step: Step) -> PyTree:
        """Compute the update that a gossip round adds to the leaves that it sends.

        While the messages are in flight, the exchange holds only their encoded form in memory.
        """
        axis = axis_or_default(self.axis)
        check_axis(axis, self.pool.num_workers)
        if collective := self._choose_collective(tree, axis):
            return self._exchange_rows(tree, step, axis, collective, lambda x, change: change)
        static_row = self._static_row(step)
        traced = same_on_all_workers(step) if static_row is None else None

        def changes(
            arrays: list[Array], pieces: Pieces, starts: tuple[int, ...], token: Array | None, step: Array | None
        ) -> list[Array]:
            channels = traced_channels(self.table, step) if static_row is None else static_channels(static_row)
            make_wire = partial(make_message_wire, self.wire, arrays, pieces, starts)
            return change_by_channels(arrays, pieces, channels, self.pool, axis, make_wire, token)

        return map_packed_leaves(changes, tree, self.cut, axis, self.leaves, self.specs, gradient_token(), traced)

    def _choose_collective(self, tree: PyTree, axis: str) -> str | None:
        """Choose "all_to_all" or "ppermute" for an exchange between all pairs, or None for ordinary gossip."""
        if is_simulated(axis):
            return None
        values = jax.tree.leaves(tree)
        dtypes = {values[i].dtype for i in sent_leaf_indices(tree, self.leaves)}
        # Two workers need only one permute, which takes half the memory of an all-to-all.
        has_several_permutes = self.pool.num_workers > 2 or len(dtypes) > 1
        would_stall = has_several_permutes and gradient_token() is not None and needs_single_collective()
        if self.collective == "all_to_all" or (self.collective is None and would_stall):
            return "all_to_all" if self._routes else None
        return "ppermute" if self.all_pairs and self._routes else None

    def _exchange_rows(
        self, tree: PyTree, step: Step, axis: str, collective: str, combine: Callable[[Array, Array], Array]
    ) -> PyTree:
        """Run a gossip round between all pairs of workers, and replace each sent leaf by `combine(leaf, update)`."""
        assert self._routes is not None
        exchange = partial(exchange_rows, routes=self._routes, wire=self.wire, axis=axis, collective=collective)

        def on_device(names: list[str], parts: list[Array], step: Array, token: Array | None) -> list[Array]:
            parts = [vary(part, axis) for part in parts]
            packings = self.cut.packings(names, parts, is_part=contains_node(tree, is_masked))
            return list(map(combine, parts, exchange(parts, packings, step, token)))

        if _are_rows_equal(self.table):
            step = 0
        step = jnp.int32(step % len(self.table)) if _is_static_step(step) else same_on_all_workers(step)
        return map_parts(on_device, tree, axis, self.leaves, self.specs, step, gradient_token())[0]

    def _static_row(self, step: Step) -> np.ndarray | None:
        """Return which permutation each segment takes at this step, or None if that is unknown while tracing."""
        if _is_static_step(step):
            return self.table[int(step) % len(self.table)]
        return self.table[0] if _are_rows_equal(self.table) else None

    def _run_round(
        self,
        arrays: list[Array],
        pieces: Pieces,
        starts: tuple[int, ...],
        step: Step,
        axis: str,
        token: Array | None,
        in_turn: InTurn,
    ) -> list[Array]:
        """Run one gossip round on packed arrays: by indexing, by static permutes, or by a `lax.switch`."""
        table, pool = self.table, self.pool
        static_row = self._static_row(step)
        make_wire = partial(make_message_wire, self.wire, arrays, pieces, starts)
        if is_simulated(axis):
            row = row_at(table, step) if static_row is None else jnp.asarray(static_row)
            return exchange_by_index(arrays, pieces, row, pool, axis, make_wire, may_skip=bool(table.min() < 0))
        if static_row is not None or is_channels(table, self.cut):
            channels = traced_channels(table, step) if static_row is None else static_channels(static_row)
            return exchange_by_channels(arrays, pieces, channels, pool, axis, make_wire, self.in_flight, token)
        return in_turn(exchange_by_switch, arrays, pieces, row_at(table, step), table, pool, axis, make_wire)


def _is_static_step(step: Step) -> bool:
    return isinstance(step, int | np.integer)


def is_channels(table: Table, cut: Cut) -> bool:
    """Return whether `gossip` with this table and cut compiles to static permutes, without a conditional.

    For that, every row must use each round as often as the first row does.

    >>> from crossover_jax import by_size
    >>> from crossover_jax.topology import sample, shuffle
    >>> [is_channels(table, by_size(8)) for table in (shuffle(8, 4), shuffle(8, 7), sample(8, 4))]
    [True, False, False]
    """
    return _are_rows_equal(table) or (cut.is_equal and _are_rows_equal(np.sort(table, axis=1)))


def _are_rows_equal(table: Table) -> bool:
    return bool((table == table[0]).all())
