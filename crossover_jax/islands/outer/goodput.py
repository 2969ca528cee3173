"""Measures goodput: the share of an island's samples that reach the global parameters."""

TOLERANCE = 0.02  # the fraction of samples that may seem lost only because averaging weights have changed
WINDOW = 3  # periods per measurement; low goodput must last two windows, as one may just have ended during a long round
LEAST_GOODPUT = 0.5  # goodput is low below this fraction of the expected value
LEAST_COUNT = 0.05  # the least fraction of a step that is counted, so a run ends even if all islands are broken


class Goodput:
    """Counts used, overwritten and lost samples since this start, as a mean over all parts. The loop's thread owns it.

    >>> account = Goodput(every=2)
    >>> [account.count(10.0) for _ in range(5)]
    [10.0, 10.0, 10.0, 10.0, 10.0]
    >>> account.record_samples(held=15.0, overwritten=0.0, lost=35.0)
    >>> account.share, [round(account.count(10.0)) for _ in range(3)]
    (0.3, [0, 6, 10])
    """

    def __init__(self, every: int):
        self.period_samples = 0.0  # the samples in one period of `every` steps
        self.samples = 0.0
        self._every = every
        self._held = 0.0  # samples that have reached the global parameters
        self._settled = 0.0  # samples whose outcome is known: used, overwritten or lost
        self._debt = 0.0  # lost samples that the run's sample count still includes
        self._window = (0, 0.0, 0.0)  # the tick, `samples` and `_held` at the start of the current window
        self._num_gaps = 0  # consecutive windows of low goodput

    @property
    def share(self) -> float | None:
        """The share of samples that have reached the global parameters, among those that were due; None before any."""
        due = max(self._settled, self.samples - self.period_samples)
        return min(max(self._held / due, 0.0), 1.0) if due > 0 else None

    def count(self, samples: float) -> float:
        """Count a step, and return what it adds to the run's sample count.

        That count must never decrease, so lost samples are deducted from later steps.
        """
        self.samples += samples
        if samples:
            self.period_samples = self._every * samples
        tolerance = self.period_samples + TOLERANCE * self.samples
        repaid = min(max(self._debt - tolerance, 0.0), (1 - LEAST_COUNT) * samples)
        self._debt = max(self._debt - repaid, -tolerance)
        return samples - repaid

    def record_samples(self, *, held: float, overwritten: float, lost: float) -> None:
        """Record how many samples have reached the global parameters, were overwritten by a mean, or were lost."""
        self._held += held
        self._settled += held + overwritten + lost
        self._debt += lost

    def lasting_gap(self, tick: int, expected: float) -> float | None:
        """Return the recent goodput once it has been far below `expected` for two windows in a row; otherwise None."""
        began, samples, held = self._window
        if not samples:  # the first window begins after the first step
            self._window = tick, self.samples, self._held
        if not samples or tick < began + WINDOW * self._every:
            return None
        self._window = tick, self.samples, self._held
        due = self.samples - samples - self.period_samples
        goodput = max(self._held - held, 0.0) / due if due > 0 else 1.0
        self._num_gaps = self._num_gaps + 1 if goodput < LEAST_GOODPUT * expected else 0
        return goodput if self._num_gaps == 2 else None
