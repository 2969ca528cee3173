"""Tracks the local progress in each part that the global parameters φ lack. The training loop's thread owns it.

θ is the local parameters, and a change is a pseudo-gradient, φ − θ. Local progress stays in θ until a change that
contains it has been averaged ("counted") or refused. So a late change counts in the next round. After a network
partition, the side whose φ is discarded has *forked*: it sends its difference from the other φ as a change, a *merge*.

Normally `Row.depart` sends a change, and `Row.follow` applies the outer step through `_after_mean`. The result is a
`Write`: θ ← keep × θ + slow × φ + shift × (φ − the earlier φ) − sent × θ as it was sent.

A ledger's `work` counts each island's samples that outer steps have averaged, and `applied` omits those that are still
in the outer momentum. `Progress.work` becomes such a count when it is multiplied by this island's share of a mean.
The package's docstring defines part, receipt and tick.
"""

import math
from typing import NamedTuple

from crossover_jax.islands.outer.arithmetic import Feedback, Write
from crossover_jax.islands.outer.ledger import NEVER, Work, round_for_header, weighted_sum
from crossover_jax.islands.outer.replica import Mean, Restart, State
from crossover_jax.islands.outer.store import Update
from crossover_jax.islands.protocol.lineage import lead

MAX_EXTRAPOLATION = 2  # the outer momentum extrapolates at most so many times the usual steps of a pseudo-gradient


class Progress(NamedTuple):
    """Counts of this island's local steps and samples."""

    steps: float = 0.0
    samples: float = 0.0
    work: float = 0.0  # the sum of each step's samples divided by the island's planned share at that time

    def minus(self, other: "Progress", factor: float = 1.0) -> "Progress":
        return Progress(*(ours - factor * theirs for ours, theirs in zip(self, other, strict=True)))


class Pace(NamedTuple):
    """The island's step counts, period and averaging share, which all its parts need."""

    progress: Progress  # since this process started
    every: int
    usual_steps: float  # the median number of local steps in a change
    overwritten_steps: float  # the local steps during the regular delay, which an outer step overwrites
    period_samples: float
    planned_share: float
    gain: float  # the effective outer learning rate; see `Diloco.gain`


class Outgoing(NamedTuple):
    """The description of a pseudo-gradient that is about to be sent: `scale` × (`base` − θ)."""

    base: State
    scale: float
    to_period: float  # scales its norm to that of `every` steps; 0 for a merge after a partition
    samples: float
    work: Work  # added to the ledger, times this island's share of the mean


class Outcome(NamedTuple):
    """The device update that moves a part to a new φ, and what has become of this island's samples."""

    update: Update
    held: float = 0.0  # samples that φ has gained
    overwritten: float = 0.0  # samples of the regular delay that were discarded
    counted_steps: float = 0.0  # the local steps in the change that was averaged
    is_refused: bool = False


class _Sent(NamedTuple):
    """The record of a change that has been sent, but neither averaged nor refused yet."""

    tick: int
    progress: Progress
    retracted: float  # the share of this change that the next one takes back


