"""What each row of θ holds that φ lacks, and what becomes of it when φ moves. The training loop's thread owns these.

There is one rule: work stays in θ until a change with it has been counted or refused. So a change that was late counts
in the next round, and a side that loses its φ after a partition sends the difference as a change.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from crossover_jax.islands.outer.ledger import Work, rounded, weighted_sum
from crossover_jax.islands.outer.replica import State
from crossover_jax.islands.outer.segments import Arrays
from crossover_jax.islands.protocol.lineage import lead

LONG = 2  # usual changes; the outer momentum extrapolates no more steps than so many have


class Progress(NamedTuple):
    """Own steps, and the samples in them."""

    steps: float = 0.0
    samples: float = 0.0
    work: float = 0.0  # the samples over the island's planned share at their time

    def minus(self, other: "Progress", factor: float = 1.0) -> "Progress":
        return Progress(*(ours - factor * theirs for ours, theirs in zip(self, other, strict=True)))


class Pace(NamedTuple):
    """What all rows need to know of their island."""

    progress: Progress  # of this life
    every: int
    usual_steps: float  # in a change
    overwritten_steps: float  # by a mean: those of the regular delay
    period_samples: float
    planned_share: float
    gain: float  # how far the outer optimizer moves φ in the end, for a mean of 1


class Outgoing(NamedTuple):
    """How a row's change is made: `scale` × (`base` − θ)."""

    base: State
    scale: float
    to_period: float  # times its norm is that of `every` steps; 0 for a merge, which says nothing of this island's
    samples: float
    work: Work  # that it adds to the ledger, times its share of the mean


class Write(NamedTuple):
    """θ ← `keep` × θ + `offset`."""

    keep: float
    offset: Arrays


class Outcome(NamedTuple):
    """What a new φ has done to a row, and to its island's samples."""

    write: Write
    held: float = 0.0  # samples that φ has gained
    overwritten: float = 0.0  # in the regular delay
    counted_steps: float = 0.0  # of the change that it has counted
    is_refused: bool = False


class _Sent(NamedTuple):
    tick: int
    progress: Progress
    fast: Callable[[], Arrays]  # θ as it was sent


