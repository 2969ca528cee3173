"""A user's file: its bytes after decompression, its characters, and errors that name a place in it."""

import bz2
import codecs
import contextlib
import gzip
import io
import json
import lzma
import pathlib
import zlib
from collections.abc import Callable, Generator, Iterator
from typing import Any, NamedTuple

BLOCK = 2**18  # bytes that are read at a time
MAX_ROW = 2**25  # characters in one row of JSON, CSV or Parquet; ten times "War and Peace"
COMPRESSED = (".gz", ".bz2", ".xz", ".zst", ".zstd")


class Source(NamedTuple):
    """A file with text."""

    path: pathlib.Path  # on this host
    name: str  # as the user knows it, who may have named a bucket

    @property
    def suffix(self) -> str:
        """Of the format, in lower case: ".jsonl" for "a.JSONL.gz"."""
        return pathlib.PurePath(self.plain_name).suffix

    @property
    def plain_name(self) -> str:
        """The file's name in lower case, without a suffix of compression."""
        name = pathlib.PurePath(self.path.name.lower())
        return name.stem if name.suffix in COMPRESSED else name.name


class BadInput(ValueError):
    """A fault in a file. The message is the cause and what to do; `located` adds the file and the place."""

    def __init__(self, cause: str, number: int | None = None):
        super().__init__(cause)
        self.number = number

    def located(self, source: Source, unit: str) -> ValueError:
        """`unit` is what `number` counts: "line" or "row"."""
        if self.number is None:
            return ValueError(f"{source.name}: {self}.")
        return ValueError(f"{source.name}, {unit} {self.number}: {self}.")


def too_large(number: int | None = None) -> BadInput:
    return BadInput(
        f"a row must have at most {MAX_ROW:,} characters, and this one has more: close its quotes and brackets, split "
        "it, or save it as a .txt file, which may have any size",
        number,
    )


def read_bytes(path: pathlib.Path, advance: Callable[[int], None]) -> Generator[bytes, None, None]:
    """The file in blocks, decompressed if its first bytes say so. `advance` is told the bytes read from the disk."""
    with open(path, "rb") as file, contextlib.ExitStack() as stack:
        stream = stack.enter_context(_decompressed(file))
        position = 0
        while True:
            try:
                block = stream.read(BLOCK)
            except (EOFError, OSError, lzma.LZMAError, zlib.error) as error:
                raise BadInput(f"the file is damaged or incomplete ({error}): copy or download it again") from None
            advance(file.tell() - position)
            position = file.tell()
            if not block:
                return
            yield block


def read_text(blocks: Iterator[bytes]) -> Iterator[str]:
    """The characters of UTF-8, UTF-16 or UTF-32, without a byte order mark, and with "\\n" for every line break."""
    block = next(blocks, b"")
    encoding = json.detect_encoding(block)  # by the mark, or by the zero bytes of the first characters
    decoder = codecs.getincrementaldecoder(encoding)()
    newlines = io.IncrementalNewlineDecoder(None, translate=True)
    line = 1
    while True:
        try:
            text = newlines.decode(decoder.decode(block, final=not block), final=not block)
        except UnicodeDecodeError as error:
            raise _undecodable(error, line) from None
        if "\0" in text:
            line += text.count("\n", 0, text.index("\0"))
            raise BadInput("the file must be text, and has a zero byte: unpack it, or save it as UTF-8", line)
        if text:
            yield text
        if not block:
            return
        line += text.count("\n")
        block = next(blocks, b"")


def _undecodable(error: UnicodeDecodeError, line: int) -> BadInput:
    line += error.object[: error.start].decode(error.encoding, "replace").count("\n")
    return BadInput(
        f"the text must be UTF-8, UTF-16 or UTF-32, and the byte 0x{error.object[error.start]:02x} is not valid "
        f"{error.encoding.upper()}: save it as UTF-8, from Latin-1 or Windows-1252 by `iconv -f cp1252 -t utf-8`",
        line,
    )


def _decompressed(file: io.BufferedReader) -> Any:
    magic = file.peek(10)
    if magic.startswith(b"\x1f\x8b"):
        return gzip.open(file)
    if magic.startswith(b"BZh") and magic[4:10] in (b"1AY&SY", b"\x17rE8P\x90"):  # a block, or the end
        return bz2.open(file)
    if magic.startswith(b"\xfd7zXZ\0"):
        return lzma.open(file)
    if magic.startswith((b"\x28\xb5\x2f\xfd", b"\x50\x2a\x4d\x18")):  # pzstd begins with a frame to skip
        import pyarrow

        return pyarrow.CompressedInputStream(file, "zstd")
    return file
