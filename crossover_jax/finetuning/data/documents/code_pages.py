"""Tells UTF-8 from legacy code pages, in which Excel saves CSV files without declaring the encoding."""

import codecs
import re

WESTERN = "cp1252"
# Matches the garbage that other code pages, or damaged UTF-8, give when decoded as Windows-1252. charset_normalizer
# does not serve: alone, Windows-1252 passes for most Polish or Turkish text; among rivals, it loses on half of all
# Western samples; and either way "£5" is refused. The pattern starts at a non-ASCII character and looks back, so that
# `re` skips ASCII quickly.
NOT_WESTERN = re.compile(
    r"""
    [\x80-\uffff] (?:
      (?<=[\u00c0-\u00ff]{4}) | (?<=\b[\u00c0-\u00ff]{3})\b      # Cyrillic, Greek, Hebrew, Arabic
    | (?<=[\u00a1-\u00ff]{5}) | (?<=[ƒˆ\u02dc¤¦¨¬¯\u00b8])       # Chinese, Japanese, Korean
    | (?<=\u201a.\u201a) | (?<=[ÂÃ][\u00a0-\u00bf]|â€)           # Japanese; UTF-8
    | (?<=[ýþðÝÞÐ]) | (?<=ì)[a-z] | (?<=ø[íáì]) | (?<=\bè)[a-z]{3}  # Turkish, Czech
    | (?<=[a-z][¹³¿¾\u201a„†‡‰])[a-z] | (?<=[a-z]{2}[¹³ñ])\b(?<!m³) | (?<=\bsiê)\b  # Polish; DOS
    | (?<=[a-z][À-ÖØ-ÞŠŒŽŸ])                                     # the classic Mac OS
    )
    """,
    re.VERBOSE,
)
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


def is_utf8(block: bytes, *, strictly: bool) -> bool:
    """Return whether a block's first non-ASCII bytes, or with `strictly` all of them, are valid UTF-8.

    Text in a legacy code page is almost never valid UTF-8.
    """
    try:
        return not codecs.getincrementaldecoder("utf-8")().decode(block).isascii()
    except UnicodeDecodeError as error:
        return not strictly and not block[: error.start].isascii()
