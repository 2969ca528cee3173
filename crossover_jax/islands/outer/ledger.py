"""Whose work a part of φ holds. The ledger is in the part's state, so it stays true through repairs and restarts."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

MOST_NAMES = 1024  # spot machines may come under ever new names
NEVER = -2  # the tick of an island without a receipt: before that of a first state

# Samples by island. One counts as 1 if it has entered φ with its island's planned share of a mean, and else in
# proportion. Work is linear in φ, so the work of a mix of two states is the same mix of theirs.
Work = Mapping[str, float]


class Receipt(NamedTuple):
    """What an owner has done with an island's latest change."""

    tick: int  # at which it was sent
    weight: float
    is_refused: bool


class Ledger(NamedTuple):
    """Of a state, or what one outer step adds to it. Its mappings are never changed.

    >>> ledger = Ledger({"a": 64.0}, {"a": Receipt(3, 1.0, False)}).plus(Ledger({"a": 32.0, "b": 8.0}, {}), 0.5)
    >>> ledger.work, ledger.applied, ledger.tick_of("a"), ledger.tick_of("b")
    ({'a': 96.0, 'b': 8.0}, {'a': 88.0, 'b': 6.0}, 3, -2)
    """

    work: Work
    receipts: Mapping[str, Receipt]
    # The part of `work` that later outer steps will bring into φ.
    in_momentum: Work = {}  # noqa: RUF012  # a ledger's mappings are never changed

    @property
    def applied(self) -> Work:
        return weighted_sum([(1.0, self.work), (-1.0, self.in_momentum)])

    def plus(self, step: "Ledger", momentum: float) -> "Ledger":
        """After one of Nesterov's steps, or after a round without any change."""
        work = weighted_sum([(1.0, self.work), (1.0, step.work)])
        in_momentum = weighted_sum([(momentum if step.work else 1.0, self.in_momentum), (momentum**2, step.work)])
        receipts = {**self.receipts, **step.receipts}
        if len(work) > MOST_NAMES or len(receipts) > MOST_NAMES:
            work = dict(sorted(work.items(), key=lambda item: item[1])[-MOST_NAMES:])
            receipts = dict(sorted(receipts.items(), key=lambda item: item[1].tick)[-MOST_NAMES:])
            in_momentum = {name: samples for name, samples in in_momentum.items() if name in work}
        return Ledger(work, receipts, in_momentum)

    def tick_of(self, name: str) -> int:
        """When an island sent the last change that this state has counted or refused."""
        return self.receipts[name].tick if name in self.receipts else NEVER


def weighted_sum(terms: Iterable[tuple[float, Work]]) -> dict[str, float]:
    total: dict[str, float] = {}
    for factor, work in terms:
        for name, samples in work.items():
            total[name] = total.get(name, 0.0) + factor * samples
    return total


def rounded(number: float) -> float:
    """To four digits: with a small model, headers are a good part of all bytes."""
    return float(f"{number:.4g}")
