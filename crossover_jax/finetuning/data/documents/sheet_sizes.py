"""Checks the size of a workbook's sheets before they are read.

The reader, calamine, allocates every cell up to the farthest filled one, so one stray cell can exhaust the memory.
"""

import contextlib
import functools
import html
import io
import pathlib
import re
import string
import zipfile
import zlib
from collections.abc import Iterator
from typing import IO

from crossover_jax.finetuning.data.documents.sources import BLOCK, BadInput, read_varint
from crossover_jax.trainer.limits import MAX_SHEET_CELLS, MAX_SHEET_SPARSITY, expands_too_far

CORRUPTION_ERRORS = (zipfile.BadZipFile, zlib.error, EOFError, OSError, RuntimeError)
ODS_CONTENT = "content.xml"  # has all sheets
START_TAG = re.compile(r"""<([\w:.-]++)((?:[^<>"']++|"[^<"]*+"|'[^<']*+')*+)>""")  # a quoted value may hold ">"
ATTRIBUTE = re.compile(r"""\s([\w:.-]++)\s*+=\s*+("[^"]*+"|'[^']*+')""")
# Types of records in a sheet of .xlsb. Each begins with the index of its row or column.
XLSB_ROW = 0
XLSB_FILLED_CELLS = range(2, 12)


def require_bounded(path: pathlib.Path) -> None:
    """Raise `BadInput` if a workbook would take too much memory.

    Damaged files are left for calamine to report. The .xls format needs no check, because its sheets cannot be that
    large.
    """
    with contextlib.suppress(*CORRUPTION_ERRORS), zipfile.ZipFile(path) as archive:
        unpacked = sum(member.file_size for member in archive.infolist())
        if cause := expands_too_far(unpacked, unpacked / path.stat().st_size):
            raise BadInput(f"a workbook {cause}: save it as CSV")
        for name in filter(_holds_sheets, archive.namelist()):
            extent = _Extent(pathlib.PurePath(name).stem)
            # Damage in a hidden sheet does not keep the others from being read.
            with contextlib.suppress(*CORRUPTION_ERRORS), archive.open(name) as file:
                _visit_cells(file, name, extent)
            extent.finish_sheet()


def _holds_sheets(name: str) -> bool:
    if name.endswith(".bin"):
        return "worksheets/sheet" in name
    return name == ODS_CONTENT or ("worksheets/" in name and name.endswith(".xml"))


def _visit_cells(file: IO[bytes], name: str, extent: "_Extent") -> None:
    """Scan one sheet file of a workbook, and record the positions of its filled cells in `extent`."""
    if name.endswith(".bin"):
        for record_type, content in _xlsb_records(file):
            extent.visit_xlsb(record_type, int.from_bytes(content[:4], "little"))
    else:
        visit = extent.visit_ods if name == ODS_CONTENT else extent.visit_xlsx
        for tag, attributes in _start_tags(file):
            visit(tag, {key: quoted[1:-1] for key, quoted in ATTRIBUTE.findall(attributes)})


def _start_tags(file: IO[bytes]) -> Iterator[tuple[str, str]]:
    """Yield the name and the raw attributes of each XML start tag.

    This uses a regex, because an XML parser would stop at flaws that calamine tolerates, such as control characters.
    """
    text = io.TextIOWrapper(file, encoding="utf-8", errors="replace")
    last_tag = ""  # may go on in the next block
    while block := text.read(BLOCK):
        closed, bracket, rest = (last_tag + block).rpartition("<")
        yield from START_TAG.findall(closed)
        last_tag = (bracket + rest)[:BLOCK]
    yield from START_TAG.findall(last_tag)


def _xlsb_records(file: IO[bytes]) -> Iterator[tuple[int, bytes]]:
    while (record_type := read_varint(file, max_bytes=2)) is not None:
        yield record_type, file.read(read_varint(file, max_bytes=4) or 0)


class _Extent:
    """Tracks a sheet's farthest filled cells while its tags or records are read. Rows and columns count from 1."""

    def __init__(self, sheet: str):
        self._begin_sheet(sheet)

    def visit_xlsx(self, tag: str, attributes: dict[str, str]) -> None:
        """Update the current cell position from one XML start tag of an .xlsx sheet."""
        tag = tag.rpartition(":")[2]
        if tag == "row":
            self._row = _parse_int(attributes.get("r", ""), self._row + 1)
            self._column = 0
        elif tag == "c":
            address = attributes.get("r", "")
            letters = address.rstrip(string.digits)
            self._row = _parse_int(address[len(letters) :], self._row)
            self._column = _column_number(letters) or self._column + 1
        elif tag in ("v", "is"):  # a cell without them has only a style
            self._count_filled_cell()

    def visit_xlsb(self, record_type: int, index: int) -> None:
        """Update the current cell position from one binary record of an .xlsb sheet."""
        if record_type == XLSB_ROW:
            self._row = index + 1
        elif record_type in XLSB_FILLED_CELLS:
            self._column = index + 1
            self._count_filled_cell()

    def visit_ods(self, tag: str, attributes: dict[str, str]) -> None:
        """Update the current sheet and cell position from one XML start tag of an .ods file."""
        if tag == "table:table":
            self.finish_sheet()
            self._begin_sheet(html.unescape(attributes.get("table:name", "")))
        elif tag == "table:table-row":
            self._row += _parse_int(attributes.get("table:number-rows-repeated", ""), 1)
            self._column = 0
        elif tag in ("table:table-cell", "table:covered-table-cell"):
            self._column += _parse_int(attributes.get("table:number-columns-repeated", ""), 1)
            if "office:value-type" in attributes:
                self._count_filled_cell()

    def finish_sheet(self) -> None:
        """Raise `BadInput` if the sheet spans a huge area that is mostly empty."""
        if self._lowest[0] * self._rightmost[1] > max(MAX_SHEET_CELLS, MAX_SHEET_SPARSITY * self._num_filled):
            cells = dict.fromkeys(f"{_column_letters(column)}{row}" for row, column in (self._lowest, self._rightmost))
            raise BadInput(
                f"a sheet must span at most {MAX_SHEET_CELLS:,} cells, or {MAX_SHEET_SPARSITY} for each filled one, "
                f"and `{self._sheet}` reaches to {' and '.join(cells)} with {self._num_filled:,} filled cells: delete "
                "what lies outside of the table"
            )

    def _begin_sheet(self, sheet: str) -> None:
        self._sheet = sheet
        self._row = self._column = self._num_filled = 0
        # The (row, column) of the filled cells farthest down and farthest right.
        self._lowest = self._rightmost = (0, 0)

    def _count_filled_cell(self) -> None:
        self._num_filled += 1
        if self._row > self._lowest[0]:
            self._lowest = (self._row, self._column)
        if self._column > self._rightmost[1]:
            self._rightmost = (self._row, self._column)


def _parse_int(digits: str, default: int) -> int:
    return int(digits[:18]) if digits.isdecimal() else default


@functools.lru_cache(maxsize=1024)
def _column_number(letters: str) -> int:
    """Convert a spreadsheet column's letters to its number: "A" is 1, and "AA" is 27."""
    return sum((ord(letter) - ord("A") + 1) * 26**place for place, letter in enumerate(reversed(letters[:8].upper())))


def _column_letters(number: int) -> str:
    return _column_letters((number - 1) // 26) + string.ascii_uppercase[(number - 1) % 26] if number > 0 else ""
