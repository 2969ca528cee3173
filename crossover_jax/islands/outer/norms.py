"""The norm of an island's change of the whole model, and whether it is unusual. Owners refuse outliers by these."""

import collections
import itertools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from crossover_jax.exchange.changes import HARMLESS_SHARE, LEAST_RATIO
from crossover_jax.islands.outer.ledger import rounded
from crossover_jax.islands.protocol.heads import LIGHTEST

GROWTH = 4  # of a healthy norm, beyond its history
HISTORY = 5  # periods. A shorter one would take the small changes of a warm-up for the usual.


class Report(NamedTuple):
    """What an island tells owners of itself."""

    weight: float
    norm: float  # as if each change had taken `every` steps
    is_unusual: bool


class _Accepted(NamedTuple):
    norm: float
    scale: float | None


class Norms:
    """Of a model of `every` segments. One segment's norm would not do: it may have rows that one site alone trains.

    The network's thread owns it, with three exceptions. The training loop restores it in `join`, and measures the last
    change in `finish`. And the first gradient scale that either thread reports becomes the usual one.
    """

    def __init__(self, every: int):
        self.norm = 0.0
        self.peak = 0.0  # the largest median of all islands' norms in this run
        self._change_squares = np.zeros(every)  # of each segment's last change
        self._slow_squares = np.zeros(every)
        self._harmless = 0.0
        self._usual: float | None = None  # the largest norm of the history, without its last period
        self._usual_scale: float | None = None  # the oldest of the history
        self._accepted: collections.deque[_Accepted] = collections.deque(maxlen=HISTORY * every)

    def measure(self, segment: int, change_square: float, slow_square: float | None = None) -> None:
        self._change_squares[segment] = change_square
        self.norm = min(math.sqrt(self._change_squares.sum()), 1e18)
        if slow_square is not None:
            self._slow_squares[segment] = slow_square
            self._harmless = HARMLESS_SHARE * math.sqrt(self._slow_squares.sum())

    def accept(self, median: float, scale: float | None) -> None:
        """An owner has counted a change with the present norm. One just below the bound must not become the usual."""
        norm = self.norm
        if self._usual is not None and norm > GROWTH * max(self._usual, median):
            norm = self._usual
        self._accepted.append(_Accepted(norm, scale))
        self._usual_scale = self._accepted[0].scale or self._usual_scale
        if len(self._accepted) == self._accepted.maxlen:
            older = itertools.islice(self._accepted, len(self._accepted) - len(self._change_squares))
            self._usual = max(accepted.norm for accepted in older)

    def report(self, weight: float, scale: float | None, *, has_peers: bool) -> Report:
        """Beside its own earlier changes, or else beside the run's largest.

        If the gradients' `scale` leaps, that counts as part of the norm and not of the weight: a broken island must not
        become the majority.
        """
        if not self._usual_scale:
            self._usual_scale = scale
        norm, usual_scale = self.norm, self._usual_scale
        if scale and usual_scale and (leap := scale / usual_scale) > LEAST_RATIO:
            weight, norm = max(weight / leap, LIGHTEST), norm * leap
        # The others may have converged during their warm-up, with smaller changes than any at the full rate.
        bound = GROWTH * self._usual if has_peers and self._usual is not None else LEAST_RATIO * self.peak
        return Report(rounded(weight), rounded(min(norm, 1e18)), norm > max(bound, self._harmless))

    def record(self) -> list[float | None]:
        """For a checkpoint: a restart must not make a fault the usual."""
        return [self.norm, self.peak, self._usual_scale]

    def restore(self, record: Sequence[Any]) -> None:
        self.norm, self.peak, self._usual_scale = record
        self._change_squares[:] = self.norm**2 / len(self._change_squares)
