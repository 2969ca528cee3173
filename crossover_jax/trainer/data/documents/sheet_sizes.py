"""Measures a workbook's sheets before they are read: calamine holds all cells up to the farthest, filled or not."""

import contextlib
import functools
import pathlib
import string
import xml.parsers.expat
import zipfile
import zlib
from collections.abc import Iterator
from typing import IO

from crossover_jax.trainer.data.documents.sources import BadInput
from crossover_jax.trainer.limits import MAX_SHEET_CELLS, MAX_SHEET_SPARSITY, expands_too_far

# Types of records in a sheet of .xlsb. Each begins with the index of its row or column.
XLSB_ROW = 0
XLSB_FILLED_CELLS = range(2, 12)


def require_bounded(path: pathlib.Path) -> None:
    """Raises `BadInput` past a limit. Damage is left to calamine, and no sheet of .xls has too many cells."""
    damage = (zipfile.BadZipFile, zlib.error, EOFError, OSError, RuntimeError, xml.parsers.expat.ExpatError)
    with contextlib.suppress(*damage), zipfile.ZipFile(path) as archive:
        unpacked = sum(member.file_size for member in archive.infolist())
        if cause := expands_too_far(unpacked, unpacked / path.stat().st_size):
            raise BadInput(f"a workbook {cause}: save it as CSV")
        for name in archive.namelist():
            if name == "content.xml" or ("worksheets/" in name and name.endswith(".xml")):
                extent = _Extent(pathlib.PurePath(name).stem)
                parser = xml.parsers.expat.ParserCreate()
                parser.StartElementHandler = extent.visit_ods if name == "content.xml" else extent.visit_xlsx
                with archive.open(name) as file:
                    parser.ParseFile(file)
                extent.finish_sheet()
            elif "worksheets/sheet" in name and name.endswith(".bin"):
                extent = _Extent(pathlib.PurePath(name).stem)
                with archive.open(name) as file:
                    for record_type, content in _xlsb_records(file):
                        extent.visit_xlsb(record_type, int.from_bytes(content[:4], "little"))
                extent.finish_sheet()


def _xlsb_records(file: IO[bytes]) -> Iterator[tuple[int, bytes]]:
    while (record_type := _varint(file)) is not None and (size := _varint(file)) is not None:
        yield record_type, file.read(size)


def _varint(file: IO[bytes]) -> int | None:
    """A number of up to four bytes, with seven bits in each; None at the end of the file."""
    number = 0
    for place in range(4):
        if not (byte := file.read(1)):
            return None
        number |= (byte[0] & 0x7F) << (7 * place)
        if byte[0] < 0x80:
            break
    return number


class _Extent:
    """Follows the tags or records of a sheet. Rows and columns count from 1."""

    def __init__(self, sheet: str):
        self._begin_sheet(sheet)

    def visit_xlsx(self, tag: str, attributes: dict[str, str]) -> None:
        tag = tag.rpartition(":")[2]
        if tag == "row":
            self._row = _number(attributes.get("r", ""), self._row + 1)
            self._column = 0
        elif tag == "c":
            address = attributes.get("r", "")
            letters = address.rstrip(string.digits)
            self._row = _number(address[len(letters) :], self._row)
            self._column = _column_number(letters) or self._column + 1
        elif tag in ("v", "is"):  # a cell without them has only a style
            self._fill()

    def visit_xlsb(self, record_type: int, index: int) -> None:
        if record_type == XLSB_ROW:
            self._row = index + 1
        elif record_type in XLSB_FILLED_CELLS:
            self._column = index + 1
            self._fill()

    def visit_ods(self, tag: str, attributes: dict[str, str]) -> None:
        if tag == "table:table":
            self.finish_sheet()
            self._begin_sheet(attributes.get("table:name", ""))
        elif tag == "table:table-row":
            self._row += _number(attributes.get("table:number-rows-repeated", ""), 1)
            self._column = 0
        elif tag in ("table:table-cell", "table:covered-table-cell"):
            self._column += _number(attributes.get("table:number-columns-repeated", ""), 1)
            if "office:value-type" in attributes:
                self._fill()

    def finish_sheet(self) -> None:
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
        self._lowest = self._rightmost = (0, 0)

    def _fill(self) -> None:
        self._num_filled += 1
        if self._row > self._lowest[0]:
            self._lowest = (self._row, self._column)
        if self._column > self._rightmost[1]:
            self._rightmost = (self._row, self._column)


def _number(digits: str, default: int) -> int:
    return int(digits[:18]) if digits.isdecimal() else default


@functools.lru_cache(maxsize=1024)
def _column_number(letters: str) -> int:
    return sum((ord(letter) - ord("A") + 1) * 26**place for place, letter in enumerate(reversed(letters[:8].upper())))


def _column_letters(number: int) -> str:
    return _column_letters((number - 1) // 26) + string.ascii_uppercase[(number - 1) % 26] if number > 0 else ""
