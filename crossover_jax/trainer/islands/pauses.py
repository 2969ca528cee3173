"""When an island waits for a site that evaluates, saves or restarts. It would draw the model to its own optimum."""

import collections
from collections.abc import Collection

from crossover_jax.trainer.islands import objective
from crossover_jax.trainer.islands.objective import Member

LARGEST_DEFICIT = 0.01  # of the rest of the run, in which later steps undo it
DOMINANT = 2 / 3  # of the objective; without such a site, the others would only undo its work


class Pauses:
    """The samples that each site has missed in its pauses. No pause is waited for longer than `wait` seconds.

    A site that has been absent for `patience` may be training behind a partition, so it is not waited for either.

    >>> pauses, own = Pauses("data", wait=300.0, patience=60.0), Member("x", 100, 1, 1, 32)
    >>> members = [own, own._replace(site="y", paused=1.0)]
    >>> [pauses.is_too_long(members, clock, total=10_000, now=0.0) for clock in (0, 100, 200)]
    [False, False, True]
    """

    def __init__(self, weighting: str, wait: float, patience: float):
        self._weighting = weighting
        self._wait = wait
        self._patience = patience
        self._clock = 0.0
        self._began: dict[str, float] = {}  # the pause of each site that is in one
        self._deficits: dict[str, float] = collections.defaultdict(float)

    def is_too_long(self, present: Collection[Member], clock: float, total: float, now: float) -> bool:
        paused = {site: alike for site, alike in objective.by_site(present).items() if all(x.paused for x in alike)}
        awaited = []
        for site, alike in paused.items():
            share = sum(objective.share_of(member, present, self._weighting) for member in alike)
            self._deficits[site] += share * (clock - self._clock) * (site in self._began)
            is_cut_off = min(member.absence for member in alike) > self._patience and share <= DOMINANT
            if now < self._began.get(site, now) + self._wait and not is_cut_off:
                awaited.append(site)
        self._clock = clock
        self._began = {site: self._began.get(site, now) for site in paused}
        return any(self._deficits[site] > LARGEST_DEFICIT * (total - clock) > 0 for site in awaited)
