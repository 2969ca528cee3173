"""Caches tokenized text on disk. An entry appears completely or not at all.

An entry is a folder `tokens/KEY/`. It holds the tokens of a set of files, the index of each part (training and
held-out), and `summary.json`. A part consists of rows, which are packed sequences of document pieces (see `pieces.py`).

The key is a digest of the files' contents, the tokenizer with its templates, the settings and the code, so an entry is
never out of date.
"""

import contextlib
import hashlib
import json
import pathlib
from collections.abc import Iterator, Sequence
from typing import Any, BinaryIO, NamedTuple

import numpy as np

from crossover_jax.finetuning.data.documents import packing, tokenizing
from crossover_jax.finetuning.data.documents.encoder import TOKEN, Counts
from crossover_jax.finetuning.data.documents.listing import join_names
from crossover_jax.finetuning.data.documents.pieces import PIECE, Writer
from crossover_jax.finetuning.data.documents.reading import Reading
from crossover_jax.finetuning.data.documents.sources import Source
from crossover_jax.finetuning.huggingface.tokenizer import Tokenizer
from crossover_jax.trainer.data import cache
from crossover_jax.trainer.processes.identity import digest

PARTS = ("train", "held_out")
OFFSET = np.dtype("<i8")
LARGE_FILE_BYTES = 2**24  # bytes; the digest of a larger file is cached
PACKAGE = pathlib.Path(__file__).parents[3]
CODE = (  # the source files that affect the tokens or the data report
    "trainer/data/account.py",
    "trainer/data/column_roles.py",
    "finetuning/data/documents/*.py",
    "trainer/data/split_names.py",
    "finetuning/huggingface/sandbox.py",
    "finetuning/huggingface/template.py",
    "finetuning/huggingface/tokenizer*.py",
)


class Part(NamedTuple):
    """The counts and the hash of one packed split.

    The file `NAME.pieces` lists its pieces, and `NAME.rows` has the offset in that list at which each row starts.
    """

    name: str
    rows: int
    pieces: int
    tokens: int
    trained: int
    hash: str


class Entry(NamedTuple):
    """A cache entry: the tokenized and packed form of a set of files."""

    folder: pathlib.Path
    sources: Sequence[Source]
    train: Part
    held_out: Part
    by_piece: bool  # whether pieces of documents are held out, not whole ones
    counts: Counts
    example: tuple[int, int] | None  # start and length of the first piece that has a prompt
    copies: int  # the pieces that were left out because the other split has them too


def entry(
    sources: Sequence[Source], tokenizer: Tokenizer, reading: Reading, *, held_out: float, without: Entry | None = None
) -> Entry:
    """Return the cached tokens of these files, tokenizing them first if needed.

    Documents that `without` has too are left out. Raises `ValueError` for bad input and a full disk.
    """
    root = cache.folder() / "tokens"
    stamps = [_read_file_stamp(source) for source in sources]
    contents = [(source.suffix, _content_digest(source, root)) for source in sources]
    settings = repr((contents, tokenizer.digest, reading, held_out, without and without.folder.name)).encode()
    code = [path.read_bytes() for pattern in CODE for path in sorted(PACKAGE.glob(pattern))]
    folder = root / digest(settings, *code)

    def fill(own: pathlib.Path) -> None:
        _write_entry(own, sources, tokenizer, reading, held_out, without)
        _require_unchanged(sources, stamps)

    try:
        cache.build_once(folder, fill, f"tokenizes {join_names(sources)}", lambda _: bool(_read_entry(folder, sources)))
    except OSError as error:
        raise ValueError(
            f"The tokens of {join_names(sources)} cannot be written to {root} ({error.strerror}): make room, or set "
            f"{cache.VARIABLE} to another folder."
        ) from None
    cached = _read_entry(folder, sources)
    assert cached is not None
    return cached


def _read_entry(folder: pathlib.Path, sources: Sequence[Source]) -> Entry | None:
    """Read a cache entry, or return None if it is missing or incomplete."""
    try:
        summary = json.loads((folder / "summary.json").read_bytes())
        if any((folder / name).stat().st_size != size for name, size in summary["sizes"].items()):
            return None
    except (OSError, ValueError):
        return None
    train, held_out = (Part(*part) for part in summary["parts"])
    return Entry(
        folder,
        sources,
        train,
        held_out,
        summary["by_piece"],
        Counts.from_json(summary["counts"]),
        summary["example"],
        summary["copies"],
    )


