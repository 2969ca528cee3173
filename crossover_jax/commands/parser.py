"""Parses a command's arguments (`words`) with argparse, according to its `Command` declaration."""

import argparse
import itertools
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NoReturn

from crossover_jax.commands.declaration import Command, Flag
from crossover_jax.commands.foreign_flags import advise_on_foreign_name
from crossover_jax.commands.screens import PROGRAM, screen


def refuse(message: str) -> NoReturn:
    """Print an error about the command line, and exit with argparse's code 2."""
    print(message, file=sys.stderr)
    sys.exit(2)


def parse(command: Command, words: Sequence[str], fail: Callable[[str], NoReturn] = refuse) -> argparse.Namespace:
    """Parse a command's arguments. Exits after `--help`, and passes any error to `fail` as one line."""
    exit_after_help(command, words)
    parser = _Parser(command, fail)
    for flag in command.flags:
        parser.add_argument(flag.name, **_argparse_options(flag))
    args, unknown = parser.parse_known_args(normalize_spelling(words, [flag.name for flag in command.flags]))
    if unknown:
        parser.error(f"unrecognized arguments: {' '.join(unknown)}{_advise_on_flag(command, unknown[0])}")
    return args


def _advise_on_flag(command: Command, word: str) -> str:
    """Return what to write instead of an unknown flag, if the command takes the flags of `train`."""
    name = word.partition("=")[0].lstrip("-").replace("-", "_")
    if any(flag.keys for flag in command.flags):  # the command has flags that set config keys, such as --lr
        return advise_on_foreign_name(name)
    if any(flag.name == "train_flags" for flag in command.flags):
        return "; flags of `train` go after --"
    return ""


def exit_after_help(command: Command, words: Sequence[str]) -> None:
    """Print the command's help and exit, if the arguments include a help flag."""
    own_words = set(_before_separator(words))
    if own_words & {"-h", "-help", "--help", "--helpshort", "--helpfull"}:
        print(screen(command, is_full="--helpfull" in own_words))
        sys.exit(0)


def normalize_spelling(words: Sequence[str], names: Iterable[str]) -> list[str]:
    """Rewrite each flag to its spelling in `names`, whether it was typed with hyphens or with underscores.

    >>> words = ["--plain-text", "--pool_size=a_b", "--config.num-workers=2"]
    >>> normalize_spelling(words, ["--plain_text", "--pool-size"])
    ['--plain_text', '--pool-size=a_b', '--config.num-workers=2']
    """
    declared = {_with_hyphens(name): name for name in names if "." not in name}  # the trainer respells config keys
    own_words = _before_separator(words)
    normalized = []
    for word in own_words:
        name, equals, value = word.partition("=")
        if name.startswith("--"):
            name = declared.get(_with_hyphens(name), name)
        normalized.append(name + equals + value)
    return [*normalized, *words[len(own_words) :]]


def require(flag: str, value: float | None, holds: bool, requirement: str) -> None:
    """Raise `ValueError` about a flag's number unless the requirement `holds`."""
    if not holds:
        got = "nothing" if value is None else f"{value:g}"
        raise ValueError(f"`--{_with_hyphens(flag)}` must {requirement}, got {got}.")


class _Parser(argparse.ArgumentParser):
    """An argument parser that reports an error in one line, without the usage."""

    def __init__(self, command: Command, fail: Callable[[str], NoReturn]) -> None:
        super().__init__(prog=f"{PROGRAM} {command.name}", add_help=False)
        self.fail = fail

    def error(self, message: str) -> NoReturn:
        self.fail(f"error: {message}; --help tells more.")


def _argparse_options(flag: Flag) -> dict[str, Any]:
    """Return the keyword arguments of argparse's `add_argument` for a flag."""
    if flag.type is bool:
        return {"action": "store_true"}
    options = {"metavar": flag.metavar, "type": flag.type, "choices": flag.choices, "nargs": flag.nargs}
    if not flag.is_positional:
        action = "append" if flag.is_repeated else "store"
        return options | {"action": action, "default": flag.default, "required": flag.required}
    if flag.nargs == "*":
        return options | {"default": []}  # without one, argparse lists it among the required arguments
    return options


def _before_separator(words: Sequence[str]) -> list[str]:
    """Return the arguments before `--`."""
    return list(itertools.takewhile(lambda word: word != "--", words))


def _with_hyphens(name: str) -> str:
    return name.replace("_", "-")
