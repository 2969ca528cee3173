"""Reads and changes the flags that the launcher hands on, without knowing them all. `--a-b` is `--a_b`."""

import pathlib
from collections.abc import Iterator, Mapping, Sequence


def name_of(word: str) -> str | None:
    """The name of the flag that a word of a command line sets; None for a value.

    >>> name_of("--resume-workers=average"), name_of("-config.seed"), name_of("runs/a")
    ('resume_workers', 'config.seed', None)
    """
    if not word.startswith("-"):
        return None
    return word.partition("=")[0].lstrip("-").replace("-", "_")


def value_of(flags: Sequence[str], name: str) -> str | None:
    """The last value of a flag, also from a `--flagfile`; None if it is not set.

    >>> value_of(["--workdir=runs/a", "--keys", "runs/keys"], "keys")
    'runs/keys'
    """
    found = None
    words = _with_flagfiles(flags)
    for word in words:
        if name_of(word) == name:
            found = _value(word, words)
    return found


def is_island(flags: Sequence[str]) -> bool:
    """Whether the flags say who an island's peers are.

    >>> is_island(["--found", "--name=a"]), is_island(["--config=lm"])
    (True, False)
    """
    return any(name_of(word) in ("roster", "join", "found") for word in _with_flagfiles(flags))


def replaced(flags: Sequence[str], new: Mapping[str, str]) -> list[str]:
    """The flags, with the values in `new` replacing those of the same name.

    >>> replaced(["--workdir=runs/a", "--config.num_workers", "8"], {"config.num_workers": "6"})
    ['--workdir=runs/a', '--config.num_workers=6']
    """
    kept = []
    words = iter(flags)
    for word in words:
        if name_of(word) in new:
            _value(word, words)  # goes with its flag
        else:
            kept.append(word)
    return [*kept, *(f"--{name}={value}" for name, value in new.items())]


def _value(word: str, rest: Iterator[str]) -> str | None:
    """What stands behind "=" in a flag's word, or else the next word, which is taken from `rest`."""
    _, equals, value = word.partition("=")
    return value if equals else next(rest, None)


def _with_flagfiles(flags: Sequence[str], opened: Sequence[pathlib.Path] = ()) -> Iterator[str]:
    """The words, with the lines of each of absl's flag files in its place."""
    words = iter(flags)
    for word in words:
        if name_of(word) != "flagfile":
            yield word
            continue
        path = pathlib.Path(_value(word, words) or "").expanduser()
        if path.is_file() and path not in opened:  # else the processes say what is wrong with it
            lines = [line.strip() for line in path.read_text(errors="replace").splitlines()]
            yield from _with_flagfiles(lines, [*opened, path])