def _write_entry(
    folder: pathlib.Path,
    sources: Sequence[Source],
    tokenizer: Tokenizer,
    reading: Reading,
    fraction: float,
    without: Entry | None,
) -> None:
    """Tokenize the files, hold out `fraction`, and write both packed splits into `folder`."""
    index = folder / "index"
    num_bytes = sum(source.path.stat().st_size for source in sources)
    with (
        open(folder / "tokens", "wb") as tokens,
        open(index, "wb") as pieces,
        cache.progress(f"tokenizing {join_names(sources)} into {folder.parent}", num_bytes) as advance,
    ):
        writer = Writer(tokenizer, reading, tokens, pieces)
        tokenizing.write(sources, tokenizer, reading, writer=writer, scratch=folder, advance=advance)
    copies = 0 if without is None else _remove_copies(index, folder, without)
    held_out = packing.hold_out(index, fraction)
    parts = []
    for name in PARTS:
        chosen = (pieces[held_out.of(pieces) == (name == "held_out")] for pieces in packing.read_windows(index))
        with open(folder / f"{name}.pieces", "wb") as pieces, open(folder / f"{name}.rows", "wb") as rows:
            parts.append(_pack(name, chosen, reading.sequence, writer.hash.copy(), pieces, rows))
    index.unlink()
    summary = {
        "parts": parts,
        "by_piece": held_out.by_piece,
        "counts": writer.counts.to_json(),
        "example": None if copies else writer.example,
        "copies": copies,
        "sizes": {path.name: path.stat().st_size for path in folder.iterdir()},
    }
    (folder / "summary.json").write_text(json.dumps(summary))


def _remove_copies(index: pathlib.Path, folder: pathlib.Path, other: Entry) -> int:
    """Remove from the index the pieces that `other` has too, and count them. Keys may be equal by chance."""

    def hash_tokens(file: BinaryIO, piece: np.void) -> bytes:
        file.seek(int(piece["start"]) * TOKEN.itemsize)
        return hashlib.sha256(file.read(int(piece["length"]) * TOKEN.itemsize)).digest()

    theirs = np.fromfile(other.folder / "train.pieces", PIECE)
    kept = index.with_suffix(".kept")
    copies = 0
    with (
        open(folder / "tokens", "rb") as tokens,
        open(other.folder / "tokens", "rb") as their_tokens,
        open(kept, "wb") as file,
    ):
        for pieces in packing.read_windows(index):
            is_copy = np.isin(pieces["key"], theirs["key"])
            known = {
                hash_tokens(their_tokens, piece) for piece in theirs[np.isin(theirs["key"], pieces["key"][is_copy])]
            }
            is_copy[is_copy] = [hash_tokens(tokens, piece) in known for piece in pieces[is_copy]]
            file.write(pieces[~is_copy].tobytes())
            copies += int(is_copy.sum())
    kept.replace(index)
    return copies


def _pack(
    name: str, windows: Iterator[np.ndarray], sequence: int, hashed: Any, pieces_file: BinaryIO, rows_file: BinaryIO
) -> Part:
    """Pack one split's document pieces into sequences, write their index, and return its totals."""
    num_rows = 0
    num_pieces = 0
    num_tokens = 0
    num_trained = 0
    rows_file.write(np.zeros(1, OFFSET).data)
    for pieces in windows:
        rows = packing.best_fit(pieces["length"].tolist(), sequence)
        ordered = pieces[[piece for row in rows for piece in row]].tobytes()
        stops = num_pieces + np.cumsum([len(row) for row in rows], dtype=OFFSET)
        pieces_file.write(ordered)
        rows_file.write(stops.tobytes())
        hashed.update(ordered + stops.tobytes())
        num_rows += len(rows)
        num_pieces += len(pieces)
        num_tokens += int(pieces["length"].sum())
        num_trained += int(pieces["trained"].sum())
    return Part(name, num_rows, num_pieces, num_tokens, num_trained, hashed.hexdigest()[:12])


def _read_file_stamp(source: Source) -> tuple[int, ...]:
    """Return file metadata that change whenever the file does: no program can set `st_ctime` back."""
    try:
        status = source.path.stat()
    except OSError as error:
        raise _make_read_error(source, error) from None
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def _require_unchanged(sources: Sequence[Source], versions: Sequence[tuple[int, ...]]) -> None:
    """Raise `ValueError` if a source file was modified while it was being tokenized."""
    for source, version in zip(sources, versions, strict=True):
        if _read_file_stamp(source) != version:
            raise ValueError(f"{source.name} changed while it was tokenized: start again when it is complete.")


def _content_digest(source: Source, root: pathlib.Path) -> str:
    """Return a file's SHA-256. It is cached for large files, so that only the first start reads them."""
    cache_file = root / "digests" / digest(repr((source.path.resolve(), _read_file_stamp(source))).encode())
    with contextlib.suppress(OSError):
        if len(cached := cache_file.read_text()) == 64:  # otherwise another process is writing it
            return cached
    try:
        with open(source.path, "rb") as file:
            sha256 = hashlib.file_digest(file, "sha256").hexdigest()
    except OSError as error:
        raise _make_read_error(source, error) from None
    if source.path.stat().st_size > LARGE_FILE_BYTES:
        with contextlib.suppress(OSError):
            cache_file.parent.mkdir(parents=True, exist_ok=True)
            cache_file.write_text(sha256)
    return sha256


def _make_read_error(source: Source, error: OSError) -> ValueError:
    return ValueError(f"{source.name} cannot be read ({error.strerror}): allow that, or leave the file out.")
