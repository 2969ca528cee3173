"""Reads a table of images or image paths, and finds its image, label and split columns."""

import contextlib
import dataclasses
import functools
import re
import unicodedata
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from crossover_jax.finetuning.data.documents import formats
from crossover_jax.finetuning.data.images import decoding, packed
from crossover_jax.finetuning.data.images.listing import Folder
from crossover_jax.finetuning.data.images.references import FileIndex
from crossover_jax.trainer.data.account import Account
from crossover_jax.trainer.data.column_roles import IGNORE, OTHERS, as_flag, normalize_name
from crossover_jax.trainer.data.split_names import HELD_OUT, other_words, split_of

NumberedRows = list[tuple[int, dict[str, Any]]]
ENDINGS = (".csv", ".tsv", ".csv.gz", ".txt", ".json", ".jsonl", ".xlsx", ".xls", ".ods", *packed.ENDINGS)
# The usual names of each role, without spaces and underscores. The first that a table has is taken.
NAMES = {
    "image": (
        *("filename", "image", "img", "file", "path", "filepath", "imagepath", "imagefilename", "imagename", "photo"),
        *("imageid", "id", "name"),
    ),
    "label": (
        *("label", "labels", "classname", "labelname", "class", "category", "target", "finelabel", "classid"),
        *("categoryid", "labelid", "species", "breed", "diagnosis"),
    ),
    "split": ("split", "subset", "partition", "set", "dataset", "usage", "phase", "isvalid"),
}
ROLES = tuple(NAMES)
SAMPLE_ROWS = 200  # the number of rows sampled to find the image column
MOST_SPLITS = 5
LONGEST_LINE = 8192  # longer lines are not matched against `PATH_AND_LABEL`, which takes quadratic time
NUMBERED = re.compile(r"#\d+$")  # the suffix that `table_rows` adds to empty and duplicate column names
PATH_AND_LABEL = re.compile(r"(.+?\.[a-z]\w{2,3})[ \t,;]+([^\t,;]+)", re.IGNORECASE)  # a line as for Caffe: "a/1.jpg 7"


@dataclasses.dataclass
class Table:
    """A table file's rows by row number, counted from 1. Encoded images stay in `arrow`, and are not in the rows."""

    folder: Folder
    file: str
    columns: list[str]
    rows: dict[int, dict[str, Any]]
    arrow: packed.ArrowFile | None = None
    lines: Sequence[int] = ()  # the line at which each row begins, if the format has lines

    @property
    def name(self) -> str:
        return self.folder.name_of(self.file)

    def place(self, number: int) -> str:
        """Format a row's position for a message, as in "labels.csv, line 3"."""
        if self.lines:
            return f"{self.name}, line {self.lines[number - 1]}"
        return f"{self.name}, row {number}"

    def cells(self, column: str) -> list[str]:
        """Return a column's values as strings."""
        return [to_text(row.get(column)) for row in self.rows.values()]


def read(folder: Folder, file: str, roles: Mapping[str, str], encoding: str | None, account: Account) -> Table:
    """Read a table of images or image paths in any supported format.

    Raises `ValueError` for a file that is no table, or is damaged.

    Without a header, the columns are called `column1`, `column2`, and so on.
    """
    if file.lower().endswith(packed.ENDINGS):
        arrow = packed.ArrowFile(folder, file)
        plain_columns = [column for column in arrow.columns if column not in arrow.image_columns()]
        return Table(folder, file, arrow.columns, dict(enumerate(arrow.rows(plain_columns), 1)), arrow)
    numbered = _read_path_list(folder, file) or _rows_below_header(folder, file, roles, encoding, account)
    lines = [line for line, _ in numbered]
    rows = [row for _, row in numbered]
    columns = list(dict.fromkeys(column for row in rows for column in row))
    if len(rows) == 1 and all(map(has_image_ending, columns)):  # {"1.jpg": "cat", ...}
        rows = [{"image": image, "label": label} for image, label in rows[0].items()]
        columns = ["image", "label"]
        lines = []
    elif any(map(has_image_ending, columns)):  # there is no header, and the first row was taken for it
        lines.insert(0, lines[0] - 1)
        first_row = [NUMBERED.sub("", column) for column in columns]
        cells = [first_row, *([row.get(column) for column in columns] for row in rows)]
        columns = [f"column{number}" for number in range(1, len(columns) + 1)]
        rows = [dict(zip(columns, row, strict=True)) for row in cells]
    return Table(folder, file, columns, dict(enumerate(rows, 1)), lines=lines)


def to_text(cell: Any) -> str:
    """Convert a cell to the same string whichever format stored it; "" if it is missing.

    >>> to_text(3.0), to_text("3.0"), to_text([" cat "]), to_text(float("nan")), to_text(None)
    ('3', '3', 'cat', '', '')
    """
    if isinstance(cell, list) and len(cell) == 1:
        (cell,) = cell
    if cell is None or cell == [] or cell != cell:
        return ""
    return re.sub(r"^(-?\d+)\.0+$", r"\1", unicodedata.normalize("NFC", str(cell)).strip())


def has_image_ending(name: str) -> bool:
    return name.strip().lower().endswith(decoding.ENDINGS + decoding.UNSUPPORTED_ENDINGS)


def is_index(column: str) -> bool:
    """Return whether a column is the row index that pandas adds."""
    return re.fullmatch(r"#\d+|Unnamed: \d+|__index_level_\d+__", column) is not None


def find_assigned(role: str, columns: Iterable[str], roles: Mapping[str, str]) -> list[str]:
    """Return the columns to which the user has given this role."""
    return [column for column in columns if roles.get(normalize_name(column)) == role]


