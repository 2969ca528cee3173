"""Images inside Parquet and Arrow files, as the library `datasets` stores them."""

import contextlib
import hashlib
import io
import json
import os
import pathlib
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, BinaryIO

import numpy as np

from crossover_jax.finetuning.data.documents.sources import BadInput, Source, out_of_memory
from crossover_jax.finetuning.data.images.decoding import Unreadable
from crossover_jax.finetuning.data.images.listing import Folder
from crossover_jax.trainer.data import cache

ENDINGS = (".parquet", ".pq", ".arrow", ".feather")
COPY, INDEX = "images.bin", "index.json"  # the files of a column in the cache


class ArrowFile:
    """A Parquet or Arrow file. Reading it raises `ValueError` if it is damaged."""

    def __init__(self, folder: Folder, file: str):
        self.name = folder.name_of(file)
        self.stamp = folder.stamp_of(file)
        self._path = folder.path / file
        with self._open_reader() as reader:
            self._schema = getattr(reader, "schema_arrow", reader.schema)
        self.columns: list[str] = self._schema.names
        description = json.loads((self._schema.metadata or {}).get(b"huggingface", "{}"))
        features = description.get("info", {}).get("features") or {}
        self._features = {column: feature for column, feature in features.items() if isinstance(feature, dict)}

    def image_columns(self) -> list[str]:
        """Return the columns that hold encoded images, directly or in the field `bytes`."""
        columns = []
        for field in self._schema:
            has_bytes = any(field.type.field(number).name == "bytes" for number in range(field.type.num_fields))
            is_binary = str(field.type) in ("binary", "large_binary", "binary_view")
            if (has_bytes or is_binary) and self._features.get(field.name, {}).get("_type") in (None, "Image", "Value"):
                columns.append(field.name)
        return columns

    def class_names(self) -> dict[str, list[str]]:
        """Return the names that the numbers of each `ClassLabel` column stand for."""
        return {column: feature["names"] for column, feature in self._features.items() if feature.get("names")}

    def rows(self, columns: Sequence[str]) -> Iterator[dict[str, Any]]:
        from crossover_jax.finetuning.data.documents import arrow_batches  # it needs pyarrow

        with self._open_reader() as reader:
            if hasattr(reader, "iter_batches"):
                batches = arrow_batches.read_parquet(self._path, columns)
            else:
                batches = arrow_batches.read_arrow(self._path, reader, columns)
            for batch in batches:
                yield from batch.to_pylist()

    @contextlib.contextmanager
    def _open_reader(self) -> Iterator[Any]:
        import pyarrow
        import pyarrow.parquet

        try:
            with pyarrow.memory_map(os.fspath(self._path)) as file:
                signature = file.read(6)
                file.seek(0)
                if signature.startswith(b"PAR1"):
                    yield pyarrow.parquet.ParquetFile(file, pre_buffer=False)
                elif signature == b"ARROW1":
                    yield pyarrow.ipc.open_file(file)
                else:
                    yield pyarrow.ipc.open_stream(file)
        except BadInput as error:
            raise error.located(Source(self._path, self.name), "row") from None
        except MemoryError as error:  # Arrow's own is also an `ArrowException`
            raise out_of_memory(error).located(Source(self._path, self.name), "row") from None
        except (pyarrow.ArrowException, OSError) as error:
            cause = str(error).strip().partition("\n")[0].rstrip(".")
            raise ValueError(
                f"{self.name} must be a whole Parquet or Arrow file ({cause}): download it again, or `git lfs pull`."
            ) from None


class PackedImages:
    """One column of images: a `Container`. It is copied to the cache once, as Parquet cannot be read in random order.

    Some rows hold a file's path instead of its bytes. `paths` maps their row numbers to those paths.
    """

    def __init__(self, table: ArrowFile, column: str):
        self._name = table.name
        self._stamp = hashlib.sha256(ascii((table.stamp, column)).encode()).hexdigest()[:24]
        entry = cache.folder() / "images" / self._stamp
        self._copy = entry / COPY
        try:
            cache.build_once(entry, partial(_extract, table, column), "unpacks the images", _is_whole)
            offsets, paths = json.loads((entry / INDEX).read_text())
        except OSError as error:
            raise ValueError(
                f"the images of {table.name} cannot be copied to {entry.parent} ({error.strerror}): set "
                f"{cache.VARIABLE} to a folder with room for them."
            ) from error
        self._offsets = np.array(offsets)
        self.paths: dict[int, str] = dict(paths)

    def name_of(self, row: int) -> str:
        return f"{self._name}, row {row}"

    def stamp_of(self, row: int) -> str:
        """Return a cache key for a row's image that changes whenever the table does."""
        return f"{self._stamp} {row}"

    def open(self, row: int) -> BinaryIO:
        """Return the encoded image of a row, counted from 1, as a file object."""
        start, end = self._offsets[row - 1 : row + 1].tolist()
        try:
            with open(self._copy, "rb") as file:
                file.seek(start)
                return io.BytesIO(file.read(end - start))
        except OSError as error:
            raise Unreadable(f"has lost its copy {self._copy} ({error.strerror})") from error


def _is_whole(entry: pathlib.Path) -> bool:
    return (entry / COPY).exists() and (entry / INDEX).exists()  # a purge of old files may have taken one


def _extract(table: ArrowFile, column: str, folder: pathlib.Path) -> None:
    """Copy a column's images into one file, and write where each begins."""
    offsets = [0]
    paths = []
    with open(folder / COPY, "wb") as file:
        for number, row in enumerate(table.rows([column]), 1):
            cell = row[column] if isinstance(row[column], dict) else {"bytes": row[column]}
            if not cell["bytes"] and cell.get("path"):
                paths.append((number, cell["path"]))
            offsets.append(offsets[-1] + file.write(cell["bytes"] or b""))
    (folder / INDEX).write_text(json.dumps([offsets, paths]))
