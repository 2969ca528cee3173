"""Decompresses and decodes users' files, and defines errors that name a position in one."""

import bz2
import codecs
import contextlib
import gzip
import io
import itertools
import json
import lzma
import pathlib
import re
import zlib
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import IO, Any, NamedTuple

from crossover_jax.finetuning.data.documents import code_pages
from crossover_jax.trainer.data.account import Account
from crossover_jax.trainer.limits import MAX_ROW

Rows = Iterator[tuple[int, Any]]  # (row number or first line number, row)
BLOCK = 2**18  # bytes that are read at a time


def _open_zstd(file: IO[bytes]) -> IO[bytes]:
    import pyarrow  # Python has no zstd before 3.14

    return pyarrow.CompressedInputStream(file, "zstd")


DECOMPRESSORS = {".gz": gzip.open, ".bz2": bz2.open, ".xz": lzma.open, ".zst": _open_zstd, ".zstd": _open_zstd}


class Source(NamedTuple):
    """A file with text."""

    path: pathlib.Path  # on this host
    name: str  # the name for messages, which may be a bucket's URL

    @property
    def suffix(self) -> str:
        """Return the file format's suffix in lower case: ".jsonl" for "a.JSONL.gz"."""
        return pathlib.PurePath(self.plain_name).suffix

    @property
    def plain_name(self) -> str:
        """Return the file's name in lower case, without a suffix of compression."""
        name = pathlib.PurePath(self.path.name.lower())
        return name.stem if name.suffix in DECOMPRESSORS else name.name


class BadInput(ValueError):
    """An error in a file at line or row `number`. The message gives cause and remedy; `located` adds the position."""

    def __init__(self, cause: str, number: int | None = None):
        super().__init__(cause)
        self.number = number

    def located(self, source: Source, unit: str) -> ValueError:
        """Return this error with the file's name and position. `unit` is "line" or "row"."""
        if self.number is None:
            return ValueError(f"{source.name}: {self}.")
        return ValueError(f"{source.name}, {unit} {self.number}: {self}.")


class Schema(NamedTuple):
    """The callbacks by which a file reader distinguishes headers and data rows from titles and metadata."""

    is_header: Callable[[tuple[str, ...]], bool]  # whether rows with these columns can be read
    is_known: Callable[[str], bool]  # whether a column may have a role
    holds_rows: Callable[[str, Any], bool]  # whether a JSON list holds rows, given its key and first element
    # Makes the error for unknown columns, given their names and the line number.
    unknown: Callable[[Iterable[str], int | None], BadInput]
    # The column that the rows of a sheet for evaluation get, with its split. None: such a sheet is not read.
    split_column: str | None = None


def too_large(number: int | None = None) -> BadInput:
    """Make the error for a row that exceeds the size limit."""
    return BadInput(
        f"a row must have at most {MAX_ROW:,} characters, and this one has more: close its quotes and brackets, split "
        "it, or save it as a .txt file, which may have any size",
        number,
    )


def out_of_memory(error: MemoryError) -> BadInput:
    """Make the error for a file whose reading ran out of memory."""
    cause = str(error) or "no more could be allocated"
    return BadInput(f"memory ran out while the file was read ({cause}): free some, or see whether the file is damaged")


def read_bytes(path: pathlib.Path, advance: Callable[[int], None]) -> Generator[bytes, None, None]:
    """Yield the file in blocks, decompressed if its suffix says so.

    `advance` is a progress callback that takes the number of bytes just read from the disk.
    """
    decompress = DECOMPRESSORS.get(path.suffix.lower(), contextlib.nullcontext)
    with open(path, "rb") as file, decompress(file) as stream:
        position = 0
        while True:
            try:
                block = stream.read(BLOCK)
            except (EOFError, OSError, lzma.LZMAError, zlib.error) as error:
                if "requires too much memory" in str(error):  # pyarrow cannot raise zstd's limit
                    raise BadInput(
                        "a zstd file must have a window of at most 128 MiB, and this one has a larger one: decompress "
                        "it with `zstd -d --long=31`, and name the result"
                    ) from None
                raise BadInput(
                    f"the file is damaged or incomplete ({error}): copy or download it again or, if it is not "
                    "compressed as its suffix says, rename it"
                ) from None
            advance(file.tell() - position)
            position = file.tell()
            if not block:
                return
            yield block


