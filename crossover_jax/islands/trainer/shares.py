"""Compares each site's planned share of training with its actual share, and warns of shortfalls.

A site is a group of islands with the same data. `clock` counts the examples that all islands have trained on, and the
run ends when it reaches `total`. `tick` is the position in DiLoCo's schedule, whose period is `every` ticks. Shares are
measured over intervals of the run, called stretches.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from crossover_jax.islands.trainer import objective
from crossover_jax.islands.trainer.objective import Member

Held = Mapping[str, float]  # by island: how many of its examples have reached the global parameters
STRETCHES = 9  # per run
SHORTEST_STRETCH = 4  # in periods, since a site's updates arrive only once per period
LASTING_GAP = 0.5  # a site below this fraction of its planned share causes a warning at once, and over the run an error
FINAL_GAP = 0.85  # a site below this fraction causes a warning at the end of the run
LATE_FRACTION = 2 / 3  # after this fraction of the run, too few steps may be left to make up for an absence


class Share(NamedTuple):
    names: list[str]  # of the site's islands
    planned: float
    actual: float

    @property
    def site(self) -> str:
        """The site's display name: the names of its islands, joined by "+"."""
        return "+".join(self.names)


def compute_shares(members: Mapping[str, Member], held: Held, weighting: str, since: Held | None = None) -> list[Share]:
    """Compute each site's planned and actual share of the examples that the model has learned from.

    Only examples beyond the counts in `since` are included. The list is empty if there are none.

    >>> members = {"a": Member("x", 900, 1, 1, 32), "b": Member("y", 100, 1, 1, 32)}
    >>> [(share.site, share.planned, share.actual) for share in compute_shares(members, {"a": 50.0, "b": 50.0}, "data")]
    [('a', 0.9, 0.5), ('b', 0.1, 0.5)]
    """
    work = {
        name: max(held.get(name, 0.0) - (since or {}).get(name, 0.0), 0.0) * objective.sample_weight(member, weighting)
        for name, member in members.items()
    }
    total = sum(work.values())
    shares = []
    for site, site_members in objective.by_site(members.values()).items() if total else ():
        names = [name for name, member in members.items() if member.site == site]
        planned = sum(objective.planned_share(member, members.values(), weighting) for member in site_members)
        shares.append(Share(names, planned, sum(work[name] for name in names) / total))
    return shares


class ShareWatch:
    """Measures the shares in each stretch of the run, and names the sites that fall short."""

    def __init__(self, weighting: str, every: int):
        self._weighting = weighting
        self._shortest_ticks = SHORTEST_STRETCH * every
        self._marked_at: tuple[float, int] | None = None  # (clock, tick) at the start of the current stretch
        self._away_at: dict[str, float] = {}  # by island: the clock at its latest absence
        self._warned_sites: set[str] = set()  # sites that fell short at the last measurement
        self._marks: list[tuple[float, int, Held]] = []  # (clock, tick, held) at the start of each stretch

    def note_absence(self, names: Iterable[str], clock: float) -> None:
        """Record that these islands were absent at this point of the run."""
        self._away_at |= dict.fromkeys(names, clock)

    def warnings(self, clock: float, total: float, tick: int, members: Mapping[str, Member], held: Held) -> list[str]:
        """Return a warning for each site that has newly fallen below half of its planned share.

        Shares are measured only when a stretch of the run ends. The first begins after two periods.
        """
        last_clock, last_tick = self._marked_at = self._marked_at or (-total, tick - self._shortest_ticks // 2)
        if clock < last_clock + total / STRETCHES or tick < last_tick + self._shortest_ticks:
            return []
        self._marked_at = clock, tick
        # Delayed updates still count when they arrive, so measure over at least two of the shortest stretches.
        earlier = [held_then for _, mark_tick, held_then in self._marks if mark_tick <= tick - 2 * self._shortest_ticks]
        shares = compute_shares(members, held, self._weighting, earlier[-1]) if earlier else []
        self._marks.append((clock, tick, held))
        short = [share for share in shares if share.actual < LASTING_GAP * share.planned]
        warned_before, self._warned_sites = self._warned_sites, {share.site for share in short}
        new = [share for share in short if share.site not in warned_before and self._weighting != "speed"]
        return [_warning(share, "lately", members) for share in new]

    def summary(self, total: float, members: Mapping[str, Member], held: Held) -> list[str]:
        """Format each site's share of training, with warnings for shortfalls overall or in the last third.

        The last third weighs most in the final model.
        """
        overall = compute_shares(members, held, self._weighting)
        shares_text = "; ".join(f"{share.site} {share.actual:.1%} (planned {share.planned:.1%})" for share in overall)
        lines = [f"shares of the model's work: {shares_text}"] if overall else []
        earlier = [held_then for clock, _, held_then in self._marks if 0 < clock <= LATE_FRACTION * total]
        late = compute_shares(members, held, self._weighting, earlier[-1]) if earlier else []
        warnings = {}
        for when, shares in (("in the last third of the run", late), ("in this run", overall)):
            short = [share for share in shares if share.actual < FINAL_GAP * share.planned]
            warnings |= {share.site: _warning(share, when, members) for share in short}
        if away := [name for name, clock in sorted(self._away_at.items()) if clock > LATE_FRACTION * total]:
            lines.append(f"away in the last third of the run, so the model may favour other sites: {', '.join(away)}")
        return lines + list(warnings.values()) * (self._weighting != "speed")


def _warning(share: Share, when: str, members: Mapping[str, Member]) -> str:
    return f"WARNING: {describe_shortfall(share, when, members)}"


def describe_shortfall(share: Share, when: str, members: Mapping[str, Member]) -> str:
    """Say that a site has contributed less than planned, with the likely cause."""
    if all(members[name].resets and members[name].goodput < FINAL_GAP for name in share.names):
        cause = "Its changes were refused as outliers: if it is healthy, pass --config.diloco.refuse_outliers=False"
    elif all(members[name].goodput < LASTING_GAP for name in share.names):
        cause = "Its changes do not count: its own log says whether they are late or outliers"
    elif all(members[name].absence for name in share.names):
        cause = "It is absent or cut off: start it again, or mend its link"
    else:
        cause = "It has paused or been away: let it evaluate and save less often, and keep it running"
    return (
        f"site {share.site} has fallen short {when}, with {share.actual:.1%} of the model's work where "
        f"{share.planned:.1%} are planned, so the model favours the other sites. {cause}."
    )
