"""Runs gossip rounds on one worker's tree: packs it, and chooses the collectives that each round compiles to.

`Rounds.choose_lowering` is the one place that decides how a round is computed. The package's docstring defines pool,
round, table and wire.
"""

import dataclasses
import enum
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
    Transport,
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


class Lowering(enum.Enum):
    """The operations to which a gossip round compiles."""

    ALL_TO_ALL = enum.auto()  # one collective between all pairs of workers
    ALL_PAIRS = enum.auto()  # the same messages, as one permute for each shift
    IN_MEMORY = enum.auto()  # workers in one process read each other's leaves, without packing them
    INDEXING = enum.auto()  # simulated workers pick their peers' packed segments
    PERMUTES = enum.auto()  # fixed permutes, to which each step assigns the segments
    SWITCH = enum.auto()  # a conditional over the permutes, for each segment


BETWEEN_ALL_PAIRS = {Lowering.ALL_TO_ALL: "all_to_all", Lowering.ALL_PAIRS: "ppermute"}  # with their collectives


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
        lowerings = [self.choose_lowering(tree, axis, step) for step in steps]
        # Only the choice between permutes and a switch depends on the step.
        if collective := BETWEEN_ALL_PAIRS.get(lowerings[0]):
            for step in steps:
                tree = self._exchange_rows(tree, step, axis, collective, apply_change)
            return tree
        # Steps are arguments of the nested `shard_map`, which may not close over values that are traced outside.
        traced = {i: same_on_all_workers(step) for i, step in enumerate(steps) if not _is_static_step(step)}
        if lowerings[0] is Lowering.IN_MEMORY:
            step_arrays = [traced[i] if i in traced else jnp.int32(t % len(self.table)) for i, t in enumerate(steps)]
            exchange = partial(in_memory.exchange, self.pool, self.cut, self.table, self.wire, axis)
            return map_parts(exchange, tree, axis, self.leaves, self.specs, step_arrays)[0]
        in_turn = InTurn()  # orders the switches of different dtypes on CPU hosts

        def all_rounds(
            arrays: list[Array], pieces: Pieces, starts: tuple[int, ...], token: Array | None, traced: dict[int, Array]
        ) -> list[Array]:
            for i, step in enumerate(steps):
                make_wire = partial(make_message_wire, self.wire, arrays, pieces, starts)
                transport = Transport(self.pool, axis, make_wire, token)
                arrays = self._run_round(lowerings[i], arrays, pieces, traced.get(i, step), transport, in_turn)
            return arrays

        return map_packed_leaves(all_rounds, tree, self.cut, axis, self.leaves, self.specs, gradient_token(), traced)

    def computes_change(self, tree: PyTree) -> bool:
        """Return whether the gossip update can be computed on its own, by `change`, and applied later.

        That requires a round whose messages go between devices, and are all in flight at once.
        """
        lowering = self.choose_lowering(tree, axis_or_default(self.axis))
        if lowering is Lowering.PERMUTES:
            return self.in_flight is None and not are_devices_shared() and mesh_platform() != "cpu"
        return lowering in BETWEEN_ALL_PAIRS

    def change(self, tree: PyTree, step: Step) -> PyTree:
        """Compute the update that a gossip round adds to the leaves that it sends.

        While the messages are in flight, the exchange holds only their encoded form in memory.
        """
        axis = axis_or_default(self.axis)
        check_axis(axis, self.pool.num_workers)
        if collective := BETWEEN_ALL_PAIRS.get(self.choose_lowering(tree, axis, step)):
            return self._exchange_rows(tree, step, axis, collective, lambda x, change: change)
        static_row = self._static_row(step)
        traced = same_on_all_workers(step) if static_row is None else None

        def changes(
            arrays: list[Array], pieces: Pieces, starts: tuple[int, ...], token: Array | None, step: Array | None
        ) -> list[Array]:
            channels = traced_channels(self.table, step) if static_row is None else static_channels(static_row)
            make_wire = partial(make_message_wire, self.wire, arrays, pieces, starts)
            return change_by_channels(arrays, pieces, channels, Transport(self.pool, axis, make_wire, token))

        return map_packed_leaves(changes, tree, self.cut, axis, self.leaves, self.specs, gradient_token(), traced)

    def choose_lowering(self, tree: PyTree, axis: str, step: Step | None = None) -> Lowering:
        """Return how a round on this tree is computed. Without a `step`, the answer holds for a traced one."""
        values = jax.tree.leaves(tree)
        sent_leaves = [values[i] for i in sent_leaf_indices(tree, self.leaves)]
        has_channels = is_channels(self.table, self.cut)
        if not is_simulated(axis):
            # Two workers need only one permute, which takes half the memory of an all-to-all.
            has_several_permutes = self.pool.num_workers > 2 or len({leaf.dtype for leaf in sent_leaves}) > 1
            would_stall = has_several_permutes and gradient_token() is not None and needs_single_collective()
            wants_all_to_all = self.collective == "all_to_all" or (self.collective is None and would_stall)
            if (wants_all_to_all or self.all_pairs) and self._routes:
                return Lowering.ALL_TO_ALL if wants_all_to_all else Lowering.ALL_PAIRS
        if in_memory.is_applicable(sent_leaves, self.cut, self.wire, axis, has_channels):
            return Lowering.IN_MEMORY
        if is_simulated(axis):
            return Lowering.INDEXING
        return Lowering.PERMUTES if has_channels or _is_static_step(step) else Lowering.SWITCH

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
        self, lowering: Lowering, arrays: list[Array], pieces: Pieces, step: Step, transport: Transport, in_turn: InTurn
    ) -> list[Array]:
        """Run one gossip round on packed arrays: by indexing, by static permutes, or by a `lax.switch`."""
        table, static_row = self.table, self._static_row(step)
        if lowering is Lowering.INDEXING:
            row = row_at(table, step) if static_row is None else jnp.asarray(static_row)
            return exchange_by_index(arrays, pieces, row, transport, may_skip=bool(table.min() < 0))
        if lowering is Lowering.PERMUTES:
            channels = traced_channels(table, step) if static_row is None else static_channels(static_row)
            return exchange_by_channels(arrays, pieces, channels, transport, self.in_flight)
        return in_turn(exchange_by_switch, arrays, pieces, row_at(table, step), table, transport)


def _is_static_step(step: Step | None) -> bool:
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
