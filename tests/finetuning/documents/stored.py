"""The same rows in each way that people store them."""

import io
import json

import openpyxl
import pyarrow
import pyarrow.ipc
import pyarrow.parquet

from tests.finetuning.documents.reading import jsonl, table


def fill_missing_columns(rows):
    """Give every row every column, as a table does."""
    names = dict.fromkeys(name for row in rows for name in row)
    return [names | row for row in rows]


def flat(rows):
    def cell(value):
        return json.dumps(value) if isinstance(value, list | dict) else value

    return [{name: cell(value) for name, value in row.items()} for row in fill_missing_columns(rows)]


def workbook(**sheets):
    book = openpyxl.Workbook()
    book.remove(book.active)
    for name, lines in sheets.items():
        sheet = book.create_sheet(name)
        sheet.sheet_state = "hidden" if name == "hidden" else "visible"
        for line in lines:
            sheet.append(list(line))
    file = io.BytesIO()
    book.save(file)
    return file.getvalue()


def to_struct_table(rows):
    return pyarrow.Table.from_pylist(fill_missing_columns(rows))


def to_json_typed_table(rows):
    """Build an Arrow table with objects in its JSON type, as `datasets` stores lists of uneven objects."""
    columns = {}
    for name in fill_missing_columns(rows)[0]:
        values = [row.get(name) for row in rows]
        if any(isinstance(value, list) for value in values):
            strings = [value and list(map(json.dumps, value)) for value in values]
            values = pyarrow.array(strings, pyarrow.list_(pyarrow.string())).cast(pyarrow.list_(pyarrow.json_()))
        columns[name] = values
    return pyarrow.table(columns)


def parquet(arrow_table):
    file = io.BytesIO()
    pyarrow.parquet.write_table(arrow_table, file)
    return file.getvalue()


def arrow(arrow_table, new=pyarrow.ipc.new_stream):
    file = io.BytesIO()
    with new(file, arrow_table.schema) as writer:
        writer.write_table(arrow_table, max_chunksize=2)
    return file.getvalue()


WAYS = {
    "lines.jsonl": jsonl,
    "nulls.jsonl": lambda rows: jsonl(fill_missing_columns(rows)),
    "holder.json": lambda rows: json.dumps({"data": rows}, indent=1),
    "json.csv": lambda rows: table(flat(rows)),
    "pandas.csv": lambda rows: table(fill_missing_columns(rows)),
    "book.xlsx": lambda rows: workbook(rows=[flat(rows)[0], *(row.values() for row in flat(rows))]),
    "strings.parquet": lambda rows: parquet(to_struct_table(flat(rows))),
    "structs.parquet": lambda rows: parquet(to_struct_table(rows)),
    "json.parquet": lambda rows: parquet(to_json_typed_table(rows)),
    "json.arrow": lambda rows: arrow(to_json_typed_table(rows)),
    "structs.feather": lambda rows: arrow(to_struct_table(rows), pyarrow.ipc.new_file),
}
