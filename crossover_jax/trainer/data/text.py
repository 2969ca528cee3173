"""Text as examples: consecutive windows of bytes, each with the byte that follows every position."""

import functools
import glob
import os
import pathlib

import numpy as np
from jaxtyping import Int32, UInt8

from crossover_jax.trainer.data.sources import DataMissing

Windows = tuple[UInt8[np.ndarray, "examples sequence"], Int32[np.ndarray, "examples sequence"]]


@functools.cache
def splits(data_dir: str | pathlib.Path, sequence: int) -> dict[str, Windows]:
    """Windows of `sequence` bytes of all text in `data_dir`, `[examples, sequence]` each, by split name.

    "test" is the last tenth of the bytes, "validation", for tuning, the tenth before it, and "train" the rest.
    "train+validation" cuts the first nine tenths as one piece. The text is read once per process and shared, so it is
    read-only. Raises `DataMissing` if there are no files, and `ValueError` for a file that is not text.
    """
    paths = files(data_dir)
    if not paths:
        raise DataMissing(
            f"No text in {data_dir}: `config.dataset.data_dir` must be a file, a folder, or a pattern such as "
            "'texts/**/*.txt'. English comes by `python -m experiments.data.prepare gcide --data_dir data`."
        )
    text = np.frombuffer(b"".join(map(read, paths)), np.uint8)
    tenth = len(text) // 10
    border = len(text) - tenth
    inputs, labels = windows(text[:border], sequence)
    held_out = (border - tenth) // sequence  # a window across the border is held out
    return {
        "train": (inputs[:held_out], labels[:held_out]),
        "validation": (inputs[held_out:], labels[held_out:]),
        "trainval": (inputs, labels),  # both under one name, which can be sliced
        "test": windows(text[border:], sequence),
    }


def read(path: pathlib.Path) -> bytes:
    """The bytes of a text file. Raises `ValueError` if one of them is zero: the folder may hold other data sets too."""
    content = path.read_bytes()
    if b"\0" in content:
        raise ValueError(
            f"`config.dataset.data_dir` must name files of text, got {path} among them, which has zero bytes: name a "
            "single file, or a pattern such as 'texts/**/*.txt'."
        )
    return content


def files(data_dir: str | pathlib.Path) -> list[pathlib.Path]:
    """The files that `data_dir` names, sorted by path: one file, all files of a folder, or the matches of a pattern."""
    pattern = os.path.expanduser(data_dir)
    if os.path.isfile(pattern):
        return [pathlib.Path(pattern)]  # its name may have brackets
    if os.path.isdir(pattern):
        pattern = os.path.join(glob.escape(pattern), "**")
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
