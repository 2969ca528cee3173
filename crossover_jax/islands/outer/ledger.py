"""Tracks how many samples of each island a part of the global parameters φ contains.

The ledger is stored with the part, so it survives restarts and copies between islands. A tick is a position in the
schedule of outer steps.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

MOST_NAMES = 1024  # islands in a ledger; preemptible machines may keep joining under new names
NEVER = -2  # the tick of an island without a receipt; an initial state has tick −1

# Samples by island. A sample counts as 1 if it entered φ with its island's planned share of the mean, and
# proportionally more or less otherwise. Work is linear in φ: a weighted sum of states has the weighted sum of their
# work.
Work = Mapping[str, float]


class Receipt(NamedTuple):
    """The record that an island's latest pseudo-gradient was averaged or refused."""

    tick: int  # at which it was sent
    weight: float
    is_refused: bool


class Ledger(NamedTuple):
    """The samples and receipts, by island, of a part's state or of one outer step. Its mappings are never changed.

    >>> ledger = Ledger({"a": 64.0}, {"a": Receipt(3, 1.0, False)}).plus(Ledger({"a": 32.0, "b": 8.0}, {}), 0.5)
    >>> ledger.work, ledger.applied, ledger.last_receipt_tick("a"), ledger.last_receipt_tick("b")
    ({'a': 96.0, 'b': 8.0}, {'a': 88.0, 'b': 6.0}, 3, -2)
    """

    work: Work
    receipts: Mapping[str, Receipt]
    # The part of `work` that later outer steps will bring into φ.
    in_momentum: Work = {}  # noqa: RUF012  # a ledger's mappings are never changed

    @property
    def applied(self) -> Work:
        """The samples, by island, that the global parameters hold, without what is still in the momentum."""
        return weighted_sum([(1.0, self.work), (-1.0, self.in_momentum)])

    def plus(self, step: "Ledger", momentum: float) -> "Ledger":
        """Return the sample counts and receipts after one more outer step, which may have had no pseudo-gradient."""
        work = weighted_sum([(1.0, self.work), (1.0, step.work)])
        in_momentum = weighted_sum([(momentum if step.work else 1.0, self.in_momentum), (momentum**2, step.work)])
        receipts = {**self.receipts, **step.receipts}
        if len(work) > MOST_NAMES or len(receipts) > MOST_NAMES:
            work = dict(sorted(work.items(), key=lambda item: item[1])[-MOST_NAMES:])
            receipts = dict(sorted(receipts.items(), key=lambda item: item[1].tick)[-MOST_NAMES:])
            in_momentum = {name: samples for name, samples in in_momentum.items() if name in work}
        return Ledger(work, receipts, in_momentum)

    def last_receipt_tick(self, name: str) -> int:
        """Return when an island sent the last pseudo-gradient that this state has averaged or refused."""
        return self.receipts[name].tick if name in self.receipts else NEVER


def weighted_sum(terms: Iterable[tuple[float, Work]]) -> dict[str, float]:
    """Sum (factor, samples by island) pairs into the weighted samples of each island."""
    total: dict[str, float] = {}
    for factor, work in terms:
        for name, samples in work.items():
            total[name] = total.get(name, 0.0) + factor * samples
    return total


def round_for_header(number: float) -> float:
    """Round to four significant digits: with a small model, headers are a good part of all bytes."""
    return float(f"{number:.4g}")
