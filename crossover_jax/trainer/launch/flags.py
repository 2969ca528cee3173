"""Reads and changes the flags that the launcher hands on, without knowing them all. `--a-b` is `--a_b`."""

from collections.abc import Iterator, Mapping, Sequence

from crossover_jax.commands.parser import expand_flagfiles


def parse_flag_name(word: str) -> str | None:
    """Return the name of the flag in a command-line argument, or None if the argument is a value.

    >>> parse_flag_name("--resume-workers=average"), parse_flag_name("--config.seed"), parse_flag_name("runs/a")
    ('resume_workers', 'config.seed', None)
    """
    if not word.startswith("-"):
        return None
    return word.partition("=")[0].lstrip("-").replace("-", "_")


def find_flag_value(flags: Sequence[str], name: str) -> str | None:
    """Return the last value of a flag, also from a `--flagfile`, or None if it is not set.

    >>> find_flag_value(["--workdir=runs/a", "--keys", "runs/keys"], "keys")
    'runs/keys'
    """
    found = None
    words = expand_flagfiles(flags)
    for word in words:
        if parse_flag_name(word) == name:
            found = _value(word, words)
    return found


def replace_flags(flags: Sequence[str], new: Mapping[str, str]) -> list[str]:
    """Return the flags with the values in `new` replacing those of the same name.

    >>> replace_flags(["--workdir=runs/a", "--config.num_workers", "8"], {"config.num_workers": "6"})
    ['--workdir=runs/a', '--config.num_workers=6']
    """
    kept = []
    words = iter(flags)
    for word in words:
        if parse_flag_name(word) in new:
            _value(word, words)  # consume the old value too
        else:
            kept.append(word)
    return [*kept, *(f"--{name}={value}" for name, value in new.items())]


def _value(word: str, rest: Iterator[str]) -> str | None:
    """Return a flag's value: the text after "=", or else the next argument, which is consumed from `rest`."""
    _, equals, value = word.partition("=")
    return value if equals else next(rest, None)
