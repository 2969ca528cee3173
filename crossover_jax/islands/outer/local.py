"""Bookkeeping of the local parameters θ: which version of φ each part has trained from, and which steps count.

φ is the global parameters. `LocalModel` keeps a `Row` for each part of the model. `depart` records that a segment's
change, its pseudo-gradient, is sent, and `follow` plans how θ takes the outer steps that have arrived. The package's
docstring defines the other terms.
"""

import collections
import logging
import statistics
from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from crossover_jax.islands.outer.goodput import WINDOW, Goodput
from crossover_jax.islands.outer.ledger import weighted_sum
from crossover_jax.islands.outer.replica import Part, Replica, State
from crossover_jax.islands.outer.rows import Outcome, Outgoing, Pace, Progress, Row
from crossover_jax.islands.outer.schedule import DELAYS_IN_A_PERIOD, Departure
from crossover_jax.islands.outer.settings import Diloco
from crossover_jax.islands.outer.shares import Shares
from crossover_jax.islands.outer.store import Encoded, Update

log = logging.getLogger("crossover_jax.islands")
SegmentUpdates = dict[int, dict[int, Update]]  # by segment and row


class LocalModel:
    """Plans the updates of θ and the pseudo-gradients to send, without touching a device. Training thread only."""

    def __init__(self, name: str, settings: Diloco, replica: Replica, shares: Shares):
        self.goodput = Goodput(settings.every)
        self.num_resets = 0
        self.keeps_all_steps = False  # if set, an outer step does not overwrite the local steps of its `delay`
        self._name = name
        self._settings = settings
        self._replica = replica
        self._shares = shares
        self._rows: list[list[Row]] = []  # by segment; none before `begin`
        self._progress = Progress()
        self._periods = [settings.every] * settings.every  # own steps between the last two outer steps of each segment
        # The local steps in each recently averaged change.
        self._counted_steps = collections.deque[float](maxlen=3 * settings.every)
        self._num_reported_resets = 0

    @property
    def period(self) -> int:
        """The median number of local steps between two outer steps of a segment."""
        return statistics.median_low(self._periods)

    @property
    def bases(self) -> list[list[State]]:
        """The state of the global parameters that each part has trained from. It is at most a delay old."""
        return [[row.base for row in rows] for rows in self._rows]

    @property
    def kept(self) -> float:
        """The fraction of the local steps that reach the global parameters if nothing fails."""
        return 1.0 if self.keeps_all_steps else 1 - self._settings.delay / self._settings.every

    @property
    def averaged(self) -> dict[str, float]:
        """The samples, by island, behind the outer steps that the devices have applied, with the overwritten ones."""
        return weighted_sum((1 / self.kept / len(self._rows), rows[0].base.ledger.work) for rows in self._rows)

    @property
    def provisional(self) -> list[int]:
        """The segments whose global parameters have not all been fetched since the join."""
        return [segment for segment, rows in enumerate(self._rows) if any(row.is_provisional for row in rows)]

    @property
    def sent(self) -> list[int]:
        """The segments whose last pseudo-gradient may still be averaged."""
        return [segment for segment, rows in enumerate(self._rows) if any(row.sent_tick is not None for row in rows)]

    def state_on_devices(self, part: Part) -> State | None:
        """Return the state of a part's global parameters on the devices; None if they have not been fetched yet."""
        row = self._rows[part.segment][part.row]
        return None if row.is_provisional else row.base

    @property
    def pending(self) -> Progress:
        """The local steps and samples that the global parameters still lack, as a mean over the parts."""
        return Progress(*np.mean([row.pending(self._progress) for _, row in self._parts_with_rows()], 0).tolist())

    def begin(self, bases: Sequence[Sequence[State]], pending: Progress, *, is_provisional: bool) -> None:
        """Restart the bookkeeping from these global states plus `pending` local work. Earlier local work is lost."""
        for _, row in self._parts_with_rows():
            self._record_goodput(row.pending(self._progress).samples)
        self.goodput.samples += pending.samples
        origin = self._progress.minus(pending)
        self._rows = [[Row(self._name, x, origin, is_provisional=is_provisional) for x in states] for states in bases]

    def count(self, samples: float) -> float:
        """Count a training step, and return what it adds to the run's sample count."""
        steps, earlier_samples, work = self._progress
        self._progress = Progress(
            steps + bool(samples), earlier_samples + samples, work + samples / self._shares.planned
        )
        return self.goodput.count(samples)

    def depart(self, departure: Departure) -> list[Outgoing | None]:
        """Mark a due segment as sent, and return the scale and the samples of each part's pseudo-gradient."""
        segment, pace = departure.tick % self._settings.every, self._pace()
        if departure.steps and departure.steps < self._progress.steps:  # a first departure ends no whole period
            self._periods[segment] = departure.steps
        return [row.depart(departure.tick, pace) for row in self._rows[segment]]

    def follow(self, segments: Sequence[int], *, is_spoiled: bool) -> SegmentUpdates:
        """Plan the updates that bring these segments to the newest global parameters.

        If a pseudo-gradient was refused, all local parameters are reset.
        """
        pace, updates = self._pace(), collections.defaultdict(dict)
        for part, row in self._parts_with_rows(segments):
            state = part.state
            # Apply queued updates even if a peer has a better state: they may fill the memory that fetching it needs.
            is_due = state is not None and (state.backlog or not part.donor)
            if state is not None and is_due and not row.is_up_to_date(state):
                pending = row.pending(pace.progress).samples
                outcome = row.follow(state, pace)
                self._record_goodput(pending - row.pending(pace.progress).samples, outcome)
                updates[part.segment][part.row] = outcome.update
                is_spoiled |= outcome.is_refused
                if outcome.counted_steps and not part.row:
                    self._counted_steps.append(outcome.counted_steps)
        if is_spoiled:  # reset all segments, or the bad ones would corrupt the one that was reset
            self.num_resets += 1
            for part, row in self._parts_with_rows():
                self._record_goodput(row.pending(pace.progress).samples)
                write = row.reset(pace, is_refused=True)
                update = updates[part.segment].get(part.row, Update(write))
                updates[part.segment][part.row] = update._replace(write=write)
        self._forget_oldest_changes(segments)
        return updates

    def _forget_oldest_changes(self, segments: Sequence[int]) -> None:
        """Give up on the oldest unacknowledged pseudo-gradients: they seldom count later, and take device memory."""
        ticks = {
            part.segment: row.sent_tick for part, row in self._parts_with_rows(segments) if row.sent_tick is not None
        }
        oldest = sorted(ticks, key=ticks.__getitem__)[: -max(self._settings.every // DELAYS_IN_A_PERIOD, 2)]
        for _, row in self._parts_with_rows(oldest):
            row.forget_sent()

    def squared_norm(self, segment: int, changes: Sequence[Encoded]) -> float:
        """Return the squared norm of a segment's pseudo-gradient, scaled as if it had taken `every` steps."""
        pace, pairs = self._pace(), zip(self._rows[segment], changes, strict=True)
        return sum((change.norm * row.to_period(pace) * (not row.is_provisional)) ** 2 for row, change in pairs)

    def plan_shrinking(self, keep: float) -> SegmentUpdates:
        """Plan the updates that keep only the share `keep` of the local parameters' difference to the global ones."""
        updates: SegmentUpdates = collections.defaultdict(dict)
        if keep < 1 - 1e-6:
            for part, row in self._parts_with_rows():
                updates[part.segment][part.row] = Update(row.towards_base(keep))
        return updates

    def work(self, keep: float) -> dict[str, float]:
        """Return the samples, by island, that the local parameters hold if the share `keep` of local progress stays."""
        pace, num_rows = self._pace(), len(list(self._replica))
        terms = [term for _, row in self._parts_with_rows() for term in row.sample_terms(keep, pace)]
        return weighted_sum((factor / num_rows, work) for factor, work in terms)

    def warn_of_low_goodput(self, tick: int) -> None:
        """Log a warning, with the likely cause, if most of this island's steps keep missing the global parameters."""
        goodput = self.goodput.lasting_gap(tick, expected=1 - self._settings.delay / self._settings.every)
        if goodput is None:
            return
        if self.num_resets > self._num_reported_resets:
            cause = "its changes are refused as outliers. Check its data and its learning rate"
            cause += ", or if it is healthy, set `refuse_outliers=False`"
        elif self._replica.lacking:
            cause = "it is still fetching φ. Its steps count once that has arrived, sooner on a faster link"
        else:
            cause = "its changes come too late, or it was cut off from other islands. Check its links in the status"
        self._num_reported_resets = self.num_resets
        sentence = "%s: the model holds %.0f %% of its steps of the last %d periods: %s."
        log.warning(sentence, self._name, 100 * goodput, WINDOW, cause)

    def _parts_with_rows(self, segments: Iterable[int] | None = None) -> Iterator[tuple[Part, Row]]:
        """Yield each part of these segments, or of all, together with its local bookkeeping."""
        if not self._rows:
            return
        if segments is None:
            segments = range(len(self._rows))
        for segment in segments:
            yield from zip(self._replica.segments[segment], self._rows[segment], strict=True)

    def _pace(self) -> Pace:
        """Collect the island's current step counts, period and averaging share, which all parts need."""
        settings = self._settings
        delay = 0 if self.keeps_all_steps else settings.delay
        # Pad a short history with the period, so that the median is meaningful from the start.
        unknown = [min(self.period, settings.every)] * (3 * settings.every - len(self._counted_steps))
        return Pace(
            progress=self._progress,
            every=settings.every,
            usual_steps=statistics.median_low([*self._counted_steps, *unknown]),
            # A slow island loses the same share of its steps as a fast one, or its site would count for less.
            overwritten_steps=delay * min(1.0, statistics.median_high(self._periods) / settings.every),
            period_samples=self.goodput.period_samples,
            planned_share=self._shares.planned,
            gain=settings.gain,
        )

    def _record_goodput(self, samples: float, outcome: Outcome | None = None) -> None:
        """Split the `samples` that are no longer pending in a part into used, overwritten and lost; record them."""
        num_rows = len(self._rows) * len(self._rows[0])
        held, overwritten = (outcome.held / num_rows, outcome.overwritten / num_rows) if outcome else (0.0, 0.0)
        self.goodput.record_samples(held=held, overwritten=overwritten, lost=samples / num_rows - held - overwritten)
