"""Decides whether two states of a run may be averaged, or one is stale and must be replaced by the other.

States are compared by their counts: the samples that they have trained on, by life ("name@incarnation").
"""

from collections.abc import Iterable, Mapping
from typing import Any, TypeGuard

from crossover_jax.islands.network.stream import Head
from crossover_jax.islands.protocol.clock import Clock
from crossover_jax.islands.protocol.heads import as_dict
from crossover_jax.islands.protocol.layout import digest

Counts = Mapping[str, float]
LEAD_FACTOR = 2  # a state is stale if another has trained more than this factor as much since they diverged
GRACE_STEPS = 8  # steps after a restore that are not counted, because islands that start together do not step together
MAX_BRANCHES = 64  # the number of related branches that are remembered


def is_stale(counts: Counts, other: Counts) -> bool:
    """Return whether a state with the sample `counts` is so far behind one with `other` that it must be replaced.

    >>> evening, night = {"a@1": 10, "b@1": 10}, {"a@1": 9, "b@1": 70}
    >>> is_stale(evening, night), is_stale(night, evening), is_stale(evening | {"a@2": 40}, night)
    (True, False, False)
    """
    return lead(other, counts) > LEAD_FACTOR * lead(counts, other)


def lead(counts: Counts, other: Counts) -> float:
    """Return how many samples `counts` has that `other` lacks."""
    return sum(max(count - other.get(life, 0.0), 0.0) for life, count in counts.items())


def summarize_counts(clock: Counts, held: Counts) -> Head:
    """Return header fields with the known sample counts, "clock", and those that a state has "held", if they differ."""
    differing = {life: held.get(life, 0) for life, count in clock.items() if held.get(life) != count}
    return {"clock": clock, "held": differing}


def parse_counts(head: Head) -> Counts:
    """Return the sample counts that a peer's state has trained on, from the fields of `summarize_counts`."""
    clock = Clock()
    clock.merge(as_dict(head.get("clock")) | as_dict(head.get("held")))
    return clock.counts


def parse_branches(head: Head) -> list[int]:
    """Return the ids of the training histories that a peer's state may be averaged with."""
    value = head.get("branches")
    return list(filter(_is_valid_branch_id, value[-MAX_BRANCHES:])) if isinstance(value, list) else []


def _is_valid_branch_id(value: Any) -> TypeGuard[int]:
    return isinstance(value, int) and 0 < value < 1 << 48


class Lineage:
    """The training history of an island's state, which decides with which peers it may be averaged.

    A state from the seed or a checkpoint begins a *branch*, which has an integer id. A state from a peer continues the
    peer's branch. Branches become *related* once their islands have compared sample counts and found neither state
    stale. Until then the islands do not exchange, nor merge their clocks, which would hide who is behind. Related
    islands all adopt the smallest of their ids.

    The training thread owns `counts`. The network thread owns the branches and `overtaken_by`. Only an island's first
    host compares; on the other hosts, the training thread calls `relate` with the first host's branch.
    """

    def __init__(self) -> None:
        self.branch = 0  # 0 means no branch, as for an observer
        self.branches: list[int] = []  # the related ones, the latest last
        self.counts: Counts = {}  # the samples that this state has trained on; the clock may know of more
        self.overtaken_by = ""  # the peer whose state must replace this one
        self._grace = 0

    def fork(self, life: str, counts: Counts, *, is_restored: bool) -> None:
        """Begin a new training history, a branch, from a seed or a checkpoint with these sample counts."""
        self.branch = int(digest([life, self.branch, sum(counts.values())])[:12], 16)
        self.branches = [self.branch]
        self.counts = counts
        self._grace = GRACE_STEPS if is_restored else 0

    def adopt(self, branches: list[int], counts: Counts) -> None:
        """Take over the branches and sample counts of a peer whose state has replaced this island's."""
        self.branches = branches or [self.branch]
        self.branch = min(self.branches)
        self.counts = counts
        self._grace = 0

    def relate(self, branches: Iterable[int]) -> None:
        """Record that this island's state may be averaged with the states of these branches."""
        related = list(dict.fromkeys([*self.branches, *branches]))
        self.branch = min(related, default=0)
        related.sort(key=lambda branch: branch == self.branch)
        self.branches = related[-MAX_BRANCHES:]

    def forget_overtaking(self) -> None:
        """Forget that a peer was far ahead, once the island has joined with the best state that it could get."""
        self.overtaken_by = ""

    def advance(self, counts: Counts, *, has_trained: bool) -> None:
        """Update the state's sample counts, except in the first steps after a checkpoint."""
        if self._grace:
            self._grace -= has_trained
        else:
            self.counts = counts

    def is_related(self, head: Head) -> bool:
        """Return whether the state of a message's sender is known to be safe to average with this island's."""
        return not self.branch or not head.get("branch") or head["branch"] in self.branches

    def summary(self, clock: Counts) -> Head:
        """Return the header fields by which a peer compares its training progress with this state's."""
        return summarize_counts(clock, self.counts) | {"branches": self.branches}

    def compare(self, ours: Head, theirs: Head) -> None:
        """Mark this state as stale, or relate it to the peer's if neither is stale.

        The peer has the same two summaries, so it draws the matching conclusion.
        """
        if set(parse_branches(ours)).isdisjoint(parse_branches(theirs)):
            if is_stale(parse_counts(ours), parse_counts(theirs)):
                if not theirs.get("idle"):  # an idle peer could not send its state
                    self.overtaken_by = theirs["from"]
                return
            if is_stale(parse_counts(theirs), parse_counts(ours)):
                return
        self.relate(parse_branches(theirs))
