"""The data report, which counts every part of a run's text or images that was skipped or changed.

Readers add notes and warnings to an `Account`, which prints one line for each reason. A `place` is a location in the
input, such as a file and line.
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
    is_warning: bool  # whether it probably changes what the model should learn


class Account:
    """Collects the notes and warnings about input that a reader has skipped or changed.

    >>> account = Account()
    >>> account.note("file", "not read", "photos/notes.doc")
    >>> account.warn("row", "with the unused column `hint`", "a.csv, line 2", count=3, advice="give it a role")
    >>> print(*account.lines({"row": 10}), sep="\\n")
    1 file not read: photos/notes.doc
    warning: 3 of 10 rows with the unused column `hint`, first a.csv, line 2: give it a role
    """

    def __init__(self) -> None:
        self._entries: dict[tuple[str, str], Entry] = {}

    def __iter__(self) -> Iterator[Entry]:
        return iter(self._entries.values())

    def note(self, unit: str, fate: str, place: Any, *, count: int = 1, advice: str = "") -> None:
        """Record skipped or changed input that is probably harmless. Only the first `place`, or None, is kept."""
        self.add(Entry(unit, fate, count, place, advice, is_warning=False))

    def warn(self, unit: str, fate: str, place: Any, *, count: int = 1, advice: str = "") -> None:
        """Record skipped or changed input that probably affects training. `advice` says what to do."""
        self.add(Entry(unit, fate, count, place, advice, is_warning=True))

    def add(self, entry: Entry) -> None:
        """Add an entry to the report, or its count to an earlier entry with the same reason."""
        if (entry.unit, entry.fate) not in self._entries and len(self._entries) >= MAX_ENTRIES:
            entry = dataclasses.replace(entry, unit="place", fate=FURTHER, advice="")
        earlier = self._entries.get((entry.unit, entry.fate))
        if earlier is None:
            self._entries[entry.unit, entry.fate] = dataclasses.replace(entry)
            return
        earlier.count += entry.count
        if entry.is_warning and not earlier.is_warning:
            earlier.is_warning = True
            earlier.advice = entry.advice

    def merge(self, later: "Account") -> None:
        """Add all entries of another data report to this one."""
        for entry in later:
            self.add(entry)

    def lines(self, totals: Mapping[str, int] | None = None, describe: Callable[[Any], str] = str) -> list[str]:
        """Format one line per entry, with the warnings last.

        `totals` maps a unit to its total count, for "3 of 10 rows". `describe` formats an entry's location.
        """
        entries = sorted(self, key=lambda entry: entry.is_warning)
        return [one_line(_format_entry(entry, (totals or {}).get(entry.unit), describe)) for entry in entries]

    def to_json(self) -> list[dict[str, Any]]:
        """Serialize the report for a cache, so that every start prints the same one."""
        return [dataclasses.asdict(entry) for entry in self]

    @classmethod
    def from_json(cls, entries: list[dict[str, Any]]) -> "Account":
        account = cls()
        for fields in entries:
            account.add(Entry(**fields))
        return account


def _format_entry(entry: Entry, total: int | None, describe: Callable[[Any], str]) -> str:
    is_single = total is None and entry.count == 1
    amount = f"{entry.count:,}" if total is None else f"{entry.count:,} of {total:,}"
    line = f"{amount} {entry.unit}{'' if is_single else 's'} {entry.fate}"
    if entry.first is not None:
        line += f"{':' if is_single else ', first'} {describe(entry.first)}"
    if entry.advice:
        line += f": {entry.advice}"
    return f"warning: {line}" if entry.is_warning else line
