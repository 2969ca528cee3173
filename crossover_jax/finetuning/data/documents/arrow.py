"""Reads the rows of Parquet and Arrow files as Python dicts."""

import contextlib
import json
import pathlib
from collections.abc import Callable, Iterator
from typing import Any

import pyarrow
import pyarrow.ipc
import pyarrow.parquet

from crossover_jax.finetuning.data.documents import arrow_batches
from crossover_jax.finetuning.data.documents.sources import BadInput, Rows, Schema, out_of_memory

UNREAD = ...  # the placeholder for cells of a skipped column, which has no role and no strings (embeddings, say)
Restore = Callable[[Any], Any]


def read_parquet(path: pathlib.Path, advance: Callable[[int], None], schema: Schema) -> Rows:
    """Yield the numbered rows of a Parquet file. Raises `BadInput`."""
    size = path.stat().st_size
    with _translate_errors("Parquet"), pyarrow.parquet.ParquetFile(path) as file:
        wanted = _select_columns(file.schema_arrow, schema)
        number = 1
        for batch in arrow_batches.read_parquet(path, wanted):
            advance(size * len(batch) // file.metadata.num_rows)
            yield from enumerate(_convert_to_dicts(batch, file.schema_arrow.names), number)
            number += len(batch)


def read_arrow(path: pathlib.Path, advance: Callable[[int], None], schema: Schema) -> Rows:
    """Yield the numbered rows of a Feather file or an Arrow stream, as `datasets` saves it."""
    with _translate_errors("Arrow"), open(path, "rb") as file:
        reader = (pyarrow.ipc.open_file if file.peek(6).startswith(b"ARROW1") else pyarrow.ipc.open_stream)(file)
        wanted = _select_columns(reader.schema, schema)
        number = 1
        position = 0
        for batch in arrow_batches.read_arrow(path, reader, wanted):
            advance(file.tell() - position)
            position = file.tell()
            yield from enumerate(_convert_to_dicts(batch, reader.schema.names), number)
            number += len(batch)


def _select_columns(fields: pyarrow.Schema, schema: Schema) -> list[str]:
    """Validate a table's column names, and return those worth reading: known columns and string columns."""
    if not schema.is_header(tuple(fields.names)):
        raise schema.unknown(fields.names, None)
    if len(set(fields.names)) < len(fields):
        raise BadInput(f"the table must name each column once, got {', '.join(fields.names)}: rename one")
    return [field.name for field in fields if schema.is_known(field.name) or "string" in str(field.type)]


def _convert_to_dicts(batch: pyarrow.RecordBatch, names: list[str]) -> Iterator[dict[str, Any]]:
    columns = {name: [UNREAD] * len(batch) for name in names}
    for field, column in zip(batch.schema, batch.columns, strict=True):
        values = column.to_pylist(maps_as_pydicts="strict")
        restore = _make_restorer(field.type, depth=0)
        columns[field.name] = values if restore is None else [_apply_restorer(restore, value) for value in values]
    return (dict(zip(columns, values, strict=True)) for values in zip(*columns.values(), strict=True))


def _make_restorer(kind: pyarrow.DataType, depth: int) -> Restore | None:
    """Return a function that converts a cell of this Arrow type to its original value, or None if none is needed.

    Arrow's JSON type holds a string, which must be parsed. A struct pads each object with nulls for the keys of all
    other objects. Those nulls are removed, because a chat template would print them.
    """
    if getattr(kind, "extension_name", None) == "arrow.json":
        return _try_parse_json
    if pyarrow.types.is_struct(kind):
        members = {field.name: _make_restorer(field.type, depth + 1) for field in kind}
        kept = ("content", "value") if depth <= 1 else ()  # a message keeps its content field even if it is null
        return lambda fields: {
            key: _apply_restorer(members[key], value)
            for key, value in fields.items()
            if value is not None or key in kept
        }
    if pyarrow.types.is_map(kind):
        item = _make_restorer(kind.item_type, depth + 1)
        return lambda fields: {key: _apply_restorer(item, value) for key, value in fields.items()}
    if pyarrow.types.is_nested(kind) and (element := _make_restorer(kind.field(0).type, depth + 1)):
        return lambda values: [_apply_restorer(element, value) for value in values]
    return None


def _apply_restorer(restore: Restore | None, value: Any) -> Any:
    return value if restore is None or value is None else restore(value)


def _try_parse_json(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError:  # Arrow does not check it
        return text


@contextlib.contextmanager
def _translate_errors(name: str) -> Iterator[None]:
    """Turn pyarrow's errors into `BadInput`. `name` is the file's format."""
    try:
        yield
    except MemoryError as error:  # Arrow's own is also an `ArrowException`
        raise out_of_memory(error) from None
    except (pyarrow.ArrowException, OSError, UnicodeDecodeError) as error:
        cause = str(error).strip().partition("\n")[0].rstrip(".")
        raise BadInput(f"the file is damaged or is not {name} ({cause}): copy or download it again") from None
