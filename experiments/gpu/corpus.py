"""Text without a network: the sources of this Python's packages, as tokens.

The vocabulary has all bytes, and the most frequent pieces of words. A rarer piece is spelt in bytes.
"""

import collections
import hashlib
import multiprocessing
import pathlib
import re
import sysconfig
from functools import partial

import numpy as np

SUFFIXES = (".py", ".pyi", ".pyx", ".h", ".hpp", ".cuh", ".rst", ".md")
SIZES = range(1500, 300_000)  # bytes of a file; most larger ones are generated tables
PIECE = re.compile(rb"[ _.]?[A-Z]?[a-z]+|[ _.]?[A-Z]+|\d| ?[^\w\s]{1,3}|\n* +(?= )|.", re.DOTALL)
HELD_OUT_EVERY = 50


def list_files() -> list[pathlib.Path]:
    """List the distinct source files, in the order of their hashes, which shuffles them alike on every machine."""
    roots = {pathlib.Path(sysconfig.get_path(name)) for name in ("stdlib", "purelib")}
    paths = (path for root in roots for path in root.rglob("*") if path.suffix in SUFFIXES)
    files = {hashlib.sha1(x.read_bytes()).digest(): x for x in paths if x.is_file() and x.stat().st_size in SIZES}
    return [files[digest] for digest in sorted(files)]


def choose_vocabulary(files: list[pathlib.Path], size: int) -> dict[bytes, int]:
    """Return the ids of the most frequent pieces. Those below 256 are the bytes."""
    counts = collections.Counter(piece for file in files for piece in PIECE.findall(file.read_bytes()) if piece[1:])
    return {piece: 256 + rank for rank, (piece, _) in enumerate(counts.most_common(size - 256))}


def encode(file: pathlib.Path, vocabulary: dict[bytes, int]) -> np.ndarray:
    """Return a file's tokens, and a zero for its end."""
    tokens: list[int] = []
    for piece in PIECE.findall(file.read_bytes()):
        if piece in vocabulary:
            tokens.append(vocabulary[piece])
        else:
            tokens.extend(piece)
    return np.array([*tokens, 0], np.uint16)


def write_corpus(path: pathlib.Path, files: list[pathlib.Path], vocabulary_size: int) -> None:
    """Write the arrays `train` and `held_out`, which share no file."""
    vocabulary = choose_vocabulary(files[:1000], vocabulary_size)
    with multiprocessing.get_context("spawn").Pool() as pool:
        documents = pool.map(partial(encode, vocabulary=vocabulary), files)
    train = [tokens for index, tokens in enumerate(documents) if index % HELD_OUT_EVERY]
    part = path.with_suffix(".part.npz")
    np.savez(part, train=np.concatenate(train), held_out=np.concatenate(documents[::HELD_OUT_EVERY]))
    part.rename(path)
