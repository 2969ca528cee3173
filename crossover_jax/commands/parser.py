"""Parses a command's arguments (`words`) with argparse, according to its `Command` declaration."""

import argparse
import itertools
import pathlib
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NoReturn

from crossover_jax.commands.declaration import Command, Flag
from crossover_jax.commands.foreign_flags import advise_on_foreign_name, suggest_similar_flag
from crossover_jax.commands.screens import PROGRAM, screen

KEY_PREFIX = "--config."
SEE_HELP = "; --help tells more."


def refuse(message: str) -> NoReturn:
    """Print an error about the command line, and exit with argparse's code 2."""
    print(message, file=sys.stderr)
    sys.exit(2)


def report_error(error: Exception) -> int:
    """Print an error to stderr and return the exit code 2."""
    print(error, file=sys.stderr)
    return 2


def print_answer(answer: Callable[[argparse.Namespace], str], command: Command, words: Sequence[str]) -> int:
    """Parse a command's flags, call `answer` with them, print the text that it returns, and return the exit code."""
    args = parse(command, words)
    try:
        print(answer(args))
    except (ValueError, OSError) as error:
        return report_error(error)
    return 0


def parse(
    command: Command,
    words: Sequence[str],
    fail: Callable[[str], NoReturn] = refuse,
    advise: Callable[[str], str] = lambda name: "",
) -> argparse.Namespace:
    """Parse a command's arguments. Exits after `--help`, and passes any error to `fail` as one line.

    Flags that set config keys are collected in `overrides`, in their order, as pairs of the flag and its text or None.
    `advise` may suggest what to write instead of an unknown flag.
    """
    exit_after_help(command, words)
    switches = [flag.name for flag in command.flags if flag.type is bool]
    names = [*(flag.name for flag in command.flags), *(f"--no{name[2:]}" for name in switches)]
    words = _spell_out_switches(normalize_spelling(words, names), switches)
    parser = _Parser(command, fail)
    for flag in command.flags:
        if flag.name.startswith(KEY_PREFIX):  # a user's config may have any keys, so declare those that are given
            for name in {word.partition("=")[0] for word in words if word.startswith(KEY_PREFIX)}:
                parser.add_argument(name, action=_Override, dest="overrides", nargs="?", default=[])
        elif flag.keys:
            parser.add_argument(flag.name, action=_Override, dest="overrides", nargs="?", default=[])
        else:
            parser.add_argument(flag.name, **_argparse_options(flag))
    args, unknown = parser.parse_known_args(words)
    if unknown:
        fail(f"error: unrecognized arguments: {' '.join(unknown)}{_advise_on_word(command, unknown[0], advise)}")
    return args


def _advise_on_word(command: Command, word: str, advise: Callable[[str], str]) -> str:
    """Return the end of the error about an unknown argument."""
    name = word.partition("=")[0].lstrip("-").replace("-", "_")
    takes_config = any(flag.keys for flag in command.flags)
    if not word.startswith("-"):
        return "; write --flag=value, without spaces." if takes_config else SEE_HELP
    advice = (advise_on_foreign_name(name) if takes_config else "") or advise(name)
    if any(flag.name == "train_flags" for flag in command.flags):
        advice = "; flags of `train` go after --"
    return (
        advice
        or suggest_similar_flag(name, [flag.name for flag in command.flags if not flag.is_positional])
        or SEE_HELP
    )


def _spell_out_switches(words: Sequence[str], switches: Sequence[str]) -> list[str]:
    """Give each switch its value, since argparse cannot take `--found=False` without also taking the next word.

    >>> _spell_out_switches(["--json", "--nojson", "--noconfig.sgd.nesterov", "--", "--json"], ["--json"])
    ['--json=true', '--json=false', '--config.sgd.nesterov=false', '--', '--json']
    """
    spelled = []
    for word in _before_separator(words):
        negated = "--" + word.removeprefix("--no") if word.startswith("--no") and "=" not in word else ""
        if word in switches:
            word += "=true"
        elif negated in switches or negated.startswith(KEY_PREFIX):
            word = f"{negated}=false"
        spelled.append(word)
    return [*spelled, *words[len(spelled) :]]


def expand_flagfiles(words: Sequence[str], opened: Sequence[pathlib.Path] = ()) -> Iterator[str]:
    """Yield the arguments, with each `--flagfile=FILE` replaced by its lines. Exits if a file cannot be read."""
    rest = iter(words)
    for word in rest:
        name, equals, value = word.partition("=")
        if name != "--flagfile":
            yield word
            continue
        path = pathlib.Path(value if equals else next(rest, "")).expanduser()
        try:
            lines = [] if path in opened else [line.strip() for line in path.read_text().splitlines()]
        except (OSError, UnicodeError) as error:
            sys.exit(f"error: --flagfile must be a text file that can be read, got {path}: {error}")
        yield from expand_flagfiles(
            [line for line in lines if line and not line.startswith(("#", "//"))], [*opened, path]
        )


def exit_after_help(command: Command, words: Sequence[str]) -> None:
    """Print the command's help and exit, if the arguments include a help flag."""
    own_words = set(_before_separator(words))
    if own_words & {"-h", "--help", "--helpfull"}:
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
        super().__init__(prog=f"{PROGRAM} {command.name}", add_help=False, allow_abbrev=False)
        self.fail = fail

    def error(self, message: str) -> NoReturn:
        self.fail(f"error: {message}{SEE_HELP}")


class _Override(argparse.Action):
    """Appends a flag and its value to a list that several flags share."""

    def __call__(self, parser: object, namespace: argparse.Namespace, values: Any, option_string: Any = None) -> None:
        namespace.overrides = [*namespace.overrides, (option_string, values)]


def _boolean(word: str) -> bool:
    """Parse the value of a switch."""
    if word.lower() not in ("true", "false", "1", "0"):
        raise argparse.ArgumentTypeError(f"must be True or False, got {word!r}")
    return word.lower() in ("true", "1")


def _argparse_options(flag: Flag) -> dict[str, Any]:
    """Return the keyword arguments of argparse's `add_argument` for a flag."""
    if flag.type is bool:
        return {"type": _boolean, "default": flag.default}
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
