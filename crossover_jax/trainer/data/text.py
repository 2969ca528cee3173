"""Reads text files as examples for byte-level language models.

The files are concatenated and cut into windows of `sequence` consecutive bytes. Each window is one example, and its
labels are the same bytes shifted by one.
"""

import bisect
import dataclasses
import functools
import glob
import itertools
import os
import pathlib
import re
from collections.abc import Iterator, Sequence

import numpy as np
from jaxtyping import Int, Int32, UInt8

from crossover_jax.trainer.data import cache, links
from crossover_jax.trainer.data.sources import DataMissing
from crossover_jax.trainer.files.paths import is_bucket, run_path

Windows = tuple[UInt8[np.ndarray, "examples sequence"], Int32[np.ndarray, "examples sequence"]]
MAX_IN_MEMORY_BYTES = 8 * 2**20  # bytes; a longer text stays on disk, because its windows take five times its size
BLOCK = 2**20  # bytes that are read at a time when all are needed
MAX_TEXT_BYTES = 2**50  # bytes; more than any text has
STRUCTURED_SUFFIXES = (".json", ".jsonl", ".ndjson", ".csv", ".tsv")
STRUCTURED_BEGINNING = re.compile(rb'(\xef\xbb\xbf)?\s*(\[\s*)?{\s*"')  # JSON


class Files:
    """The bytes of files, one after another. No file stays open, so there may be any number of them."""

    def __init__(self, paths: Sequence[pathlib.Path]):
        self._paths = [path.absolute() for path in paths]
        self._versions = [_size_and_mtime(path.stat()) for path in paths]
        self._starts = [0, *itertools.accumulate(size for size, _ in self._versions)]

    def __len__(self) -> int:
        return self._starts[-1]

    def read(self, start: int, stop: int) -> bytes:
        """Read a range of bytes of the concatenated files. Raises `ValueError` if one has changed."""
        parts = []
        while start < stop:
            index = bisect.bisect_right(self._starts, start) - 1
            end = min(stop, self._starts[index + 1])
            parts.append(self._read_from_file(index, start - self._starts[index], end - start))
            start = end
        return b"".join(parts)

    def _read_from_file(self, index: int, offset: int, size: int) -> bytes:
        path = self._paths[index]
        try:
            with open(path, "rb") as file:
                if _size_and_mtime(os.fstat(file.fileno())) == self._versions[index]:
                    file.seek(offset)
                    return file.read(size)
            reason = "it has changed"
        except OSError as error:
            reason = error.strerror
        raise ValueError(f"{path} must stay as it is while a run reads it ({reason}): put it back and start again.")


def _size_and_mtime(status: os.stat_result) -> tuple[int, int]:
    return status.st_size, status.st_mtime_ns


