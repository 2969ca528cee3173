"""Computes each island's step rate and averaging weight, so that unequal sites minimize a common loss.

Islands with the same data form one site. The objective is Σ share × loss over the sites. An island's influence on the
weighted mean of all models is its averaging weight times its steps per second. So its weight must be its share divided
by its step rate.

`weighting` defines the shares: "data" by each site's amount of data, "speed" by throughput, and otherwise equal for all
sites. The clock counts the examples that all islands together have trained on.
"""

import collections
from collections.abc import Collection, Mapping
from typing import NamedTuple

from crossover_jax.islands.membership.census import PAUSED, Entry

LONGEST_PAUSE = 10.0  # seconds after a step; a longer pause would delay the reaction to SIGTERM
# The range of each statistic that a peer reports.
BOUNDS = {
    "examples": (1, 1e13),
    "terms_per_example": (1e-6, 1e7),
    "weight": (1e-6, 1e6),
    "batch_size": (1, 1e7),
    "step_seconds": (0, 1e5),
    "trained": (0, 1e18),
}


class Member(NamedTuple):
    """The data size, speed and status that one island reports to its peers."""

    site: str  # the digest of its data
    examples: float  # in its data
    terms_per_example: float  # of the loss, such as trained tokens
    weight: float  # the user's factor
    batch_size: float
    step_seconds: float = 0.0  # with evaluations and saves, without pauses; 0 until it is measured
    trained: float = 0.0  # examples, over all its restarts
    absence: float = 0.0  # seconds
    goodput: float = 1.0  # DiLoCo only: the fraction of its examples that reach the global parameters
    paused: float = 0.0  # 1 while it evaluates or saves
    waiting: float = 0.0  # 1 while it waits for a site that has paused for too long
    resets: float = 0.0  # how often its parameters were reset after a rejected pseudo-gradient, since it started


class Pace(NamedTuple):
    """How much one step of an island counts, and how long the island sleeps after it."""

    delivered: float  # examples that a step adds to the clock; less than the batch size if data are repeated
    weight: float  # its averaging weight
    pause: float  # seconds after a step


def parse_members(entries: Mapping[str, Entry]) -> dict[str, Member]:
    """Parse the statistics that islands report, skipping islands with missing or out-of-range values."""
    members = {}
    for name, entry in entries.items():
        if all(low <= entry.figures.get(key, -1) <= high for key, (low, high) in BOUNDS.items()):
            statistics = {
                key: entry.figures[key]
                for key in (*BOUNDS, "goodput", "resets", PAUSED, "waiting")
                if key in entry.figures
            }
            members[name] = Member(entry.label, absence=entry.absence, **statistics)
    return members


def by_site(members: Collection[Member]) -> dict[str, list[Member]]:
    """Group islands by the dataset that they train on."""
    sites = collections.defaultdict(list)
    for member in members:
        sites[member.site].append(member)
    return sites


def pooled_examples(members: Collection[Member]) -> float:
    """Count the examples of all distinct datasets among these islands, which make one epoch."""
    return sum(islands[0].examples for islands in by_site(members).values())


def compute_pace(member: Member, present: Collection[Member], weighting: str) -> Pace:
    """Compute an island's averaging weight, its pause after a step, and the examples that a step counts as.

    The site with the longest epoch runs at full speed. Other sites pause to match its step rate, unless they need more
    steps to finish their own epoch in the same time. A site with less data repeats them, and each repetition counts for
    less.

    >>> large, small = Member("x", 20_000, 1, 1, 50, step_seconds=1.0), Member("y", 200, 1, 1, 50, step_seconds=0.25)
    >>> compute_pace(large, [large, small], "data"), compute_pace(small, [large, small], "data")
    (Pace(delivered=50.0, weight=50.0, pause=0.0), Pace(delivered=0.5, weight=0.5, pause=0.75))
    """
    if weighting == "speed":
        return Pace(member.batch_size, member.weight * member.batch_size, 0.0)
    default_seconds = _default_step_seconds(present)
    sites = by_site(present)
    epoch_seconds = {
        site: islands[0].examples
        / sum(island.batch_size / (island.step_seconds or default_seconds) for island in islands)
        for site, islands in sites.items()
    }
    slowest = max(epoch_seconds, key=epoch_seconds.__getitem__)
    utilization = epoch_seconds[member.site] / epoch_seconds[slowest]
    seconds = member.step_seconds or default_seconds
    target_seconds = min(island.step_seconds or default_seconds for island in sites[slowest])
    period = max(seconds, min(target_seconds, seconds / utilization, seconds + LONGEST_PAUSE))
    delivered = member.batch_size * utilization * (period / seconds)
    return Pace(delivered, sample_weight(member, weighting) * delivered, period - seconds)


def sample_weight(member: Member, weighting: str) -> float:
    """Return the weight of one of an island's examples in the global loss."""
    return member.weight * {"data": member.terms_per_example, "speed": 1.0}.get(weighting, 1e6 / member.examples)


def planned_share(member: Member, present: Collection[Member], weighting: str) -> float:
    """Return an island's fraction of the global loss among the islands that are `present`."""
    default_seconds = _default_step_seconds(present)

    def speed(island: Member) -> float:
        return island.batch_size / (island.step_seconds or default_seconds)

    site_speeds = {site: sum(map(speed, islands)) for site, islands in by_site(present).items()}

    def influence(island: Member) -> float:
        if weighting == "speed":
            return island.weight * speed(island)
        amount = island.examples * island.terms_per_example if weighting == "data" else 1.0
        return island.weight * amount * speed(island) / site_speeds[island.site]

    return influence(member) / sum(map(influence, present))


def weight_limit(share: float, weight_per_share: float, steps_left: float) -> float:
    """Return a cap on an island's averaging weight, which tightens over its last steps.

    `weight_per_share` is the lowest ratio of weight to share among the island's peers.

    An island that steps rarely, or has large gradients, gets a weight above its share. Its parameters lag behind, so
    each exchange pulls the other islands back. Later steps undo that, but nothing undoes the last exchanges and the
    final average.

    >>> [weight_limit(0.01, 100.0, steps_left) for steps_left in (10, 2, 1, 0)]
    [512.0, 2.0, 1.0, 1.0]
    """
    return share * weight_per_share * 2 ** min(max(steps_left - 1, 0), 100)


def _default_step_seconds(members: Collection[Member]) -> float:
    """Return the step time to assume for an island that is not timed yet: the slowest known."""
    return max(member.step_seconds for member in members) or 1.0
