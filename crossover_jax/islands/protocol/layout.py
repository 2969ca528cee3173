"""The hashes by which islands check that they are compatible, and the byte layout of gossip messages.

A segment is a slice of the parameters that is sent in one message.
"""

import hashlib
import json
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

PROTOCOL = 4
Segment = tuple[Any, ...]  # as encoded for the wire: one vector of bits for each dtype
# (segment, offered, mine, theirs, fraction) -> offered + fraction (theirs − mine), as encoded for the wire
Mixed = Callable[[int, Segment, Segment, Segment, float], Segment]


class Layout(NamedTuple):
    """The hashes that must match between islands, and the byte layout of each encoded segment."""

    model: str  # digest of names, shapes and dtypes
    fingerprint: str  # digest of the model, cut, wire and protocol
    segments: Sequence[Sequence[tuple[np.dtype, int]]] = ()  # dtype and length of each vector that is gossiped
    mixed: Mixed = lambda segment, offered, *_: offered
    # Returns a segment's largest magnitude, which is not finite if any of its values is not.
    largest: Callable[[int, Segment], float] = lambda *_: 0.0
    base: str = ""  # digest of what is never sent but must be equal: a frozen model, the reference weights of deltas

    def size(self, segment: int) -> int:
        """Return the bytes of an encoded segment."""
        return sum(dtype.itemsize * length for dtype, length in self.segments[segment])

    def split(self, segment: int, body: bytearray) -> Segment:
        """Split the body of a message into a segment's vectors, one for each dtype."""
        parts, start = [], 0
        for dtype, length in self.segments[segment]:
            parts.append(np.frombuffer(body, dtype, length, start))
            start += dtype.itemsize * length
        return tuple(parts)

    def scale(self, segments: Sequence[Segment]) -> float:
        """Return the largest magnitude in all segments."""
        return max(self.largest(k, bits) for k, bits in enumerate(segments))

    def problem(self, segment: int, theirs: Segment, scale: float, limit: float) -> str:
        """Return why a received segment is refused, as the end of a sentence; empty if its values are plausible."""
        largest = self.largest(segment, theirs)
        # Compared with our whole model, not with this segment: one that is still zero may change completely.
        if np.isfinite(largest) and largest <= magnitude_limit(scale, limit):
            return ""
        return (
            f"must be finite and at most {limit:g} times as large as our parameters, {scale:.3g}, and has {largest:g}"
        )


def magnitude_limit(scale: float, factor: float) -> float:
    """Return the largest magnitude that is accepted from a peer, if the largest own parameter has magnitude `scale`.

    Parameters that are all zero, as some are before their first step, say nothing about the scale. They count as 1.
    """
    return factor * (scale or 1.0)


def digest(value: Any) -> str:
    """Return a short hash of something that must be the same on both sides."""
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:16]