class Row:
    """One part of the local parameters of the island `name`, trained since `origin` from the global state `base`.

    A row that `is_provisional` does not have φ yet, and has trained from the θ with which its island has joined.
    """

    def __init__(self, name: str, base: State, origin: Progress, *, is_provisional: bool):
        self.base = base
        self.is_provisional = is_provisional
        self._name = name
        self._origin = origin
        self._forked_work: Work | None = None  # the samples that θ contains if it has forked, and otherwise None
        self._sent: _Sent | None = None
        self._was_refused = False
        self._departed_at = base.stamp.tick, origin.steps

    def pending(self, progress: Progress) -> Progress:
        """Return the local steps and samples that the global parameters do not hold yet."""
        pending = progress.minus(self._origin)
        if self._forked_work is None:
            return pending
        forked = self._forked_work.get(self._name, 0.0) - self.base.ledger.applied.get(self._name, 0.0)
        return pending._replace(samples=pending.samples + forked)

    def sample_terms(self, keep: float, pace: Pace) -> list[tuple[float, Work]]:
        """Return weighted terms of the samples, by island, that `base` + `keep` × (local − `base`) holds."""
        base, own = self.base.ledger.applied, {self._name: pace.progress.minus(self._origin).work}
        return [(1 - keep, base), (keep, self._forked_work or base), (keep / pace.gain, own)]

    def is_up_to_date(self, state: State) -> bool:
        """Return whether the local parameters have been updated to this state of the global ones."""
        return state.serial == self.base.serial and not self.is_provisional

    @property
    def sent_tick(self) -> int | None:
        """When the pseudo-gradient was sent that may still be averaged; None if there is none."""
        return None if self._sent is None else self._sent.tick

    def forget_sent(self) -> None:
        """Stop expecting that the last pseudo-gradient will be averaged."""
        self._sent = None

    def depart(self, tick: int, pace: Pace) -> Outgoing | None:
        """Mark this part as sent, and return its pseudo-gradient's scale and samples; None if it has no progress."""
        steps, samples, own_work = pace.progress.minus(self._origin)
        last_tick, last_steps = self._departed_at
        self._departed_at = tick, pace.progress.steps
        # The steps per period since the last departure, which may lie several periods back.
        period_steps = min(steps, (pace.progress.steps - last_steps) / max((tick - last_tick) / pace.every, 1))
        if self.is_provisional or not (steps > 0 or own_work or self._forked_work is not None):
            return None
        # A merge, or a change of unusually many steps, already covers the whole distance, so the outer momentum must
        # not carry φ further. A merge is scaled down by the gain. A long change is sent in full, and the next change
        # retracts the excess: if it were scaled down, θ would fall back and relearn what the momentum still adds.
        inverse_gain = 1 / max(pace.gain, 1.0)
        if self._forked_work is not None:
            scale, retracted = inverse_gain, 0.0
        else:
            # After a stall, all islands may have learned the same.
            has_stalled = period_steps > MAX_EXTRAPOLATION * pace.usual_steps
            extrapolated = 0.0 if has_stalled else min(1.0, MAX_EXTRAPOLATION * pace.usual_steps / max(steps, 1))
            scale, retracted = 1.0, (1 - inverse_gain) * (1 - extrapolated)
        self._sent = _Sent(tick, pace.progress, retracted)
        terms = [(scale, {self._name: own_work})]
        if self._forked_work is not None:
            terms += [(scale * pace.gain, self._forked_work), (-scale * pace.gain, self.base.ledger.applied)]
        work = {name: round_for_header(amount) for name, amount in weighted_sum(terms).items() if amount}
        return Outgoing(self.base, scale, self.to_period(pace), round_for_header(samples), work)

    def follow(self, state: State, pace: Pace) -> Outcome:
        """Plan the device update that brings this part to a newer state of the global parameters."""
        backlog = state.backlog_since(self.base.serial)
        restart = backlog[0] if backlog and isinstance(backlog[0], Restart) else None
        means = [entry for entry in backlog if isinstance(entry, Mean) and entry.message is not None]
        outcome = self._rebase(state._replace(backlog=()), restart, pace)
        return outcome._replace(update=outcome.update._replace(restart=restart, means=means))

    def _rebase(self, state: State, restart: Restart | None, pace: Pace) -> Outcome:
        """Move to a new global state, and keep the local progress that it has neither averaged nor refused."""
        old_receipt, new_receipt = (
            self.base.ledger.last_receipt_tick(self._name),
            state.ledger.last_receipt_tick(self._name),
        )
        held = 0.0
        if not self.is_provisional or old_receipt != NEVER:  # a state from a peer has no history of its own
            held = state.ledger.work.get(self._name, 0.0) - self.base.ledger.work.get(self._name, 0.0)
        # The usual case: the new state has averaged or refused the change that was sent.
        if self._sent is not None and new_receipt == self._sent.tick:
            if state.ledger.receipts[self._name].is_refused:
                return Outcome(Update(self._overwrite(state, pace), feedback=Feedback.DROP), held, is_refused=True)
            return self._after_mean(state, self._sent, pace)._replace(held=held)
        # The new φ is from another history if it lacks a receipt or work of this island that the old one has. Only the
        # work shows that for a φ that was initialized from θ.
        has_forked = self._forked_work is not None or new_receipt < old_receipt or (restart is not None and held < 0)
        # The local progress is kept if it is known how θ relates to the new φ.
        if restart is not None and (restart.body is None or restart.follows_damage):
            is_comparable = False
        elif self.is_provisional:
            is_comparable = has_forked or state.stamp.tick >= 0  # before any outer step, φ is just some island's θ
        else:  # after a receipt for a forgotten change, it is unknown how much of θ's progress φ contains
            is_comparable = new_receipt == old_receipt or has_forked
        if not is_comparable:
            return Outcome(Update(self._overwrite(state, pace)), held)
        pull = self._pull(state, pace) if has_forked else 0.0
        write = Write(shift=1 - pull, is_from_origin=self.is_provisional)
        self.base = state
        self.is_provisional = False
        return Outcome(Update(write), held)

    def reset(self, pace: Pace, *, is_refused: bool = False) -> Write:
        """Discard the local progress, and return the update that sets the parameters back to where they began."""
        self._was_refused = is_refused
        self._origin = pace.progress
        self._forked_work = self._sent = None
        return self.towards_base(0.0)

    def towards_base(self, keep: float) -> Write:
        """Return the update that keeps only the share `keep` of the local parameters' progress."""
        if self.is_provisional:  # the progress began at the θ of the join, so the shift puts that in the place of φ
            return Write(keep, 1 - keep, shift=keep - 1, is_from_origin=True)
        return Write(keep, 1 - keep)

    def _overwrite(self, state: State, pace: Pace) -> Write:
        """Adopt a new global state, and return the update that overwrites the local parameters with it."""
        self.base = state
        self.is_provisional = False
        return self.reset(pace)

    def to_period(self, pace: Pace) -> float:
        """Return the factor that scales the pseudo-gradient's norm to a full period of `every` steps.

        The norm of noise grows with the square root of the steps, but that of a fault grows linearly. So the short
        change after a refusal is scaled linearly, or the reset would hide the fault.
        """
        if self._forked_work is not None:  # a merge after a partition says nothing of this island's gradients
            return 0.0
        ratio = pace.every / max(pace.progress.steps - self._origin.steps, 1)
        return ratio if self._was_refused and ratio > 1 else math.sqrt(ratio)

    def _after_mean(self, state: State, sent: _Sent, pace: Pace) -> Outcome:
        """Plan the local update after an outer step that has averaged this island's pseudo-gradient.

        θ ← φ, plus what was learnt after the regular delay, minus what is retracted.
        """
        counted_steps, _, counted_work = sent.progress.minus(self._origin)
        since = pace.progress.minus(sent.progress)
        write = self._overwrite(state, pace)
        if since.steps > pace.overwritten_steps:
            keep = 1 - pace.overwritten_steps / since.steps
            write = Write(keep, slow=1.0, sent=keep)
            self._origin = pace.progress.minus(since, keep)
        if share := sent.retracted:
            write = write._replace(slow=1 + share, shift=-share, sent=write.sent + share)
            self._origin = self._origin._replace(work=self._origin.work + share * counted_work)
        update = Update(write, feedback=Feedback.REPLACE)
        return Outcome(update, overwritten=(1 - write.keep) * since.samples, counted_steps=counted_steps)

    def _pull(self, state: State, pace: Pace) -> float:
        """After a partition, return the fraction of its distance from the new φ that this part keeps and sends next.

        With a fraction of 1, the two sides are averaged by their planned weights. An island that has hardly trained
        during the partition keeps little, because it would undo the others' work.
        """
        ours = self.base.ledger.applied if self._forked_work is None else self._forked_work
        theirs = state.ledger.applied
        own_lead = max(ours.get(self._name, 0.0) - theirs.get(self._name, 0.0), 0.0) + pace.period_samples
        pull = min(1.0, own_lead / max(pace.planned_share * lead(theirs, ours), 1e-30))
        self._forked_work = weighted_sum([(1.0, ours), (1 - pull, theirs), (pull - 1, self.base.ledger.applied)])
        return pull
