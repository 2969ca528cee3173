"""Splits the parameters into segments for gossip, encodes them (`pack`), and applies those of peers (`add`).

A segment is the content of one message, and consists of boxes: rectangular slices of leaves.
"""

from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from crossover_jax._base.leaves import PyTree
from crossover_jax.exchange.cuts import Cut
from crossover_jax.exchange.wire import Wire, check_wire
from crossover_jax.islands.gossip import coding
from crossover_jax.islands.gossip.coding import Vector
from crossover_jax.islands.gossip.ledger import Arrival
from crossover_jax.islands.gossip.reference import make_reference, max_magnitude
from crossover_jax.islands.protocol.layout import PROTOCOL, Layout, Segment, digest
from crossover_jax.islands.transfer import boxes
from crossover_jax.islands.transfer.boxes import Box
from crossover_jax.islands.transfer.parameters import Parameters, named_sharding

SMALL_MODEL_MESSAGES = 4  # a model is small, and packed whole, if it fits into this number of maximum-size messages
Squares = dict[range, Any]  # ‖theirs − mine‖² of some segments


class _Group(NamedTuple):
    """Segments that share one compiled program for packing and one for adding. The programs take only `leaves`."""

    segments: range
    leaves: list[int]
    program: coding.Program
    shift: tuple[int, ...] | None  # the start of a large model's single box, passed as a traced argument


