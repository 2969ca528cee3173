"""Reads rows from files, encodes them in batches, and passes them to the `Writer`."""

import contextlib
import dataclasses
import pathlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from crossover_jax.finetuning.data.documents import formats, parallel, spreadsheets
from crossover_jax.finetuning.data.documents.encoder import BadRow, Batch, Encoder, Place
from crossover_jax.finetuning.data.documents.pieces import Writer
from crossover_jax.finetuning.data.documents.reading import Reading
from crossover_jax.finetuning.data.documents.sources import BadInput, Source
from crossover_jax.finetuning.huggingface.tokenizer import Tokenizer
from crossover_jax.trainer.data.account import Account
from crossover_jax.trainer.data.split_names import HELD_OUT

BATCH = 2**19  # the approximate number of characters in a batch
MIN_ELEMENT_LENGTH = 1000  # the minimum size, in characters, assumed for a row or a message


def write(
    sources: Sequence[Source],
    tokenizer: Tokenizer,
    reading: Reading,
    *,
    writer: Writer,
    scratch: pathlib.Path,
    advance: Callable[[int], None],
) -> None:
    """Tokenize all rows of the files into `writer`.

    `advance` is a progress callback that takes a number of bytes. Raises `ValueError` with file, line and cause.
    """
    file_account = Account()
    pool = parallel.Pool(Encoder(tokenizer, reading), writer.add, scratch)
    try:
        batch = Batch([], [])
        size = 0
        for place, row in _read_rows(sources, reading, file_account, advance):
            is_plain = isinstance(row, formats.Plain)
            if is_plain and reading.split in HELD_OUT:  # it names no split, and so is for training
                continue
            if size and (is_plain or size >= BATCH):
                pool.submit(batch)
                batch = Batch([], [])
                size = 0
            if is_plain:
                # A plain-text file bypasses the pool, so earlier batches must finish first to keep the order.
                pool.finish()
                writer.add_plain(row.blocks, place)
            else:
                batch.places.append(place)
                batch.rows.append(row)
                size += _estimate_characters(row)
        pool.submit(batch)
        pool.finish()
        writer.flush()
    except BadRow as error:
        cause, (file_number, number) = error.args
        source = sources[file_number]
        raise BadInput(cause, number).located(source, formats.unit(source)) from None
    finally:
        pool.close()
    writer.counts.account.merge(file_account)


def _read_rows(
    sources: Sequence[Source], reading: Reading, account: Account, advance: Callable[[int], None]
) -> Iterator[tuple[Place, Any]]:
    """Yield the rows of all files, each with its file and line number."""
    schema = reading.schema()
    for file_number, source in enumerate(sources):
        file_report = Account()
        try:
            with contextlib.closing(formats.read(source, advance, schema, file_report, reading.encoding)) as rows:
                for number, row in rows:
                    yield (file_number, number), row
        except BadInput as error:
            # Among several files, a workbook without a table is skipped. The data report already lists its sheets.
            is_skipped = isinstance(error, spreadsheets.NoTable) and len(sources) > 1
            if not is_skipped:
                raise BadRow(str(error), (file_number, error.number)) from None
        for entry in file_report:
            account.add(dataclasses.replace(entry, first=(file_number, entry.first)))


def _estimate_characters(row: Any) -> int:
    size = MIN_ELEMENT_LENGTH
    for cell in row.values() if type(row) is dict else (row,):
        if type(cell) in (str, bytes):
            size += len(cell)
        elif type(cell) in (list, dict):
            size += max(MIN_ELEMENT_LENGTH * len(cell), _count_nested_characters(cell))
    return size


def _count_nested_characters(cell: list | dict) -> int:
    size = 0
    parts: list[Any] = [cell]
    for part in parts:  # the loop appends nested values to this list
        if type(part) in (str, bytes):
            size += len(part)
        elif type(part) in (list, dict):
            parts.extend(part.values() if type(part) is dict else part)
    return size + len(parts)
