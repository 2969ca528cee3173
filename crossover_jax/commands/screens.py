"""Formats the `--help` text of the program and of each command."""

import textwrap
from collections.abc import Iterable, Sequence

from crossover_jax.commands.declaration import Command, Flag

PROGRAM = "crossover-jax"
WIDTH = 100


def overview(commands: Iterable[Command]) -> str:
    """Format the help of the whole program, which lists its commands."""
    return f"""\
usage: {PROGRAM} COMMAND [FLAGS]

Gossip training and DiLoCo in JAX. `python -m crossover_jax` is the same program.

{_format_columns([(command.name, command.summary) for command in commands])}

`{PROGRAM} COMMAND --help` explains a command, and `{PROGRAM} --version` prints the version.
Flags take hyphens or underscores alike: --plain-text is --plain_text.

examples:
  {PROGRAM} train --workdir=runs/first
  {PROGRAM} eval runs/first
  {PROGRAM} report runs/first
  {PROGRAM} export runs/first models/first"""


def screen(command: Command, *, is_full: bool = False) -> str:
    """Format the help of one command. Rare flags are only named, unless it `is_full`."""
    explained = [flag for flag in command.flags if is_full or not flag.is_rare]
    named = [flag.name for flag in command.flags if flag not in explained]
    parts = [_usage(command), *map(_wrap, command.about.split("\n\n"))]
    parts.append(_format_columns([(_format_flag(flag), _explanation(flag)) for flag in explained]))
    if named:
        parts.append(_wrap(f"--helpfull also explains {', '.join(named)}."))
    title = "example:" if len(command.examples) == 1 else "examples:"
    examples = [f"  {PROGRAM} {command.name} {example}".rstrip() for example in command.examples]
    parts.append("\n".join([title, *examples]))
    return "\n\n".join(parts)


def _usage(command: Command) -> str:
    """Format the usage line of a command."""
    words = [PROGRAM, command.name]
    words += [_format_flag(flag) for flag in command.flags if flag.is_positional or flag.required]
    if any(not flag.is_positional and not flag.required for flag in command.flags):
        # What follows `--` belongs to another program, so our flags come before it.
        index = len(words) - 1 if words[-1].startswith("[-- ") else len(words)
        words.insert(index, "[FLAGS]")
    return f"usage: {' '.join(words)}"


def _format_flag(flag: Flag) -> str:
    """Format a flag with the placeholder of its value, as in `--lr RATE`."""
    value = flag.metavar
    if flag.nargs in ("*", "+"):
        value += " ..."
    if flag.nargs in ("*", "?"):
        value = f"[{value}]"
    if flag.is_positional:
        return value
    return f"{flag.name} {value}".rstrip()


def _explanation(flag: Flag) -> str:
    """Return a flag's help text, followed by its default."""
    if flag.type is bool or flag.default is None or flag.default == ():
        return flag.help
    if isinstance(flag.default, float):
        return f"{flag.help} (default: {flag.default:g})"
    return f"{flag.help} (default: {flag.default})"


def _format_columns(rows: Sequence[tuple[str, str]]) -> str:
    """Format pairs of strings as two aligned columns."""
    width = max(len(left) for left, _ in rows)
    return "\n".join(_wrap(right, f"  {left:<{width}}  ") for left, right in rows)


def _wrap(text: str, beginning: str = "") -> str:
    """Wrap text to the screen's width, with a hanging indent below `beginning`."""
    indent = " " * len(beginning)
    text = " ".join(text.split())
    return textwrap.fill(text, WIDTH, initial_indent=beginning, subsequent_indent=indent, break_on_hyphens=False)
