"""Divides a tree of parameters into segments, the parts that are sent together. Such a division is a *cut*.

The leaves to send are packed into one vector per dtype; a cut says in which order, and where the vector is cut.
"""

import dataclasses
import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from crossover_jax._base.checks import at_least
from crossover_jax._base.leaves import PyTree, drop_static_leaves, flatten, travels


class Packing(NamedTuple):
    """The layout of one dtype's leaves in segments.

    The leaves whose indices are in `leaves` are concatenated in that order, and the vector is cut at `bounds`. The
    leaves in `split` are sliced directly, without packing (`by_rows`).

    `bounds` has one entry more than there are segments. The last bound may lie beyond the last element: the rest is
    padding. Each entry of `split` is (leaf index, sliced dimension, length of one segment's slice).
    """

    leaves: tuple[int, ...]
    bounds: tuple[int, ...]
    split: tuple[tuple[int, int, int], ...] = ()

    def pieces(self) -> list[tuple[int, tuple[int, ...]]]:
        """Return, for each array that is exchanged, the dimension along which it is cut and its segments' bounds.

        The packed vector comes first, if there is one. Split leaves follow, with the shape `[1, ...]`.
        """
        segments = len(self.bounds) - 1
        cut = [(1 + dimension, tuple(range(0, segments * part + 1, part))) for _, dimension, part in self.split]
        return [(0, self.bounds)] * bool(self.leaves) + cut