@dataclasses.dataclass(frozen=True)
class OnDisk:
    """Windows of text that are read on demand. `parts` holds their byte offsets in `files`.

    Like `datasets.Arrays`, it has `image` and `label`, and can be unpacked into them. Both read all windows into
    memory.
    """

    files: Files
    sequence: int
    parts: tuple[range, ...]

    def __len__(self) -> int:
        return sum(map(len, self.parts))

    def __iter__(self) -> Iterator[np.ndarray]:
        yield self.image
        yield self.label

    @property
    def image(self) -> UInt8[np.ndarray, "examples sequence"]:
        """The input bytes of all windows, read into memory."""
        return np.concatenate([inputs for inputs, _ in self.blocks()])

    @property
    def label(self) -> Int32[np.ndarray, "examples sequence"]:
        """The next-byte targets of all windows, read into memory."""
        return np.concatenate([labels for _, labels in self.blocks()])

    def read(self, places: Int[np.ndarray, "examples"]) -> Windows:
        """Read the inputs and next-byte targets of the windows with these indices."""
        text = np.empty((len(places), self.sequence + 1), np.uint8)
        for row, place in zip(text, places.tolist(), strict=True):
            start = self._window_offset(place)
            row[:] = np.frombuffer(self.files.read(start, start + self.sequence + 1), np.uint8)
        return text[:, :-1], text[:, 1:].astype(np.int32)

    def blocks(self) -> Iterator[Windows]:
        """Yield all windows of text in order, about a megabyte at a time."""
        per_block = max(1, BLOCK // self.sequence)
        for part in self.parts:
            for first in range(0, len(part), per_block):
                starts = part[first : first + per_block]
                text = self.files.read(starts[0], starts[-1] + self.sequence + 1)
                yield windows(np.frombuffer(text, np.uint8), self.sequence)

    def _window_offset(self, place: int) -> int:
        for part in self.parts:
            if place < len(part):
                return part[place]
            place -= len(part)
        raise IndexError(f"there are only {len(self)} windows.")


def open_text(data_dir: str | pathlib.Path) -> Files:
    """Open the files in `data_dir` as one text. Raises `DataMissing` for none, and `ValueError` for a binary one."""
    paths = files(data_dir)
    if not paths:
        raise DataMissing(
            f"No text in {data_dir}: `--data_dir` must be a file, a folder, or a pattern such as "
            "'texts/**/*.txt'. English comes by `crossover-jax prepare gcide --data_dir data`."
        )
    return _check_and_open_files(tuple(paths), tuple((path.absolute(), _size_and_mtime(path.stat())) for path in paths))


@functools.cache
def _check_and_open_files(paths: tuple[pathlib.Path, ...], _versions: tuple) -> Files:
    """Check that the files are plain text, and concatenate them. `_versions` serves only as a cache key."""
    for path in paths:
        _require_text(path)
    return Files(paths)


def require_unstructured(data_dir: str | pathlib.Path) -> None:
    """Raise `ValueError` for JSON or a table, whose bytes the user hardly means to train on."""
    if structured := next(filter(_looks_structured, files(data_dir)), None):
        raise ValueError(
            f"`--data_dir` must hold plain text, got {structured}, which looks like JSON or a table: pass --data in "
            "its place, which reads the text in it. To train on its bytes, with braces, headers and escapes, pass "
            "--config.dataset.accept=bytes"
        )


def require_enough(data_dir: str | pathlib.Path, sequence: int, splits: Sequence[str]) -> None:
    """Raises `ValueError` if the text is too short to give each of the `splits`, in TFDS' notation, a window."""
    size = len(open_text(data_dir))
    if all(any(_select_window_offsets(size, sequence, split)) for split in splits):
        return

    def is_enough(num_bytes: int) -> bool:
        return all(all(_select_window_offsets(num_bytes, sequence, split)) for split in splits)

    if is_enough(MAX_TEXT_BYTES):  # otherwise the split would be empty for any amount of text
        needed = bisect.bisect_left(range(MAX_TEXT_BYTES), True, lo=size, key=is_enough)
        raise ValueError(
            f"{data_dir} has {size:,} bytes of text, and needs {needed:,} to train and evaluate on windows of "
            f"{sequence} bytes: add text, or lower `config.dataset.sequence`."
        )


def _select_window_offsets(num_bytes: int, sequence: int, split: str) -> list[range]:
    """Return the byte offsets of the windows that each term of `split` selects."""
    from crossover_jax.trainer.data import overlap  # it imports TFDS, which is slow

    return overlap.select(split, starts(num_bytes, sequence))


def _looks_structured(path: pathlib.Path) -> bool:
    """Return whether a file seems to be JSON or a table."""
    with open(path, "rb") as file:
        return path.suffix.lower() in STRUCTURED_SUFFIXES or STRUCTURED_BEGINNING.match(file.read(256)) is not None


def starts(num_bytes: int, sequence: int) -> dict[str, range]:
    """Divide a text into splits, and return the byte offsets of each split's windows.

    "test" is the last tenth of the bytes, "validation", for tuning, the tenth before it, and "train" the rest.
    "train+validation" cuts the first nine tenths as one piece.

    >>> [list(starts(100, 9)[split]) for split in ("train", "validation", "test")]
    [[0, 9, 18, 27, 36, 45, 54, 63], [72], [90]]
    """
    tenth = num_bytes // 10
    test_start = num_bytes - tenth
    trainval = range(0, test_start - sequence, sequence)  # the last byte of a part is a label only
    num_train = (test_start - tenth) // sequence  # a window that straddles train and validation goes to validation
    return {
        "train": trainval[:num_train],
        "validation": trainval[num_train:],
        "trainval": trainval,  # both under one name, which can be sliced
        "test": range(test_start, num_bytes - sequence, sequence),
    }


def splits(data_dir: str | pathlib.Path, sequence: int) -> dict[str, Windows]:
    """Read all text in `data_dir`, and return each split's windows as arrays `[examples, sequence]`.

    The text is read once per process and shared, so it is read-only. Raises what `open_text` raises.
    """
    return _read_splits(open_text(data_dir), sequence)


@functools.cache
def _read_splits(stored: Files, sequence: int) -> dict[str, Windows]:
    text = np.frombuffer(stored.read(0, len(stored)), np.uint8)
    by_split = {}
    for split, offsets in starts(len(text), sequence).items():
        by_split[split] = windows(text[offsets.start : offsets.start + len(offsets) * sequence + 1], sequence)
    return by_split


def _require_text(path: pathlib.Path) -> None:
    """Raise `ValueError` if a file has a zero byte, as the binary files of another data set in the folder do."""
    with open(path, "rb") as file:
        while block := file.read(BLOCK):
            if b"\0" in block:
                raise ValueError(
                    f"`--data_dir` must name files of text, got {path} among them, which has zero bytes: "
                    "name a single file, or a pattern such as 'texts/**/*.txt'; --data reads compressed files, "
                    "Parquet and UTF-16."
                )


def files(data_dir: str | pathlib.Path, argument: str = "--data_dir") -> list[pathlib.Path]:
    """List the files that `data_dir` names, sorted: one file, all files of a folder, or the matches of a pattern.

    For a bucket, they are the copies on this host.
    """
    url = run_path(argument, data_dir)
    if is_bucket(url):
        return sorted(cache.download(url, cache.list_objects(url)))
    pattern = os.path.expanduser(data_dir)
    if os.path.isfile(pattern):
        return [pathlib.Path(pattern)]  # its name may have brackets
    if os.path.isdir(pattern):
        pattern = os.path.join(glob.escape(pattern), "**")
    links.require_bounded(pattern)
    return sorted(path for path in map(pathlib.Path, glob.glob(pattern, recursive=True)) if path.is_file())


def windows(text: UInt8[np.ndarray, "bytes"], sequence: int) -> Windows:
    """Cut `text` into inputs of `sequence` bytes, each byte labelled with the next one; drops an incomplete window.

    >>> inputs, labels = windows(np.frombuffer(b"abcdefgh", np.uint8), 3)
    >>> [row.tobytes() for row in inputs], [bytes(row.tolist()) for row in labels]
    ([b'abc', b'def'], [b'bcd', b'efg'])
    """
    used = max(len(text) - 1, 0) // sequence * sequence
    inputs, labels = (text[start : start + used].reshape(-1, sequence) for start in (0, 1))
    labels = labels.astype(np.int32)
    labels.flags.writeable = False
    return inputs, labels