class Payload(Parameters):
    """Cuts and encodes a tree of parameters into segments for gossip, and applies those of peers.

    A segment is one vector of bits for each dtype of its leaves. With several hosts, it has one such vector for each
    row of `hosts`, and each host sends its own rows. What is sent is a copy, so the parameters may be donated to the
    next step. A small model has the segments of `cut`, and one program for all. A large one has segments of a bounded
    size that follow its leaves, each with a program that touches no other leaf.
    """

    def __init__(
        self,
        like: PyTree,
        cut: Cut,
        wire: str | None,
        reference: PyTree = None,
        base: str = "",
        is_seeded: bool = False,
    ):
        super().__init__(like)
        hosts = self.hosts
        check_wire(wire)
        self._wire = Wire(wire)
        self._reference = make_reference(
            reference, self.names, [leaf.shape for leaf in self.shapes], is_seeded=is_seeded
        )
        segments, self.is_large = self._cut(cut)
        self.vectors = [self._group_by_dtype(segment) for segment in segments]
        self._groups = self._make_groups(segments)
        identity = [PROTOCOL, self.model, wire, segments, *([hosts.rows, hosts.own] if hosts.count > 1 else [])]
        bits = [[(np.dtype(x.bits.dtype), len(hosts.own) * x.bits.size) for x in each] for each in self.vectors]
        base = digest([base, self._reference.digest]) if base or self._reference.digest else ""
        self.layout = Layout(self.model, digest(identity), bits, self.mixed, self.largest, base)
        self._largest = np.zeros(len(segments))  # each segment's largest magnitude when it was last packed

    def _cut(self, cut: Cut) -> tuple[list[list[Box]], bool]:
        """Cut the model into segments, each a list of leaf slices. Also return whether the model counts as large."""
        shapes = [leaf.shape for leaf in self.shapes]
        packings = cut.packings(self.names, self.shapes)
        if sum(leaf.size for leaf in self.shapes) <= SMALL_MODEL_MESSAGES * boxes.LARGEST_MESSAGE:
            segments = boxes.from_packings(packings, shapes)
            if all(sum(box.size for box in segment) <= boxes.LARGEST_MESSAGE for segment in segments):
                return segments, False
        # Sort leaves by shape, so that most segments have the same structure and share their compiled programs.
        order = sorted(range(len(shapes)), key=lambda i: (self.shapes[i].size, shapes[i], str(self.shapes[i].dtype)))
        return boxes.split_into_messages([[i] for i in order], shapes), True

    def _group_by_dtype(self, segment: Sequence[Box]) -> tuple[Vector, ...]:
        """Group the leaf slices of a segment into one vector for each dtype."""
        by_dtype: dict[Any, list[Box]] = {}
        for box in segment:
            by_dtype.setdefault(self.shapes[box.leaf].dtype, []).append(box)
        return tuple(
            Vector(tuple(same_dtype), dtype, self._wire, self.hosts.rows) for dtype, same_dtype in by_dtype.items()
        )

    def _make_groups(self, segments: Sequence[Sequence[Box]]) -> list[_Group]:
        """Assign the segments to compiled programs: one for all of a small model, or one for each of a large one."""
        if not self.is_large:
            return [self._make_group(range(len(segments)), None)]
        return [
            self._make_group(range(k, k + 1), segment[0].start if len(segment) == 1 else None)
            for k, segment in enumerate(segments)
        ]

    def _make_group(self, segments: range, shift: tuple[int, ...] | None) -> _Group:
        """Describe the program for these segments, with leaves renumbered so that equal segments share it."""
        leaves = list(dict.fromkeys(box.leaf for k in segments for vector in self.vectors[k] for box in vector.boxes))
        numbers = {leaf: number for number, leaf in enumerate(leaves)}

        def renumbered(vector: Vector) -> Vector:
            new_boxes = [Box(numbers[box.leaf], box.start if shift is None else (), box.shape) for box in vector.boxes]
            return vector._replace(boxes=tuple(new_boxes))

        return _Group(segments, leaves, tuple(tuple(map(renumbered, self.vectors[k])) for k in segments), shift)

    def _select_groups(self, segments: Collection[int] | None) -> list[_Group]:
        """Return the groups whose programs pack these segments; all groups for None."""
        if segments is None or not self.is_large:
            return self._groups
        return [self._groups[k] for k in sorted(segments)]

    def kinds(self) -> list[int]:
        """Return one representative segment for each distinct program that must be compiled."""
        kinds = {(group.program, *self._abstract_leaves(group)): group.segments.start for group in self._groups}
        return sorted(kinds.values())

    def _abstract_leaves(self, group: _Group) -> list[jax.ShapeDtypeStruct]:
        """Return the shapes, dtypes and shardings of a group's leaves."""
        return [self.shapes[i].update(sharding=self.shardings[i]) for i in group.leaves]

    def compile(self, k: int, *, donate: bool) -> None:
        """Compile the programs that pack and add segment `k` of `kinds`, for one host and the shardings of `like`."""
        group = self._groups[k]
        leaves = self._abstract_leaves(group)
        references = [self._reference.leaves[i] for i in group.leaves]
        self._packer(group, leaves, references).lower(leaves, references, group.shift).compile()
        bits = [tuple(vector.bits for vector in self.vectors[segment]) for segment in group.segments]
        fractions = np.zeros(len(bits), jnp.result_type(float))
        add = coding.adder(group.program, tuple(map(named_sharding, leaves)), donate)
        add.lower(leaves, bits, bits, fractions, group.shift).compile()

    def _packer(self, group: _Group, leaves: Sequence[Any], references: Sequence[Any]) -> jax.stages.Wrapped:
        """Return the jitted function that encodes a group's segments, for the shardings of these arrays."""
        shardings, reference_shardings = (tuple(map(named_sharding, arrays)) for arrays in (leaves, references))
        return coding.packer(group.program, shardings, reference_shardings, self.hosts.along)

    def pack(self, params: PyTree, wanted: Collection[int] | None = None) -> list[Segment | None]:
        """Encode the parameters as segments on the devices. Of a large model, those not `wanted` are None."""
        leaves = self.float_leaves(params)
        packed: list[Segment | None] = [None] * len(self.vectors)
        for group in self._select_groups(wanted):
            group_leaves = [leaves[i] for i in group.leaves]
            references = [self._reference.leaves[i] for i in group.leaves]
            bits = self.hosts.in_order(
                self._packer(group, group_leaves, references)(group_leaves, references, group.shift)
            )
            packed[group.segments.start : group.segments.stop] = bits
        return packed

    def add(
        self,
        params: PyTree,
        arrived: Sequence[Arrival],
        rounds: int = 1,
        agreed: Collection[int] | None = None,
        *,
        donate: bool = False,
    ) -> tuple[PyTree, Squares]:
        """Add each exchange's fraction × (theirs − mine) to the parameters, and return them with squared distances.

        The distances are the ‖theirs − mine‖² of each segment's first exchange. A segment has at most `rounds`
        exchanges. Several hosts must run the same programs, so they apply exactly `rounds` to each `agreed` segment,
        padded with zeros. With `donate` the leaves are changed in place; otherwise each changed leaf is copied once.

        A segment has at most `rounds` arrivals. To stay in step, several hosts add that many to each `agreed` segment,
        if need be zeros. With `donate` the leaves are changed in place; without it, those that change are copied once.
        """
        leaves = self.float_leaves(params)
        by_segment: dict[int, list[Arrival]] = {}
        for arrival in arrived:
            by_segment.setdefault(arrival.segment, []).append(arrival)
        copied: set[int] = set()
        squares: Squares = {}
        for group in self._select_groups(by_segment if self.hosts.count == 1 else agreed):
            arrivals = [by_segment.get(k, []) for k in group.segments]
            for turn in range(max(map(len, arrivals)) if self.hosts.count == 1 else rounds):
                group_leaves = [leaves[i] for i in group.leaves]
                in_place = donate or (self.is_large and copied.issuperset(group.leaves))
                add = coding.adder(group.program, tuple(map(named_sharding, group_leaves)), in_place)
                mine, theirs, fractions = self._exchange_operands(group, arrivals, turn)
                group_leaves, group_squares = self.hosts.in_order(
                    add(group_leaves, mine, theirs, fractions, group.shift)
                )
                squares.setdefault(group.segments, group_squares)
                copied.update(group.leaves)
                for i, leaf in zip(group.leaves, group_leaves, strict=True):
                    leaves[i] = leaf
        return self.with_leaves(params, leaves), squares

    def _exchange_operands(
        self, group: _Group, arrivals: Sequence[Sequence[Arrival]], turn: int
    ) -> tuple[list, list, Any]:
        """Collect our bits, the peer's and the mixing fraction of each segment's `turn`-th exchange, or zeros."""
        mine = []
        theirs = []
        fractions = []
        for k, segment_arrivals in zip(group.segments, arrivals, strict=True):
            if turn < len(segment_arrivals):
                arrival = segment_arrivals[turn]
            else:
                zeros = tuple(np.zeros(length, dtype) for dtype, length in self.layout.segments[k])
                arrival = Arrival(k, zeros, zeros)
            mine.append(tuple(map(self.hosts.with_rows, arrival.mine)))
            theirs.append(tuple(map(self.hosts.with_rows, arrival.theirs)))
            fractions.append(arrival.fraction)
        by_row = np.tile(fractions, len(self.hosts.own)).astype(jnp.result_type(float))
        return mine, theirs, self.hosts.with_rows(by_row)

    def references_on_host(self) -> list[np.ndarray | None]:
        """Copy the reference weights of the quantized leaves to the host. All hosts must call this."""
        return [
            self.hosts.copy_to_host([reference])[0] if reference is not None and self._wire.is_narrower(leaf) else None
            for leaf, reference in zip(self.shapes, self._reference.leaves, strict=True)
        ]

    def measure(self, params: PyTree) -> None:
        """Initialize each segment's magnitude with the largest parameter, since a large model is never packed whole."""
        if self.is_large:
            self._largest[:] = max_magnitude(self.float_leaves(params))

    def scale(self, segments: Sequence[Segment | None]) -> float:
        """Update and return the model's largest magnitude, by which implausible segments of peers are refused."""
        for k, segment in enumerate(segments):
            if segment is not None:
                self._largest[k] = self.largest(k, segment)
        # Deltas start at zero, so the reference weights set the minimum.
        return float(self._largest.max(initial=self._reference.largest))

    def mixed(self, k: int, offered: Segment, mine: Segment, theirs: Segment, fraction: float = 0.5) -> Segment:
        """Compute offered + fraction (theirs − mine) for an encoded segment on the host, to offer to the next peer."""
        return tuple(
            np.concatenate(
                [
                    vector.mixed(row, ours, others, fraction)
                    for row, ours, others in zip(*map(self._split_by_device, bits), strict=True)
                ]
            )
            for vector, *bits in zip(self.vectors[k], offered, mine, theirs, strict=True)
        )

    def largest(self, k: int, segment: Segment) -> float:
        """Return the largest magnitude among the numbers of segment `k`; NaN or infinite if one of them is."""
        vectors = zip(self.vectors[k], segment, strict=True)
        return float(
            np.max([vector.largest(row) for vector, bits in vectors for row in self._split_by_device(bits)], initial=0)
        )

    def _split_by_device(self, bits: np.ndarray) -> np.ndarray:
        return bits.reshape(len(self.hosts.own), -1)
