"""Compares each site's planned share of training with its actual share, and warns of shortfalls."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from crossover_jax.trainer.islands import objective
from crossover_jax.trainer.islands.objective import Member

Held = Mapping[str, float]  # the samples that the model holds, by island
STRETCHES = 9  # of a run, in each of which shares are measured
SHORTEST_STRETCH = 4  # periods: a site's work arrives once in each
LASTING_GAP = 0.5  # of its planned share, below which a site is named at once
FINAL_GAP = 0.85  # and below which it is named at the end
LATE = 2 / 3  # of the run; the steps after that may not undo what an absence has done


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
    for site, alike in objective.by_site(members.values()).items() if total else ():
        names = [name for name, member in members.items() if member.site == site]
        planned = sum(objective.planned_share(member, members.values(), weighting) for member in alike)
        shares.append(Share(names, planned, sum(work[name] for name in names) / total))
    return shares


class ShareWatch:
    """Measures the shares in each stretch of the run, and names the sites that fall short."""

    def __init__(self, weighting: str, every: int):
        self._weighting = weighting
        self._shortest_ticks = SHORTEST_STRETCH * every
        self._marked_at: tuple[float, int] | None = None  # the clock and the tick
        self._away_at: dict[str, float] = {}  # the clock, by island
        self._warned_sites: set[str] = set()  # sites whose gap lasts
        self._marks: list[tuple[float, int, Held]] = []  # the clock, the tick, and what was held then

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
        # Late changes count later, so only a gap that outlasts two of the shortest stretches is one.
        earlier = [then for _, at, then in self._marks if at <= tick - 2 * self._shortest_ticks]
        shares = compute_shares(members, held, self._weighting, earlier[-1]) if earlier else []
        self._marks.append((clock, tick, held))
        short = [share for share in shares if share.actual < LASTING_GAP * share.planned]
        named, self._warned_sites = self._warned_sites, {share.site for share in short}
        new = [share for share in short if share.site not in named and self._weighting != "speed"]
        return [_warning(share, "lately", members) for share in new]

    def summary(self, total: float, members: Mapping[str, Member], held: Held) -> list[str]:
        """Format each site's share of training, with warnings for shortfalls overall or in the last third.

        The last third weighs most in the final model.
        """
        whole = compute_shares(members, held, self._weighting)
        told = "; ".join(f"{share.site} {share.actual:.1%} (planned {share.planned:.1%})" for share in whole)
        lines = [f"shares of the model's work: {told}"] if whole else []
        earlier = [then for clock, _, then in self._marks if 0 < clock <= LATE * total]
        late = compute_shares(members, held, self._weighting, earlier[-1]) if earlier else []
        warnings = {}
        for when, shares in (("in the last third of the run", late), ("in this run", whole)):
            short = [share for share in shares if share.actual < FINAL_GAP * share.planned]
            warnings |= {share.site: _warning(share, when, members) for share in short}
        if away := [name for name, clock in sorted(self._away_at.items()) if clock > LATE * total]:
            lines.append(f"away in the last third of the run, so the model may favour other sites: {', '.join(away)}")
        return lines + list(warnings.values()) * (self._weighting != "speed")


def _warning(share: Share, when: str, members: Mapping[str, Member]) -> str:
    """Format the warning that a site has contributed less than planned, with the likely cause."""
    if all(members[name].resets and members[name].goodput < FINAL_GAP for name in share.names):
        cause = "Its changes were refused as outliers: if it is healthy, pass --config.diloco.refuse_outliers=False"
    elif all(members[name].goodput < LASTING_GAP for name in share.names):
        cause = "Its changes do not count: its own log says whether they are late or outliers"
    elif all(members[name].absence for name in share.names):
        cause = "It is absent or cut off: start it again, or mend its link"
    else:
        cause = "It has paused or been away: let it evaluate and save less often, and keep it running"
    return (
        f"WARNING: site {share.site} has fallen short {when}, with {share.actual:.1%} of the model's work where "
        f"{share.planned:.1%} are planned, so the model favours the other sites. {cause}."
    )
