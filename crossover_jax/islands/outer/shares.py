"""Computes each island's coefficient, or share, in the mean of the pseudo-gradients, and detects outliers. No I/O.

A site is the islands with the same label, and so the same data. Its planned weight is the sum of their weights, and is
divided among those of them that have sent a pseudo-gradient.
"""

import collections
import math
from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

from crossover_jax.exchange.changes import LEAST_RATIO
from crossover_jax.islands.protocol.heads import MIN_WEIGHT

MOST_MEMBERS = 256
NORM_EXPIRY_PATIENCES = 10  # a silent island's norm is used in outlier detection for this multiple of `patience`


class Participant(NamedTuple):
    """An island's last reported label, averaging weight and pseudo-gradient norm."""

    label: str  # islands with the same one have the same data; one without is a site of its own
    weight: float
    norm: float = 0.0  # the norm of its pseudo-gradient over the whole model; 0 if unknown
    is_unusual: bool = False  # the norm is far above its own earlier ones
    heard_at: float = math.inf


class Shares:
    """The weights and norms of all islands, as the island `name` knows them. `own()` returns its own entry.

    An island keeps its weight while it pauses, recovers or is late, and until it has been silent for `patience`.

    >>> shares = Shares("small", lambda: Participant("y", weight=2.0), now=lambda: 0.0, patience=60.0)
    >>> for name in "large-1", "large-2":
    ...     shares.hear(name, Participant("x", weight=49.0))
    >>> shares.in_mean(["small"]), shares.in_mean(["small", "large-1"])
    ({'small': 0.02}, {'small': 0.02, 'large-1': 0.98})
    """

    def __init__(self, name: str, own: Callable[[], Participant], now: Callable[[], float], patience: float):
        self._name = name
        self._own = own
        self._now = now
        self._patience = patience
        self._peers: dict[str, Participant] = {}  # replaced, not changed: the training loop reads it

    def hear(self, name: str, member: Participant) -> None:
        """Record a peer's latest averaging weight and pseudo-gradient norm."""
        peers = dict(self._peers)
        if name not in peers:  # a newcomer takes the place of an island of its site that is gone
            gone = [peer for peer in peers.keys() - self._recent_members().keys() if peers[peer].label == member.label]
            if gone or len(peers) >= MOST_MEMBERS:
                del peers[min(sorted(gone or peers), key=lambda peer: peers[peer].heard_at)]
        self._peers = peers | {name: member._replace(heard_at=self._now())}

    def record_contributor(self, name: str, weight: float) -> None:
        """Record the weight of an island that has contributed to a mean, and may be unable to reach this one."""
        if name != self._name:
            self.hear(name, self._peers.get(name, Participant("", weight))._replace(weight=weight))

    def record(self) -> dict[str, tuple[str, float, float]]:
        """Return label, weight and norm of each peer that is not gone, for a checkpoint."""
        return {name: peer[:3] for name, peer in self._recent_members().items() if name != self._name}

    def restore(self, record: Mapping[str, tuple[str, float, float]]) -> None:
        """Restore the peers of a checkpoint, so that they keep their weight while they restart too."""
        for name in sorted(record.keys() - self._peers.keys()):
            self.hear(name, Participant(*record[name]))

    def silence(self, peer: str) -> float:
        """Return the seconds since a peer was last heard of."""
        return self._now() - self._peers[peer].heard_at if peer in self._peers else math.inf

    @property
    def planned(self) -> float:
        """This island's share of a mean in which all take part, also those that are gone."""
        weight = self._own().weight
        return weight / (weight + sum(peer.weight for peer in self._peers.values()))

    def last_known_weight(self, name: str) -> float:
        return self._recent_members(math.inf).get(name, Participant("", MIN_WEIGHT)).weight

    def in_mean(self, senders: Collection[str]) -> dict[str, float]:
        """Return each sender's coefficient in the mean pseudo-gradient. A site without a sender counts as zeros."""
        known = self._recent_members(math.inf)
        members = self._recent_members() | {name: known.get(name, Participant("", MIN_WEIGHT)) for name in senders}
        sites = {name: member.label or (name,) for name, member in members.items()}
        planned: dict[object, float] = collections.defaultdict(float)
        sent: dict[object, float] = collections.defaultdict(float)
        for name, member in members.items():
            planned[sites[name]] += member.weight
            sent[sites[name]] += member.weight * (name in senders)
        total = sum(planned.values())
        return {name: planned[sites[name]] / total * (members[name].weight / sent[sites[name]]) for name in senders}

    @property
    def median_norm(self) -> float:
        """The weighted median of the islands' pseudo-gradient norms. Islands without any do not lower it."""
        members = sorted((x.norm, x.weight) for x in self._recent_members(NORM_EXPIRY_PATIENCES).values() if x.norm > 0)
        rest = sum(weight for _, weight in members) / 2
        for norm, weight in members:
            rest -= weight
            if rest <= 1e-6 * weight:
                return norm
        return 0.0

    def is_outlier(self, name: str) -> bool:
        """Return whether an island's pseudo-gradient is unusual for it, far above the median, and outweighs the rest.

        A healthy site may meet any two of these conditions. For example, a newcomer to a converged run is far above the
        median. So is a small site whose gradient balances that of a large one, but weight × norm is the same for both.
        """
        members = self._recent_members(NORM_EXPIRY_PATIENCES)
        bound = LEAST_RATIO * self.median_norm
        member = members.get(name)
        if member is None or not member.is_unusual or member.norm <= bound:
            return False
        return member.weight * member.norm > 2 * sum(x.weight * x.norm for x in members.values() if x.norm <= bound)

    def _recent_members(self, patiences: float = 1.0) -> dict[str, Participant]:
        """Return this island and the peers that were heard within `patiences` × `patience` seconds."""
        since = self._now() - patiences * self._patience
        return {name: peer for name, peer in self._peers.items() if peer.heard_at >= since} | {self._name: self._own()}