@dataclasses.dataclass(frozen=True)
class Cut:
    """How a tree is divided into `num_segments` parts; made by `whole`, `by_size` and `by_module`.

    `segment_of_name` maps the name of a leaf, "layers/0/kernel", to its segment. Without it the packed vector is cut
    into equal parts, at multiples of `align` elements if that adds less than 1/64 of padding. With `by_rows`, large
    leaves are not packed into the vector.

    >>> Cut(2, lambda name: int(name == "head")).segment_of({"body": np.zeros(2), "head": np.zeros(1)})
    {'body': array([0, 0]), 'head': array([1])}
    """

    num_segments: int
    segment_of_name: Callable[[str], int] | None = None
    align: int = 1024
    by_rows: bool = False
    may_pad: bool = False  # whether a tree may have fewer elements than there are segments, as a single scalar has

    @property
    def is_equal(self) -> bool:
        """Whether all segments of one packed vector have the same length."""
        return self.segment_of_name is None

    def packings(self, names: Sequence[str], leaves: Sequence[Any], *, is_part: bool = False) -> list[Packing]:
        """Lay the leaves out in segments, and return one layout per dtype.

        Raises `ValueError` if there are fewer elements than segments, unless `may_pad` is set or `is_part` says that
        the leaves are only a subset of the model.
        """
        sizes = [math.prod(np.shape(leaf)) for leaf in leaves]
        total = sum(sizes)
        if total and self.num_segments > total and not (is_part or self.may_pad):
            raise ValueError(
                f"`cut` must make at most as many segments as elements travel (from each device), {total}, but it "
                f"makes {self.num_segments}: pass `cut=by_size(k)` with fewer, or `whole()`."
            )
        groups: dict[Any, list[int]] = {}
        for i, leaf in enumerate(leaves):
            groups.setdefault(leaf.dtype, []).append(i)
        if self.segment_of_name is None:
            return [self._pack_equal(group, sizes, leaves) for group in groups.values()]
        segments = [self.segment_of_name(name) for name in names]
        return [self._pack_named(group, segments, sizes) for group in groups.values()]

    def _pack_equal(self, group: list[int], sizes: list[int], leaves: Sequence[Any]) -> Packing:
        """Lay out the leaves of one dtype in segments of equal length."""
        split = {i: d for i in group if (d := self._split_dimension(np.shape(leaves[i]))) is not None}
        group = [i for i in group if i not in split]
        size, count = sum(sizes[i] for i in group), self.num_segments
        align = self.align if size >= 64 * count * self.align else 1
        length = -(-size // (count * align)) * align
        bounds = tuple(range(0, count * length + 1, length)) if length else (0,) * (count + 1)
        parts = tuple((i, d, np.shape(leaves[i])[d] // count) for i, d in split.items())
        return Packing(tuple(group), bounds, parts)

    def _split_dimension(self, shape: tuple[int, ...]) -> int | None:
        """Return the first dimension along which a leaf splits evenly into segments, or None to pack the leaf.

        Leaves of fewer than `align` elements per segment are always packed.
        """
        if not self.by_rows or math.prod(shape) < self.num_segments * self.align:
            return None
        return next((d for d, length in enumerate(shape) if length % self.num_segments == 0), None)

    def _pack_named(self, group: list[int], segments: list[int], sizes: list[int]) -> Packing:
        """Lay out the leaves of one dtype so that each lies whole in the segment that its name chooses."""
        lengths = np.zeros(self.num_segments, int)
        for i in group:
            lengths[segments[i]] += sizes[i]
        return Packing(tuple(sorted(group, key=lambda i: segments[i])), (0, *np.cumsum(lengths).tolist()))

    def segment_of(self, tree: PyTree) -> PyTree:
        """Return the segment index of every element of every leaf, and −1 for leaves that are not sent.

        Use it for a reference in numpy: element e of segment s is mixed by the matrix of round `table[t, s]`.

        >>> by_size(2).segment_of({"w": np.zeros((2, 2)), "b": np.zeros(2)})
        {'b': array([0, 0]), 'w': array([[0, 1], [1, 1]])}
        """
        names, leaves, treedef = flatten(drop_static_leaves(tree))
        segments = [np.full(np.shape(leaf), -1) for leaf in leaves]
        sent = [i for i, leaf in enumerate(leaves) if travels(leaf)]
        for packing in self.packings([names[i] for i in sent], [leaves[i] for i in sent]):
            element_segments = np.repeat(np.arange(self.num_segments), np.diff(packing.bounds))
            start = 0
            for i in packing.leaves:
                leaf = segments[sent[i]]
                leaf[...] = element_segments[start : start + leaf.size].reshape(leaf.shape)
                start += leaf.size
            for i, d, part in packing.split:
                row_segments = np.repeat(np.arange(self.num_segments), part)
                segments[sent[i]][...] = row_segments.reshape(-1, *[1] * (segments[sent[i]].ndim - d - 1))
        return treedef.unflatten(segments)


def check_cut(cut: Any) -> None:
    """Raise `ValueError` unless `cut` is a `Cut`."""
    if not isinstance(cut, Cut):
        raise ValueError(f"`cut` must be a `Cut`, as `by_size(8)`, got {cut}.")


def whole() -> Cut:
    """Make a single segment, so that the whole model goes to the same peer, as in SGP (arXiv:1811.10792).

    Returns:
      A `Cut`, for `gossip` or `crossover`.

    >>> whole().segment_of({"w": np.zeros(3)})
    {'w': array([0, 0, 0])}
    """
    return Cut(1)


def by_size(num_segments: int, *, align: int = 1024) -> Cut:
    """Cut the flattened model into `num_segments` equal segments, whose exchange compiles without conditionals.

    Args:
      num_segments: how many messages the model is cut into.
      align: in elements: cuts at multiples of 1024 spare the TPU compiler a copy of every segment.

    Returns:
      A `Cut`, for `gossip` or `crossover`.

    Raises `ValueError` for fewer than one segment or element.

    >>> by_size(3).segment_of({"w": np.zeros(6)})
    {'w': array([0, 0, 1, 1, 2, 2])}
    """
    at_least(1, num_segments=num_segments, align=align)
    return Cut(num_segments, align=align)


def by_rows(num_segments: int, *, align: int = 1024) -> Cut:
    """Cut every large leaf into `num_segments` equal slices, so that an exchange need not concatenate the model.

    A leaf of at least `align` elements per segment is cut along its first dimension that `num_segments` divides; all
    other leaves are packed and cut as in `by_size`. This cut needs the least memory on TPUs with `in_flight=k`
    (docs/design.md), and the least time on CPUs with 1.

    Args:
      num_segments: how many messages the model is cut into.
      align: as in `by_size`.

    Returns:
      A `Cut`, for `gossip` or `crossover`.

    Raises `ValueError` as `by_size` does.

    >>> cut = by_rows(2, align=2)
    >>> cut.segment_of({"w": np.zeros((4, 2)), "b": np.zeros(3)})["w"].tolist()
    [[0, 0], [0, 0], [1, 1], [1, 1]]
    """
    return dataclasses.replace(by_size(num_segments, align=align), by_rows=True)


def by_module(tree: PyTree, depth: int | Callable[[str], str] = 1) -> Cut:
    """Cut the model at module boundaries: the parameters of one module, `depth` levels down, are sent together.

    Levels count from the first at which names differ: "params/Dense_0/kernel" and "params/Dense_1/kernel" are two
    segments.

    Args:
      tree: the tree to be sent, as one worker's arrays or shapes.
      depth: a number of levels, or a function from a leaf's name, "layer1/0/conv1/kernel", to that of its segment.

    Returns:
      A `Cut`, for `gossip` or `crossover`. Its segments are numbered in the order of the leaves.

    Raises `ValueError` for a depth below 1. Reference: Crossover-SGD, arXiv:2012.15198, segment-wise model exchange.

    >>> params = {"stem": {"kernel": np.zeros(3)}, "head": {"kernel": np.zeros(2), "bias": np.zeros(1)}}
    >>> cut = by_module(params)
    >>> cut.num_segments, cut.segment_of(params)["stem"]["kernel"]
    (2, array([1, 1, 1]))
    """
    names, leaves, _ = flatten(drop_static_leaves(tree))
    names = [name for name, leaf in zip(names, leaves, strict=True) if travels(leaf)]
    if not callable(depth):
        at_least(1, depth=depth)
        levels = zip(*(name.split("/")[:-1] for name in names), strict=False)
        depth += len([*itertools.takewhile(lambda level: len(set(level)) == 1, levels)])
    module_name = depth if callable(depth) else lambda name: "/".join(name.split("/")[:-1][:depth] or [name])
    modules = {module: i for i, module in enumerate(dict.fromkeys(map(module_name, names)))}

    def segment_of_name(name: str) -> int:
        if module_name(name) not in modules:
            raise ValueError(
                f"leaf {name!r} is in none of the modules of this cut, {list(modules)}: cut the very tree that travels."
            )
        return modules[module_name(name)]

    return Cut(len(modules), segment_of_name)
