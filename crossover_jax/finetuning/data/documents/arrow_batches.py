"""Reads Parquet and Arrow files in batches of bounded size.

Both formats store a repeated value only once, so a small file can decode to a huge batch.
"""

import math
import pathlib
from collections.abc import Iterator, Sequence
from typing import Any, BinaryIO

import pyarrow
import pyarrow.compute
import pyarrow.ipc
import pyarrow.parquet

from crossover_jax.finetuning.data.documents import arrow_sizes
from crossover_jax.finetuning.data.documents.sources import BLOCK, BadInput, read_varint, too_large
from crossover_jax.trainer.limits import MAX_ROW, MAX_UNPACKED, expands_too_far

BATCH_ROWS = 256
# Peak memory is up to eight times this, due to Arrow's growing buffers, Python's strings and the previous batch.
BATCH_BYTES = 2**25
PAGE_ROWS = 1024  # a Parquet writer may put this number of rows into one page, whatever their size


def read_parquet(path: pathlib.Path, columns: Sequence[str]) -> Iterator[pyarrow.RecordBatch]:
    """Yield these columns of a Parquet file in batches of bounded size. Raises `BadInput`, and pyarrow's errors."""
    metadata = pyarrow.parquet.read_metadata(path)
    prefixes = tuple(f"{column}." for column in columns)
    row_number = 1
    for index in range(metadata.num_row_groups):
        group = metadata.row_group(index)
        if not group.num_rows:
            continue
        chunks = [
            each
            for each in map(group.column, range(group.num_columns))
            if f"{each.path_in_schema}.".startswith(prefixes)
        ]
        with open(path, "rb") as file:
            extra_bytes = {
                chunk.path_in_schema: _dictionary_bytes(file, chunk, group.num_rows, row_number) for chunk in chunks
            }
        # Columns that may be too large to decode are read as dictionary indices.
        indexed = [name for name, size in extra_bytes.items() if size is None]
        mean_row_bytes = sum(chunk.total_uncompressed_size + 8 * chunk.num_values for chunk in chunks) // group.num_rows
        num_rows = max(1, BATCH_BYTES // (1 + mean_row_bytes + sum(filter(None, extra_bytes.values()))))
        if not indexed:  # with dictionary columns, fewer batches are better, since each batch copies the dictionary
            num_rows = min(num_rows, BATCH_ROWS)
        with pyarrow.parquet.ParquetFile(
            path, metadata=metadata, read_dictionary=indexed, buffer_size=BLOCK, pre_buffer=False
        ) as reader:
            for batch in reader.iter_batches(num_rows, [index], columns, use_threads=False):
                yield from _split_to_fit(batch, row_number)
                row_number += len(batch)


def read_arrow(path: pathlib.Path, reader: Any, columns: Sequence[str]) -> Iterator[pyarrow.RecordBatch]:
    """Yield these columns of an opened Arrow stream or Feather file in batches of bounded size."""
    arrow_sizes.require_bounded(path)
    is_feather = isinstance(reader, pyarrow.ipc.RecordBatchFileReader)
    number = 1
    for batch in map(reader.get_batch, range(reader.num_record_batches)) if is_feather else reader:
        yield from _split_to_fit(batch.select(columns), number)
        number += len(batch)


def _dictionary_bytes(file: BinaryIO, chunk: Any, num_rows: int, number: int) -> int | None:
    """Estimate the extra bytes per row that decoding a column's dictionary page can take.

    Returns None if even one row may be too large. The column must then stay dictionary-encoded until `_split_to_fit`
    has measured it. `number` is the row number for error messages.
    """
    values_per_row = -(-chunk.num_values // num_rows)
    if values_per_row > MAX_ROW:
        raise too_large(number)
    mean_row_bytes = chunk.total_uncompressed_size // num_rows
    page_bytes = _read_page_size(file, chunk.dictionary_page_offset or chunk.data_page_offset)
    expansion = chunk.total_uncompressed_size / max(chunk.total_compressed_size, 1)
    if cause := expands_too_far(max(page_bytes, mean_row_bytes * min(num_rows, PAGE_ROWS)), expansion):
        raise BadInput(
            f"a page of `{chunk.path_in_schema}` {cause}: split its cells, or write smaller row groups", number
        )
    if "BYTE_ARRAY" not in chunk.physical_type or set(chunk.encodings) <= {"PLAIN", "RLE", "BIT_PACKED"}:
        return 0
    # Either a row has one value, or most values of its list are stored outside the dictionary.
    if values_per_row == 1 or 2 * page_bytes < chunk.total_uncompressed_size:
        return page_bytes
    return (
        None
        if page_bytes * values_per_row > MAX_UNPACKED and chunk.has_dictionary_page
        else page_bytes * values_per_row
    )


def _read_page_size(file: BinaryIO, page_offset: int) -> int:
    """Read a Parquet page's uncompressed size from its header, since pyarrow does not expose it.

    In Thrift's encoding it is a zigzag varint from byte 3 on.
    """
    file.seek(page_offset + 3)
    return (read_varint(file, max_bytes=5) or 0) // 2


def _split_to_fit(batch: pyarrow.RecordBatch, number: int) -> Iterator[pyarrow.RecordBatch]:
    """Halve a batch until each part is within the row and byte limits. `number` is that of its first row."""
    size = sum(map(_decoded_bytes, batch.columns)) if len(batch) <= BATCH_ROWS else math.inf
    if size > BATCH_BYTES and len(batch) > 1:
        half = len(batch) // 2
        yield from _split_to_fit(batch.slice(0, half), number)
        yield from _split_to_fit(batch.slice(half), number + half)
    elif size > MAX_UNPACKED:
        raise BadInput(f"a row must unpack to at most {MAX_UNPACKED:,} bytes, got {size:,}: split it", number)
    else:
        yield batch


def _decoded_bytes(array: Any) -> int:
    """Estimate an Arrow array's size in bytes after its dictionary-encoded values are expanded."""
    kind = array.type
    if pyarrow.types.is_struct(kind):
        return sum(map(_decoded_bytes, array.flatten()))
    if pyarrow.types.is_list(kind) or pyarrow.types.is_large_list(kind):
        return _decoded_bytes(array.flatten())
    if pyarrow.types.is_dictionary(kind) and str(kind.value_type).endswith(("string", "binary")):
        lengths = pyarrow.compute.call_function("binary_length", [array.dictionary])
        return lengths.take(array.indices).sum().as_py() or 0
    if "_view" in str(kind):  # polars writes string views, whose `nbytes` would include the strings of all other rows
        return len(array)
    return array.nbytes
