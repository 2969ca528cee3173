"""Tracks the norm of an island's pseudo-gradient (its change), and flags a sudden rise for outlier rejection.

The model is sent in `every` segments, one per step, which make up a period. "Slow" means the global parameters.
"""

import collections
import itertools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from crossover_jax.exchange.changes import HARMLESS_SHARE, LEAST_RATIO, MAX_NORM_GROWTH
from crossover_jax.islands.outer.ledger import round_for_header
from crossover_jax.islands.protocol.heads import MIN_WEIGHT

HISTORY_PERIODS = 5  # periods; a shorter history would take the small norms of a warm-up as the baseline
LASTING_PERIODS = 2  # a rise that lasts so long comes from new data, unless it is far above the weights' norm


class Report(NamedTuple):
    """An island's averaging weight and pseudo-gradient norm, by which its peers detect outliers."""

    weight: float
    norm: float  # as if each change had taken `every` steps
    is_unusual: bool


class _Accepted(NamedTuple):
    """An entry of the history: the norm of an accepted pseudo-gradient, and the gradient scale at that time."""

    norm: float
    scale: float | None


class Norms:
    """Tracks the norm of this island's pseudo-gradient over all `every` segments.

    One segment's norm would be misleading, because it may contain weights that only one site's data trains.

    The network's thread owns it, with three exceptions. The training loop restores it in `join`, and measures the last
    change in `finish`. And the first gradient scale that either thread reports becomes the baseline.
    """

    def __init__(self, every: int, *, refuse_outliers: bool = True):
        self._refuses = refuse_outliers
        self.norm = 0.0
        self.peak = 0.0  # the largest median of all islands' norms in this run
        self._change_squares = np.zeros(every)  # of each segment's last change
        self._slow_squares = np.zeros(every)
        self._slow_norm = 0.0
        self._num_raised = 0  # for how many segments in a row the norm has been far above the baseline
        self.usual: float | None = None  # the baseline: the largest norm in the history, without its last period
        self._usual_scale: float | None = None  # the oldest gradient scale in the history
        self._accepted: collections.deque[_Accepted] = collections.deque(maxlen=HISTORY_PERIODS * every)

    def measure(self, segment: int, change_square: float, slow_square: float | None = None) -> None:
        """Update the whole model's norms with one segment's squared pseudo-gradient and parameter norms."""
        self._change_squares[segment] = change_square
        self.norm = min(math.sqrt(self._change_squares.sum()), 1e18)
        if slow_square is not None:
            self._slow_squares[segment] = slow_square
            self._slow_norm = math.sqrt(self._slow_squares.sum())
        is_raised = MAX_NORM_GROWTH * (self.usual or 0.0) < self.norm <= MAX_NORM_GROWTH * self._slow_norm
        self._num_raised = self._num_raised + 1 if is_raised else 0

    def accept(self, median: float, scale: float | None) -> None:
        """Add the norm of an accepted pseudo-gradient to the history.

        A norm far above both the baseline and the islands' `median` is recorded as the baseline. Otherwise a fault just
        below the outlier bound would raise that bound.
        """
        norm = self.norm
        if self.usual is not None and self._is_history_full() and norm > MAX_NORM_GROWTH * max(self.usual, median):
            norm = self.usual
        self._accepted.append(_Accepted(norm, scale))
        self._usual_scale = self._accepted[0].scale or self._usual_scale
        if len(self._accepted) >= 2 * len(self._change_squares):
            older = itertools.islice(self._accepted, len(self._accepted) - len(self._change_squares))
            self.usual = max(accepted.norm for accepted in older)

    def report(self, weight: float, scale: float | None, *, has_peers: bool) -> Report:
        """Return this island's weight and pseudo-gradient norm, and whether that is far above its earlier ones.

        The island is compared with its own history, because peers may have converged on their own data. A jump in the
        gradient `scale` is moved from the weight into the norm, so that a broken island cannot outweigh the others.

        If the gradients' `scale` leaps, that counts as part of the norm and not of the weight: a broken island must not
        become the majority.
        """
        if not self._usual_scale:
            self._usual_scale = scale
        norm, usual_scale = self.norm, self._usual_scale
        if self._refuses and scale and usual_scale and (leap := scale / usual_scale) > LEAST_RATIO:
            weight, norm = max(weight / leap, MIN_WEIGHT), norm * leap
        if self.usual is None:
            bound = LEAST_RATIO * max(self.peak, self._slow_norm)
        elif has_peers and self._is_history_full():
            bound = MAX_NORM_GROWTH * self.usual
        else:
            bound = LEAST_RATIO * max(self.peak, self.usual)
        if self._num_raised > LASTING_PERIODS * len(self._change_squares):  # a spike would have ended with its reset
            bound = max(bound, MAX_NORM_GROWTH * self._slow_norm)
        is_unusual = self._refuses and norm > max(bound, HARMLESS_SHARE * self._slow_norm)
        return Report(round_for_header(weight), round_for_header(min(norm, 1e18)), is_unusual)

    def _is_history_full(self) -> bool:
        return len(self._accepted) == self._accepted.maxlen

    def record(self) -> list[float | None]:
        """Return the norms for a checkpoint, so that a faulty norm does not become the baseline after a restart."""
        return [self.norm, self.peak, self._usual_scale]

    def restore(self, record: Sequence[Any]) -> None:
        """Restore the norms from a checkpoint."""
        self.norm, self.peak, self._usual_scale = record
        self._change_squares[:] = self.norm**2 / len(self._change_squares)
