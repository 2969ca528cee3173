"""Decides when an island waits for a site that evaluates, saves or restarts.

An island that trained on alone would draw the model to the optimum of its own data.
"""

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
        self._last_steps: dict[str, tuple[float, float]] = {}  # of each site: its examples, and the clock by then
        self._began: dict[str, float] = {}  # the pause of each site that is in one
        self._missed: dict[str, float] = {}  # since each site's last step
        self._deficits: dict[str, float] = collections.defaultdict(float)  # of its earlier pauses

    def is_too_long(self, present: Collection[Member], clock: float, total: float, now: float) -> bool:
        """Update the examples that paused sites have missed, and return whether to wait for one of them."""
        began, self._began, awaited = self._began, {}, []
        for site, alike in objective.by_site(present).items():
            trained = sum(member.trained for member in alike)
            is_paused = all(member.paused for member in alike)
            if site in began and not is_paused:
                self._deficits[site] += self._missed[site]
            if site not in self._last_steps or self._last_steps[site][0] != trained or (site in began) > is_paused:
                self._last_steps[site] = trained, clock
            # From its last step on: the news of a pause comes some steps later.
            share = sum(objective.planned_share(member, present, self._weighting) for member in alike)
            self._missed[site] = share * (clock - self._last_steps[site][1])
            if is_paused:
                self._began[site] = began.get(site, now)
                is_cut_off = min(member.absence for member in alike) > self._patience and share <= DOMINANT
                if now < self._began[site] + self._wait and not is_cut_off:
                    awaited.append(site)
        return any(self._deficits[x] + self._missed[x] > LARGEST_DEFICIT * (total - clock) > 0 for x in awaited)

    def is_silent(self, site: str, total: float) -> bool:
        """Whether a site has missed much of the run since it was last heard to step, as behind a short partition."""
        return self._missed.get(site, 0.0) > LARGEST_DEFICIT * total
