"""Tells which of the run's samples have reached the global parameters φ on this island's devices.

The clock hears of samples at once, but φ may get them much later or never, as after a partition or a kill. A life is
one start of an island.
"""

from crossover_jax.islands.outer.ledger import Work
from crossover_jax.islands.protocol.clock import island_of
from crossover_jax.islands.protocol.lineage import Counts

MARGIN = 1.1  # a ledger falls a little behind the clock whenever averaging weights change


class Arrivals:
    """Credits the growth of φ's ledger to each life. It begins with a state's `counts` and its ledger's `work`.

    >>> arrivals, known = Arrivals({"b@1": 50.0}, {"b": 50.0}), {"b@1": 90.0}
    >>> arrivals.count(known, {"b": 50.0}, period=8.0), arrivals.count(known, {"b": 82.0}, period=8.0)
    ({'b@1': 58.0}, {'b@1': 90.0})
    """

    def __init__(self, counts: Counts, work: Work):
        self._counts = dict(counts)
        self._work = work

    def count(self, known: Counts, work: Work, *, period: float) -> Counts:
        """Return the `known` counts, as far as φ holds them or lacks only the usual `period` of samples."""
        credit = {name: MARGIN * max(samples - self._work.get(name, 0.0), 0.0) for name, samples in work.items()}
        self._work = work
        for life, count in reversed([*known.items()]):  # the newest first: an earlier life's work may be lost
            name, before = island_of(life), self._counts.get(life, 0.0)
            self._counts[life] = min(count, before + credit.get(name, 0.0))
            credit[name] = credit.get(name, 0.0) - (self._counts[life] - before)
        return {life: min(count, self._counts[life] + period) for life, count in known.items()}