def find_by_name(role: str, columns: Collection[str]) -> list[str]:
    """Return the columns with a usual name for this role, the most usual first."""
    return [column for name in NAMES[role] for column in columns if re.sub(r"[\W_]", "", column.lower()) == name]


def image_column(table: Table, roles: Mapping[str, str], index: FileIndex) -> str | None:
    """Return the column that holds or names the images. None if the table is about something else."""
    if named := find_assigned("image", table.columns, roles):
        return named[0]
    unassigned = [column for column in table.columns if normalize_name(column) not in roles]
    if table.arrow is not None and (
        encoded := [column for column in table.arrow.image_columns() if column in unassigned]
    ):
        return [*find_by_name("image", encoded), *encoded][0]
    by_name = find_by_name("image", unassigned)
    sample = list(table.rows.values())[:: 1 + len(table.rows) // SAMPLE_ROWS]
    evidence = {}
    for column in dict.fromkeys([*by_name, *unassigned]):
        cells = {to_text(row.get(column)) for row in sample} - {""}
        matches = [cell for cell in cells if index.find(cell, table.folder)]
        has_endings = any(map(has_image_ending, cells))
        # Any column of small numbers matches some of 1.jpg, 2.jpg, ..., and so does an index.
        if (has_endings or matches) and not is_index(column) and not find_by_name("label", [column]):
            # Columns are ranked by this tuple, which has the strongest sign of an image column first.
            evidence[column] = (has_endings and bool(matches), has_endings, column in by_name, len(matches))
    return max(evidence, key=evidence.__getitem__, default=None)


def note_unused(
    table: Table, used: Collection[str | None], label_column: str, roles: Mapping[str, str], account: Account
) -> None:
    """Report a table's unused columns, and doubt those that could have been the labels or the images."""
    encoded = table.arrow.image_columns() if table.arrow else []
    alternatives = [
        *find_by_name("label", table.columns),
        *encoded,
        *(table.arrow.class_names() if table.arrow else ()),
    ]
    for column in table.columns:
        count = len(table.rows) if column in encoded else sum(map(bool, table.cells(column)))
        if column in used or not count:
            continue
        fate = f"with the unused column `{column}`"
        role = "image" if column in encoded else "label"
        remedy = f"{normalize_name(column)}={IGNORE}"
        is_alternative = column in alternatives and not find_assigned(role, table.columns, roles)
        if IGNORE in (roles.get(normalize_name(column)), roles.get(OTHERS)):
            account.note("row", f"with the ignored column `{column}`", table.name, count=count)
        elif is_alternative and (column in encoded or not _renames(table, column, label_column)):
            advice = f"if it is the {role}, pass {as_flag({column: role})}"
            account.doubt(remedy, "row", fate, table.name, count=count, advice=advice)
        elif column not in encoded and _suggests_splits(table, column):
            advice = f"if it splits the rows, pass {as_flag({column: 'split'})}"
            account.doubt(remedy, "row", fate, table.name, count=count, advice=advice)
        else:
            account.note("row", fate, table.name, count=count)


def _renames(table: Table, column: str, other: str) -> bool:
    """Return whether two columns divide the rows alike, as the names and the numbers of classes do."""
    cells, others = table.cells(column), table.cells(other)
    return len(set(zip(cells, others, strict=True))) == len(set(cells)) == len(set(others))


def _suggests_splits(table: Table, column: str) -> bool:
    """Return whether a column has a few different values, and these or its name refer to a held-out split."""
    values = set(table.cells(column))
    names = [name for name in (column, *values) if not set(other_words(name)) - {"is", "in", "for"}]
    return 1 < len(values) <= MOST_SPLITS and any(split_of(name) in HELD_OUT for name in names)


def _read_path_list(folder: Folder, file: str) -> NumberedRows:
    """Read a text file of lines such as "a/1.jpg 7"; return no rows if it has another format."""
    if not file.lower().endswith(".txt"):
        return []
    rows = []
    with open(folder.path / file, encoding="utf-8-sig") as lines:
        try:
            for number, line in enumerate(lines, 1):
                if not line.strip():
                    continue
                listed = PATH_AND_LABEL.fullmatch(line.strip()) if len(line) < LONGEST_LINE else None
                if listed is None or not has_image_ending(listed[1]):
                    return []
                rows.append((number, {"image": listed[1], "column2": listed[2]}))
        except UnicodeDecodeError:
            return []
    return rows


def _rows_below_header(
    folder: Folder, file: str, roles: Mapping[str, str], encoding: str | None, account: Account
) -> NumberedRows:
    """Find a table's header, and return the numbered rows below it.

    The header is the first line with a known column name, which skips title lines. Failing that, it is the first line
    with two filled cells.
    """

    def has_two_cells(names: Sequence[str]) -> bool:
        return sum(bool(name.strip()) for name in names) >= 2

    def is_known(names: Sequence[str]) -> bool:
        has_role = any(find_by_name(role, names) or find_assigned(role, names, roles) for role in ("image", "label"))
        return has_role and has_two_cells(names) and not any(map(has_image_ending, names))

    rows = functools.partial(formats.table_rows, folder.path / file, folder.name_of(file), encoding=encoding)
    top_lines: list[Sequence[str]] = []

    def note_line(names: Sequence[str]) -> bool:
        top_lines.append(names)
        return False

    with contextlib.suppress(ValueError):  # this pass only collects the top lines, and rejects each as a header
        next(rows(is_header=note_line), None)
    is_header = next((test for test in (is_known, has_two_cells) if any(map(test, top_lines))), bool)
    return list(rows(is_header=is_header, account=account))