class Row:
    """A row of the island `name`, which has trained from `base` since `origin`.

    A base that `is_provisional` is the θ of an island that does not have φ yet.
    """

    def __init__(self, name: str, base: State, origin: Progress, *, is_provisional: bool):
        self.base = base
        self.is_provisional = is_provisional
        self._name = name
        self._origin = origin
        self._forked_work: Work | None = None  # the ledger that θ stands for, if it has trained from another φ
        self._sent: _Sent | None = None
        self._was_refused = False

    def pending(self, progress: Progress) -> Progress:
        """The own work that θ has, and `base` lacks."""
        pending = progress.minus(self._origin)
        if self._forked_work is None:
            return pending
        forked = self._forked_work.get(self._name, 0.0) - self.base.ledger.work.get(self._name, 0.0)
        return pending._replace(samples=pending.samples + forked)

    def square(self, fast: Arrays, pace: Pace) -> float:
        """The squared norm of θ − `base`, as if it had taken `every` steps."""
        with np.errstate(all="ignore"):
            square = sum(float(np.square(np.abs(x)).sum()) for x in map(_difference, fast, self.base.values.slow))
        return square * self._to_period(pace) ** 2

    def work_in(self, keep: float, pace: Pace) -> list[tuple[float, Work]]:
        """The terms of the work that `base` + `keep` × (θ − `base`) holds."""
        base, own = self.base.ledger.work, {self._name: pace.progress.minus(self._origin).work}
        return [(1 - keep, base), (keep, self._forked_work or base), (keep / pace.gain, own)]

    def has_followed(self, state: State) -> bool:
        return state.stamp.version == self.base.stamp.version and not self.is_provisional

    def depart(self, tick: int, fast: Callable[[], Arrays], pace: Pace) -> Outgoing | None:
        """The change to send, if there is one."""
        steps, samples, own_work = pace.progress.minus(self._origin)
        if self.is_provisional or not (steps > 0 or self._forked_work is not None):
            return None
        self._sent = _Sent(tick, pace.progress, fast)
        # A long change has arrived where its steps led. Momentum would carry φ past that, so it is taken out ahead.
        extrapolated = min(1.0, LONG * pace.usual_steps / steps) if self._forked_work is None else 0.0
        scale = extrapolated + (1 - extrapolated) / max(pace.gain, 1.0)
        terms = [(scale, {self._name: own_work})]
        if self._forked_work is not None:
            terms += [(scale * pace.gain, self._forked_work), (-scale * pace.gain, self.base.ledger.work)]
        work = {name: rounded(amount) for name, amount in weighted_sum(terms).items() if amount}
        return Outgoing(self.base, scale, self._to_period(pace), rounded(samples), work)

    def follow(self, state: State, pace: Pace) -> Outcome:
        """Go on from a newer φ."""
        before, receipt = self.base.ledger.tick_of(self._name), state.ledger.tick_of(self._name)
        held = 0.0
        if not self.is_provisional:
            held = state.ledger.work.get(self._name, 0.0) - self.base.ledger.work.get(self._name, 0.0)
        if self._sent is not None and receipt == self._sent.tick:
            if state.ledger.receipts[self._name].is_refused:
                return Outcome(self._overwrite(state, pace), held, is_refused=True)
            return self._after_mean(state, self._sent, pace)._replace(held=held)
        if self.is_provisional:
            is_comparable = state.stamp.tick >= 0  # a first state is some island's θ
        else:  # a receipt of a change that is forgotten leaves open what φ has of θ
            is_comparable = (receipt <= before or self._forked_work is not None) and not self.base.is_damaged()
        if not is_comparable:
            return Outcome(self._overwrite(state, pace), held)
        pull = self._pull(state, pace) if receipt < before or self._forked_work is not None else 0.0
        offset = [(1 - pull) * x for x in map(_difference, state.values.slow, self.base.values.slow)]
        self.base = state
        self.is_provisional = False
        return Outcome(Write(1.0, offset), held)

    def reset(self, pace: Pace, *, is_refused: bool = False) -> Write:
        """θ ← `base`."""
        self._was_refused = is_refused
        self._origin = pace.progress
        self._forked_work = self._sent = None
        return self.towards_base(0.0)

    def towards_base(self, keep: float) -> Write:
        """θ ← `base` + `keep` × (θ − `base`)."""
        return Write(keep, [(1 - keep) * slow for slow in self.base.values.slow] if keep else self.base.values.slow)

    def _overwrite(self, state: State, pace: Pace) -> Write:
        self.base = state
        self.is_provisional = False
        return self.reset(pace)

    def _to_period(self, pace: Pace) -> float:
        """Noise grows with the root of the steps, and a fault in proportion. A reset must not hide one."""
        ratio = pace.every / max(pace.progress.steps - self._origin.steps, 1)
        return (ratio if self._was_refused and ratio > 1 else math.sqrt(ratio)) * (self._forked_work is None)

    def _after_mean(self, state: State, sent: _Sent, pace: Pace) -> Outcome:
        """θ ← φ, plus what was learnt after the regular delay."""
        counted_steps = sent.progress.steps - self._origin.steps
        since = pace.progress.minus(sent.progress)
        write = self._overwrite(state, pace)
        if since.steps > pace.overwritten_steps:
            keep = 1 - pace.overwritten_steps / since.steps
            pairs = zip(state.values.slow, sent.fast(), strict=True)
            write = Write(keep, [slow - keep * np.where(np.isfinite(fast), fast, 0) for slow, fast in pairs])
            self._origin = pace.progress.minus(since, keep)
        return Outcome(write, overwritten=(1 - write.keep) * since.samples, counted_steps=counted_steps)

    def _pull(self, state: State, pace: Pace) -> float:
        """How much of its distance to the φ of another side θ keeps, and so sends as a change.

        With all of it, the two sides are averaged by their planned weights. An island that has hardly trained while
        they were apart keeps little: it would undo the work of the others.
        """
        ours = self.base.ledger.work if self._forked_work is None else self._forked_work
        theirs = state.ledger.work
        own_lead = max(ours.get(self._name, 0.0) - theirs.get(self._name, 0.0), 0.0) + pace.period_samples
        pull = min(1.0, own_lead / max(pace.planned_share * lead(theirs, ours), 1e-30))
        self._forked_work = weighted_sum([(1.0, ours), (1 - pull, theirs), (pull - 1, self.base.ledger.work)])
        return pull


def _difference(new: np.ndarray, old: np.ndarray) -> np.ndarray:
    """0 for equal infinities, as in a mask among the parameters."""
    return np.subtract(new, old, out=np.zeros_like(new), where=new != old)
