"""Defines `Command` and `Flag`, from which help screens and argparse parsers are generated."""

import os
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple


class Flag(NamedTuple):
    """One argument of a command."""

    name: str  # "--plain_text", or without dashes a positional argument
    metavar: str  # the value's placeholder in the help; empty for a boolean flag
    help: str
    type: Callable[[str], Any] = str  # `bool` makes a switch
    default: Any = None
    choices: tuple[str, ...] | None = None
    nargs: str | None = None  # as in argparse
    required: bool = False
    is_rare: bool = False  # --help only names it, --helpfull explains it
    is_repeated: bool = False  # its value is the list of all that were given, or None
    keys: tuple[str, ...] = ()  # for a shorthand such as --lr: the config key that it sets, or its names in a `group`
    group: str = ""  # "optimizer" or "algorithm" if the key is an option of the run's optimizer or algorithm

    @property
    def is_positional(self) -> bool:
        return not self.name.startswith("-")


class Command(NamedTuple):
    """One command, with all that its help says."""

    name: str
    summary: str  # one line in the list of commands
    about: str  # paragraphs, separated by empty lines
    flags: tuple[Flag, ...]
    examples: tuple[str, ...]  # what follows the command's name
    is_resumable: bool = False  # whether SIGTERM ends it with the code that asks a launcher for a restart


class Entry(NamedTuple):
    """A command of an extension, and what runs it."""

    command: Command
    main: str  # "MODULE:FUNCTION", which takes the command's words and returns the exit code or None
    needs_trainer: Callable[[Sequence[str]], bool] = lambda words: True  # whether these words need the extra `trainer`
    takes: Callable[[Sequence[str]], bool] = lambda words: True  # other words go to the command that it replaces


def switch(name: str, help: str, *, default: bool | None = False, is_rare: bool = False) -> Flag:
    """Declare a boolean flag that takes no value."""
    return Flag(name, "", help, bool, default, is_rare=is_rare)


def comma_list(word: str) -> list[str]:
    """Split an argument at its commas.

    >>> comma_list("steps, seed"), comma_list("")
    (['steps', 'seed'], [])
    """
    return [item.strip() for item in word.split(",") if item.strip()]


def path(word: str) -> str:
    """Expand a leading `~` in an argument that names a file, which shells do not do in `--out=~/x`.

    >>> path("~/x") == os.path.join(os.path.expanduser("~"), "x"), path("gs://bucket/run")
    (True, 'gs://bucket/run')
    """
    return os.path.expanduser(word)