def read_text(blocks: Iterator[bytes], encoding: str | None = None, account: Account | None = None) -> Iterator[str]:
    """Decode blocks of bytes to text, with normalized line breaks and no byte order mark. Raises `BadInput`.

    Unicode encodings are detected. Other text is decoded with `encoding` or, without one, as Windows-1252 if the result
    is plausible. That guess adds a note to the data report `account`.
    """
    block = next(blocks, b"")
    name = json.detect_encoding(block)  # uses the byte order mark, or the zero bytes of the first characters
    if name == "utf-8" and encoding is not None and not _is_code_page(encoding):
        name = encoding
    is_undecided = name == "utf-8" and encoding != "utf-8"  # as long as all bytes are ASCII
    is_guess = False
    decoder = codecs.getincrementaldecoder(name)()
    newlines = io.IncrementalNewlineDecoder(None, translate=True)
    line = 1
    while True:
        if is_undecided and not block.isascii():
            is_undecided = False
            block += b"".join(itertools.islice(blocks, 3))  # the block may end inside its first non-ASCII character
            if not code_pages.is_utf8(block, strictly=encoding is not None):
                name = encoding or code_pages.WESTERN
                is_guess = encoding is None
                decoder = codecs.getincrementaldecoder(name)()
                if is_guess and account is not None:
                    _note_guessed_encoding(block.decode(name, "replace"), line, account)
        try:
            text = newlines.decode(decoder.decode(block, final=not block), final=not block)
        except UnicodeDecodeError as error:
            line += error.object[: error.start].decode(name, "replace").count("\n")
            raise _make_encoding_error(
                f"the byte 0x{error.object[error.start]:02x} is not valid {name}", line
            ) from None
        if "\0" in text:
            line += text.count("\n", 0, text.index("\0"))
            raise BadInput("the file must be text, and has a zero byte: unpack it, or save it as UTF-8", line)
        if is_guess and (garbled := code_pages.NOT_WESTERN.search(text)):
            sample = text[max(garbled.start() - 10, 0) : garbled.end() + 10]
            raise _make_encoding_error(f"as {name} it reads {sample!r}", line + text.count("\n", 0, garbled.start()))
        if text:
            yield text
        if not block:
            return
        line += text.count("\n")
        block = next(blocks, b"")


def _is_code_page(encoding: str) -> bool:
    """Return whether an encoding extends ASCII, so that UTF-8 files can still be told from files in it."""
    sample = b"a+-~{\x1b$B0!"
    return sample.decode(encoding, "replace") == sample.decode()


def _note_guessed_encoding(text: str, line: int, account: Account) -> None:
    word = re.search(r"\w{0,20}[^\x00-\x7f]\w{0,20}", text)
    assert word is not None
    advice = f"if {word[0]!r} is not what it says, name another with --config.dataset.encoding"
    line += text.count("\n", 0, word.start())
    account.note("file", f"not in UTF-8, and read in the encoding {code_pages.WESTERN}", line, advice=advice)


def _make_encoding_error(evidence: str, line: int) -> BadInput:
    return BadInput(
        f"the text must be Unicode or have a known encoding, and {evidence}: save it as UTF-8, or set "
        f"--config.dataset.encoding to one such as {code_pages.EXAMPLES}",
        line,
    )


def read_varint(file: IO[bytes], max_bytes: int) -> int | None:
    """Read an integer with seven bits per byte, as Parquet and .xlsb store sizes; None at the end of the file."""
    number = 0
    for place in range(max_bytes):
        if not (byte := file.read(1)):
            return None
        number |= (byte[0] & 0x7F) << (7 * place)
        if byte[0] < 0x80:
            break
    return number
