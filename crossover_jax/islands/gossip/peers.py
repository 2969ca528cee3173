"""Chooses the peers that an island asks for each segment, from random permutations of the live islands."""

import hashlib
from collections.abc import Collection, Sequence

import numpy as np

from crossover_jax.topology import latin, shuffle

TRIES = 4  # the maximum number of peers that are drawn for a segment


def deal(
    name: str, living: Sequence[str], num_segments: int, rng: np.random.Generator, one_way: Collection[str] = ()
) -> list[list[str]]:
    """Draw, for each segment, the peers that the island `name` asks in turn; none if it waits to be asked.

    While an island asks for a segment, it cannot accept requests for it. So for each segment a random half of the
    islands ask, and the others listen. Within a pair, the same island always asks for a given segment; otherwise each
    could find the other busy. The peers in `one_way` cannot dial this island, so it asks them for every segment.

    >>> [len(peers) for peers in deal("a", ["b"], 4, np.random.default_rng(0))]
    [0, 0, 1, 0]
    """
    if not living:
        return [[] for _ in range(num_segments)]
    ring = sorted([name, *living])
    count, seed = min(len(living), num_segments), int(rng.integers(1 << 31))
    peers = latin(len(ring), count, seed, tries=1).receive_from[:, 0, ring.index(name)]
    (rounds,) = shuffle(num_segments, count, period=1, seed=seed)
    dealt = []
    for segment, first in enumerate(rounds):
        order = [ring[peers[(first + attempt) % count]] for attempt in range(count)]
        share = len(_peers_to_ask(name, living, segment, one_way)) / len(living)
        dealt.append(_peers_to_ask(name, order, segment, one_way)[:TRIES] if rng.random() < share else [])
    return dealt


def redraw_peers(
    name: str, living: Sequence[str], segment: int, rng: np.random.Generator, one_way: Collection[str] = ()
) -> list[str]:
    """Draw new peers to ask, in random order, for one segment that has not been exchanged yet."""
    candidates = _peers_to_ask(name, [living[i] for i in rng.permutation(len(living))], segment, one_way)
    return candidates[:TRIES] if living and rng.random() < len(candidates) / len(living) else []


def _peers_to_ask(name: str, order: Sequence[str], segment: int, one_way: Collection[str]) -> list[str]:
    """Select the peers with which this island is the one to begin a segment's exchange."""
    return [peer for peer in order if peer in one_way or asks(name, peer, segment)]


def asks(one: str, other: str, segment: int) -> bool:
    """Return whether island `one` asks `other` for a segment; if not, `other` asks `one`."""
    pair = f"{segment} {min(one, other)} {max(one, other)}".encode()
    return bool(hashlib.sha256(pair).digest()[0] & 1) == (one < other)
