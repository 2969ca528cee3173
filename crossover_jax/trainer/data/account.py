"""The data report, which counts every part of a run's text or images that was skipped or changed.

Readers add entries to an `Account`, which prints one line for each reason. A `place` is a location in the input, such
as a file and line. A note is harmless. A doubt would change what the model learns, and `acceptance` refuses it.
"""

import dataclasses
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from crossover_jax.trainer.quoting import one_line

MAX_ENTRIES = 200  # rows whose keys are all different must not fill the memory or the screen
FURTHER = "with further parts that are not used"


@dataclasses.dataclass
class Entry:
    """One line of the data report: the parts of the input that were skipped or changed for one reason."""

    unit: str  # what is counted, such as "row" or "file"
    fate: str  # what happened to them; it is printed after the count, as in "3 rows left out as empty"
    count: int
    first: Any  # the location of the first occurrence, or None
    advice: str
    # What accepts a doubt: a word for `config.dataset.accept`, or COLUMN=ROLE for `config.dataset.columns`.
    accepted_by: str = ""
    doubted: int = 0  # how many of `count` are in doubt


class Account:
    """Collects the notes and doubts about input that a reader has skipped or changed.

    >>> account = Account()
    >>> account.note("file", "not read", "photos/notes.doc")
    >>> account.doubt("skipped", "row", "without a label", "a.csv, line 2", count=3, advice="fill it in")
    >>> print(*account.lines({"row": 10}), sep="\\n")
    1 file not read: photos/notes.doc
    warning: 3 of 10 rows without a label, first a.csv, line 2: fill it in
    """

    def __init__(self) -> None:
        self._entries: dict[tuple[str, str], Entry] = {}

    def __iter__(self) -> Iterator[Entry]:
        return iter(self._entries.values())

    def note(self, unit: str, fate: str, place: Any, *, count: int = 1, advice: str = "") -> None:
        """Record skipped or changed input that is harmless. Only the first `place`, or None, is kept."""
        self.add(Entry(unit, fate, count, place, advice))

    def doubt(self, accepted_by: str, unit: str, fate: str, place: Any, *, count: int = 1, advice: str = "") -> None:
        """Record skipped or changed input that the user must mend, as `advice` says, or accept."""
        self.add(Entry(unit, fate, count, place, advice, accepted_by, count))

    def add(self, entry: Entry) -> None:
        """Add an entry to the report, or its count to an earlier entry with the same reason."""
        if (entry.unit, entry.fate) not in self._entries and len(self._entries) >= MAX_ENTRIES:
            accepted_by = "unread" if entry.doubted else ""
            entry = dataclasses.replace(entry, unit="place", fate=FURTHER, advice="", accepted_by=accepted_by)
        earlier = self._entries.get((entry.unit, entry.fate))
        if earlier is None:
            self._entries[entry.unit, entry.fate] = dataclasses.replace(entry)
            return
        earlier.count += entry.count
        if entry.doubted and not earlier.doubted:
            earlier.accepted_by = entry.accepted_by
            earlier.advice = entry.advice
        earlier.doubted += entry.doubted

    def merge(self, later: "Account") -> None:
        """Add all entries of another data report to this one."""
        for entry in later:
            self.add(entry)

    def lines(self, totals: Mapping[str, int] | None = None, describe: Callable[[Any], str] = str) -> list[str]:
        """Format one line per entry, with the doubts last.

        `totals` maps a unit to its total count, for "3 of 10 rows". `describe` formats an entry's location.
        """
        return [
            "warning: " * bool(entry.doubted) + format_entry(entry, (totals or {}).get(entry.unit), describe)
            for entry in sorted(self, key=lambda entry: bool(entry.doubted))
        ]

    def to_json(self) -> list[dict[str, Any]]:
        """Serialize the report for a cache, so that every start prints the same one."""
        return [dataclasses.asdict(entry) for entry in self]

    @classmethod
    def from_json(cls, entries: list[dict[str, Any]]) -> "Account":
        account = cls()
        for fields in entries:
            account.add(Entry(**fields))
        return account


def format_entry(entry: Entry, total: int | None, describe: Callable[[Any], str] = str) -> str:
    """Format an entry as one line, such as "3 of 10 rows left out as empty, first a.csv, line 2"."""
    is_single = total is None and entry.count == 1
    amount = f"{entry.count:,}" if total is None else f"{entry.count:,} of {total:,}"
    line = f"{amount} {entry.unit}{'' if is_single else 's'} {entry.fate}"
    if entry.first is not None:
        line += f"{':' if is_single else ', first'} {describe(entry.first)}"
    if entry.advice:
        line += f": {entry.advice}"
    return one_line(line)
