"""Escapes the names of users' files, columns and classes for a terminal, a shell or Markdown."""

import re
import shlex
from collections.abc import Sequence

# Control characters, characters that break or reverse a line, and the surrogates that stand for undecodable bytes.
UNPRINTABLE = re.compile(r"[\x00-\x08\x0a-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
MARKUP = re.compile(r"[\\`*\[\]<>|$#&~]|(?<![^\W_])_|_(?![^\W_])")  # an underscore inside a word is not markup


def one_line(name: str) -> str:
    r"""Escape control characters and line breaks as Python does.

    >>> print(one_line("café\x1b[2J\nbar"))
    café\x1b[2J\nbar
    """
    return UNPRINTABLE.sub(lambda character: ascii(character[0])[1:-1], name)


def for_terminal(message: str) -> str:
    """Escape the control characters in a message, but keep its line breaks."""
    return "\n".join(map(one_line, message.split("\n")))


def for_markdown(name: str) -> str:
    r"""Escape a name for a heading, a sentence or a table cell in Markdown.

    >>> print(for_markdown("top_5 | <b>"))
    top_5 \| \<b\>
    """
    return MARKUP.sub(r"\\\g<0>", one_line(name))


def for_shell(value: object) -> str:
    r"""Quote a value as one word of a shell command that the user may paste.

    >>> print(for_shell("my run"), for_shell("a\nb"))
    'my run' $'a\x0ab'
    """
    word = str(value)
    if not UNPRINTABLE.search(word):
        return shlex.quote(word)
    data = re.sub(r"[\ud800-\udc7f\udd00-\udfff]", "?", word).encode(errors="surrogateescape")
    return "$'" + re.sub(rb"[^\w ./=,-]", lambda byte: rb"\x%02x" % ord(byte[0]), data).decode() + "'"


def some_of(names: Sequence[str], most: int = 5) -> str:
    """Join the first few names for a message, and count the rest.

    >>> some_of("abcd", most=2)
    'a, b and 2 more'
    """
    return ", ".join(names[:most]) + (f" and {len(names) - most} more" if len(names) > most else "")
