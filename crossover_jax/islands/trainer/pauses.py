"""Decides when an island waits for a site that evaluates, saves or restarts.

A site is a group of islands with the same data. If the other sites trained on during its pause, they would pull the
model towards the optimum of their own data. A site's deficit is the number of examples that it has missed in pauses.
`clock` counts the examples that all islands have trained on, and the run ends when it reaches `total`.
"""

import collections
from collections.abc import Collection

from crossover_jax.islands.trainer import objective
from crossover_jax.islands.trainer.objective import Member

LARGEST_DEFICIT = 0.01  # as a fraction of the remaining run, whose steps must make up for the deficit
# A site with a larger share of the objective is waited for even if it is unreachable, since training without it would
# only undo its work.
DOMINANT_SHARE = 2 / 3


class Pauses:
    """Tracks the examples that each site has missed in its pauses.

    No pause is waited for longer than `wait` seconds. A site that has been absent for `patience` seconds may still be
    training behind a network partition, so it is not waited for unless it is `DOMINANT_SHARE`.

    >>> pauses, own = Pauses("data", wait=300.0, patience=60.0), Member("x", 100, 1, 1, 32)
    >>> members = [own, own._replace(site="y", paused=1.0)]
    >>> [pauses.is_too_long(members, clock, total=10_000, now=0.0) for clock in (0, 100, 200)]
    [False, False, True]
    """

    def __init__(self, weighting: str, wait: float, patience: float):
        self._weighting = weighting
        self._wait = wait
        self._patience = patience
        self._last_steps: dict[str, tuple[float, float]] = {}  # by site: (examples trained, clock) at its last step
        self._began: dict[str, float] = {}  # by paused site: the time at which its pause began
        self._missed: dict[str, float] = {}  # by site: examples missed since its last step
        self._deficits: dict[str, float] = collections.defaultdict(float)  # by site: examples missed in earlier pauses

    def is_too_long(self, present: Collection[Member], clock: float, total: float, now: float) -> bool:
        """Update the examples that paused sites have missed, and return whether to wait for one of them."""
        paused_before, self._began, awaited = self._began, {}, []
        for site, site_members in objective.by_site(present).items():
            trained = sum(member.trained for member in site_members)
            is_paused = all(member.paused for member in site_members)
            if site in paused_before and not is_paused:
                self._deficits[site] += self._missed[site]
            # Restart the count if the site is new, has made a step, or has just ended a pause.
            if (
                site not in self._last_steps
                or self._last_steps[site][0] != trained
                or (site in paused_before) > is_paused
            ):
                self._last_steps[site] = trained, clock
            # Count from the site's last step, because the news of a pause arrives some steps late.
            share = sum(objective.planned_share(member, present, self._weighting) for member in site_members)
            self._missed[site] = share * (clock - self._last_steps[site][1])
            if is_paused:
                self._began[site] = paused_before.get(site, now)
                is_cut_off = min(member.absence for member in site_members) > self._patience and share <= DOMINANT_SHARE
                if now < self._began[site] + self._wait and not is_cut_off:
                    awaited.append(site)
        return any(self._deficits[x] + self._missed[x] > LARGEST_DEFICIT * (total - clock) > 0 for x in awaited)

    def is_silent(self, site: str, total: float) -> bool:
        """Whether a site has missed many examples since its last known step, as in a short network partition."""
        return self._missed.get(site, 0.0) > LARGEST_DEFICIT * total
