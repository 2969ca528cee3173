"""Rows of the workbooks of Excel and LibreOffice."""

import datetime
import itertools
import pathlib
from collections.abc import Iterator
from typing import Any

from crossover_jax.finetuning.data.documents import sheet_sizes, tables
from crossover_jax.finetuning.data.documents.sources import BadInput, Rows, Schema
from crossover_jax.trainer.data.account import Account
from crossover_jax.trainer.data.split_names import HELD_OUT, choose_splits, split_of

MIN_KEPT_COLUMNS = (
    64  # this many leading columns are kept even if empty, because a table without a header is read by position
)
MIN_TABLE_ROWS = 3  # of several cells each; a sheet with fewer holds notes, unless it is long


class NoTable(BadInput):
    """No sheet has columns that we know."""


def read(path: pathlib.Path, schema: Schema, account: Account) -> Rows:
    """Yield the rows of every visible sheet that has a header, as strings, with their numbers. Raises `BadInput`."""
    errors = []
    has_rows = False
    for name, grid, split in _read_sheets(path, schema, account):
        top = enumerate(grid[: tables.TITLE_LINES + 1], 1)
        candidates = [tables.Header(number, list(map(_format_cell, cells)), "") for number, cells in top if any(cells)]
        try:
            header = tables.choose_header(candidates, schema, account)
        except BadInput as error:
            errors.append(error)
            _report_unread_sheet(name, grid, account)
            continue
        has_rows = True
        filled = [(number, values) for number, values in enumerate(grid, 1) if values.count("") < len(values)]
        # Drop empty columns: one stray cell far to the right can add thousands of them.
        columns = zip(*(values for _, values in filled), strict=True)
        is_kept = [index < MIN_KEPT_COLUMNS or column.count("") < len(column) for index, column in enumerate(columns)]
        keys = list(itertools.compress(tables.make_names_unique(header.names), is_kept))
        names = list(itertools.compress(header.names, is_kept))
        for number, whole_row in filled:
            values = list(itertools.compress(whole_row, is_kept))
            cells = list(map(_format_cell, values))
            if number > header.line and any(map(str.strip, cells)) and cells != names:
                if any(
                    _is_date_or_fraction(value) and schema.is_known(key)
                    for key, value in zip(keys, values, strict=True)
                ):
                    account.note("row", "with a date or fraction, read as its value and not as it is displayed", number)
                yield number, dict(zip(keys, cells, strict=True)) | split
    if errors and not has_rows:
        raise NoTable(str(errors[0]), errors[0].number)


def _report_unread_sheet(name: str, grid: list[list[Any]], account: Account) -> None:
    fate = f"`{name}` not read, for lack of known columns"
    widths = [len(values) - values.count("") for values in grid]
    if sum(width > 1 for width in widths) >= MIN_TABLE_ROWS or sum(map(bool, widths)) > tables.TITLE_LINES:
        account.doubt("unread", "sheet", fate, None, advice="name them in a header, or hide the sheet")
    else:
        account.note("sheet", fate, None)


def _read_sheets(
    path: pathlib.Path, schema: Schema, account: Account
) -> Iterator[tuple[str, list[list[Any]], dict[str, Any]]]:
    """Yield the name and cells of each visible sheet, and the column that marks its rows if it is for evaluation."""
    try:
        import python_calamine
    except ImportError:
        raise BadInput("a workbook needs a further package: run `pip install python-calamine`") from None
    sheet_sizes.require_bounded(path)
    try:
        with open(path, "rb") as file:
            workbook = python_calamine.CalamineWorkbook.from_filelike(file)
        held_out = [name for name, split in choose_splits(workbook.sheet_names).items() if split in HELD_OUT]
        for sheet in workbook.sheets_metadata:
            is_held_out = sheet.name in held_out and len(held_out) < len(workbook.sheet_names)
            if sheet.visible != python_calamine.SheetVisibleEnum.Visible:
                account.note("sheet", f"`{sheet.name}` not read, as it is hidden", None)
            elif is_held_out and schema.split_column is None:
                advice = "save it as a file for --eval_data, or rename it"
                account.doubt(
                    "unread", "sheet", f"`{sheet.name}` not read, as it is for evaluation", None, advice=advice
                )
            elif grid := workbook.get_sheet_by_name(sheet.name).to_python(skip_empty_area=False):
                if len(workbook.sheet_names) > 1 and sheet.name not in held_out and split_of(sheet.name) in HELD_OUT:
                    advice = "hide it, or call it `val` to hold it out"
                    account.doubt("splits", "sheet", f"`{sheet.name}` read despite its name", None, advice=advice)
                column = schema.split_column if is_held_out else None
                yield sheet.name, grid, {column: split_of(sheet.name)} if column else {}
    except python_calamine.CalamineError as error:
        raise BadInput(f"the workbook is damaged or has a password ({error}): save it again") from None


def _format_cell(value: Any) -> str:
    """Convert a cell to text. A workbook stores all numbers as floats, and shows 15 of their digits."""
    if isinstance(value, float):
        return f"{value:.15g}"
    return str(value).replace("\r\n", "\n")


def _is_date_or_fraction(value: Any) -> bool:
    if isinstance(value, float):
        return not value.is_integer()
    return isinstance(value, datetime.date | datetime.time | datetime.timedelta)
