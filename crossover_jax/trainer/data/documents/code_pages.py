"""Tells UTF-8 from legacy code pages, in which Excel saves CSV files without declaring the encoding."""

import codecs

import charset_normalizer

WESTERN = "cp1252"
EXAMPLES = "cp1252 (Western Europe), cp1250 (Central Europe), cp1251 (Cyrillic), gbk, shift_jis or mac_roman"


def normalize_encoding(encoding: str | None) -> str | None:
    """Validate `config.dataset.encoding`, and return Python's name for it. Raises `ValueError`."""
    if encoding is None:
        return None
    try:
        "a".encode(encoding)
    except LookupError:
        raise ValueError(
            f"`config.dataset.encoding` must be an encoding of text, got {encoding!r}: name one such as {EXAMPLES}."
        ) from None
    return codecs.lookup(encoding).name


def is_western(sample: bytes) -> bool:
    """Return whether bytes are plausible as Windows-1252. Other code pages are not guessed: they are often confused."""
    return charset_normalizer.from_bytes(sample, cp_isolation=[WESTERN]).best() is not None


def is_utf8(block: bytes, *, strictly: bool) -> bool:
    """Return whether a block's first non-ASCII bytes, or with `strictly` all of them, are valid UTF-8.

    Text in a legacy code page is almost never valid UTF-8.
    """
    try:
        return not codecs.getincrementaldecoder("utf-8")().decode(block).isascii()
    except UnicodeDecodeError as error:
        return not strictly and not block[: error.start].isascii()
