"""Parses a sweep's file and flags into a `Grid`. Every value is held as the text of a flag of `train`.

An arm is a named set of settings, and an axis is a config key with the values to try. An `origin` argument says where a
value came from, for error messages.
"""

import argparse
import dataclasses
import math
import pathlib
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from crossover_jax.commands.plain_flags import PLAIN_FLAGS
from crossover_jax.trainer.configs.keys import DEFAULTS, SHORT
from crossover_jax.trainer.configs.values import Word, typed
from crossover_jax.trainer.settings import files
from crossover_jax.trainer.settings.flags import LATE_FLAGS, list_config_keys, normalize_key, translate_flags
from crossover_jax.trainer.settings.loading import Overrides

Settings = dict[str, str]  # by dotted keys, or by the names of `LATE_FLAGS`
LEARNING_RATE = "schedule.learning_rate"


@dataclasses.dataclass
class Grid:
    """The settings that a sweep compares: each of `arms` with each combination of `axes`."""

    base: str | None = None  # the value of --config
    bases: dict[str, str | None] = dataclasses.field(default_factory=dict)  # each arm's --config in a stored plan
    shared: Settings = dataclasses.field(default_factory=dict)
    arms: dict[str, Settings] = dataclasses.field(default_factory=dict)
    # The arm that each arm is compared with, if that is not the first one.
    baselines: dict[str, str] = dataclasses.field(default_factory=dict)
    # Each choice of an axis is a dict, because a flag such as --data sets several keys.
    axes: dict[str, list[Settings]] = dataclasses.field(default_factory=dict)
    num_seeds: int | None = None
    rates: list[float] = dataclasses.field(default_factory=list)  # the learning rates to tune over
    num_tuning_seeds: int = 1
    validation: Settings = dataclasses.field(default_factory=dict)  # of tuning runs only
    is_stored: bool = False  # whether it comes from a sweep's folder, so that the user has named none of its code
    trusts_code: bool = False  # whether the user has passed --trust_code


def read_grid(path: pathlib.Path, base: str | None = None) -> Grid:
    """Read a grid from a YAML, TOML or JSON file; `base` overrides its own. Raises `ValueError` and `OSError`."""
    if not files.is_config_file(path.name):
        raise ValueError(
            f"FILE must end with one of {', '.join(files.ENDINGS)}, got {path}: a config is --config=FILE."
        )
    content = dict(files.read_nested(path))
    grid = Grid(base)
    if (own_base := content.pop("base", None)) is not None:
        grid.base = base or str(own_base)
    for name, keys in _require_mapping(content.pop("arms", {}), f"`arms` of {path}").items():
        grid.arms[str(name)] = _settings_in(grid, keys, f"the arm `{name}` of {path}")
    origin = f"`grid` of {path}"
    for key, values in files.by_dotted_keys(_require_mapping(content.pop("grid", {}), origin), origin).items():
        _add_axis(grid, key, values)
    if "seeds" in content:
        _set_seeds(grid, f"`seeds` of {path}", content.pop("seeds"))
    if "tuning_seeds" in content:
        grid.num_tuning_seeds = _parse_count(f"`tuning_seeds` of {path}", content.pop("tuning_seeds"))
    if "tune" in content:
        grid.rates = _parse_rates(f"`tune` of {path}", content.pop("tune"))
    grid.validation = _settings_in(grid, content.pop("validation", {}), f"`validation` of {path}")
    grid.shared = _settings_in(grid, content, str(path))
    return grid


def add_flags(grid: Grid, args: argparse.Namespace, base: str | None, overrides: Overrides) -> None:
    """Apply the command line to a grid, overriding its file. `base` and `overrides` are the flags of `train`."""
    grid.base = base or grid.base
    grid.trusts_code = bool(args.trust_code)
    flag_settings = make_settings(overrides)
    for name, settings in grid.arms.items():
        if twice := settings.keys() & flag_settings.keys():
            raise ValueError(f"`{min(twice)}` must be set by a flag or by the arm `{name}`, got both.")
    grid.shared |= flag_settings
    grid.axes = {key: values for key, values in grid.axes.items() if key not in flag_settings}
    flag_axes = set()
    for name, text in (_key_and_text("--grid", word) for word in args.grid or ()):
        key = _add_axis(grid, name, Word(text))
        if key in flag_axes or key in flag_settings:
            raise ValueError(f"`{key}` must be set by one flag, got two: list all its values in one --grid.")
        flag_axes.add(key)
        grid.shared.pop(key, None)
    pairs = (_key_and_text("--validation", word) for word in args.validation or ())
    grid.validation |= make_settings((_resolve_name(key, grid.base), Word(text)) for key, text in pairs)
    if args.seeds is not None:
        if "seed" not in flag_axes:
            grid.axes.pop("seed", None)
        _set_seeds(grid, "--seeds", Word(args.seeds))
    elif "seed" in flag_axes:
        grid.num_seeds = None
    if args.tuning_seeds is not None:
        grid.num_tuning_seeds = _parse_count("--tuning_seeds", args.tuning_seeds)
    if args.tune is not None:
        grid.rates = _parse_rates("--tune", Word(args.tune))
    if not (grid.arms or grid.axes or grid.num_seeds or grid.rates):
        raise ValueError("a sweep needs arms, a grid, seeds or rates to tune, as in --grid algorithm=allreduce,sgp.")


def parse_settings(flags: Sequence[str]) -> tuple[str | None, Settings]:
    """Parse the flags of a sweep's run into the value of --config and a dict of config keys.

    >>> parse_settings(["--config=lm", "--config.steps=4"])
    ('lm', {'steps': '4'})
    """
    texts = {name: text for name, _, text in (flag.partition("=") for flag in flags)}
    base = texts.pop("--config", None)
    return base, {name.removeprefix("--config."): text for name, text in texts.items()}


def split_values(text: str) -> list[str]:
    """Split text at the commas that are outside of brackets and quotes.

    >>> split_values("(64,), (128,128),'a,b',train[:10%]")
    ['(64,)', '(128,128)', "'a,b'", 'train[:10%]']
    """
    values, depth = [""], 0
    for token in re.findall(r"""'[^']*'|"[^"]*"|.""", text, re.DOTALL):
        depth += (token in ("(", "[", "{")) - (token in (")", "]", "}"))
        if token == "," and depth <= 0:
            values.append("")
        else:
            values[-1] += token
    return [value.strip() for value in values]


def _add_axis(grid: Grid, name: str, values: Any) -> str:
    """Add a setting with the values to try to the grid, and return its key."""
    name = _resolve_name(name, grid.base)
    key = PLAIN_FLAGS[name].keys[0] if name in PLAIN_FLAGS and name not in LATE_FLAGS else name
    choices = [make_settings([(name, value)]) for value in _parse_list(f"the grid's `{key}`", values, key in DEFAULTS)]
    texts = [choice[key] for choice in choices]
    if len(set(texts)) < len(texts):
        raise ValueError(f"the grid's `{key}` must list each value once, got {', '.join(texts)}.")
    grid.axes[key] = choices
    return key


def _set_seeds(grid: Grid, origin: str, seeds: Any) -> None:
    """Set the grid's seeds from a count or a list."""
    if "seed" in grid.axes:
        raise ValueError(f"seeds must be given by {origin} or as the grid's `seed`, got both.")
    if isinstance(seeds, list) or "," in str(seeds):
        _add_axis(grid, "seed", seeds)
    else:
        grid.num_seeds = _parse_count(origin, seeds)


def _parse_list(origin: str, values: Any, unquotes: bool = False) -> Sequence[Any]:
    """Return a non-empty list of values, given as a list or as text with commas."""
    if isinstance(values, Word):
        words = split_values(values)
        values = [Word(re.sub(r"""^(['"])(.*)\1$""", r"\2", word) if unquotes else word) for word in words]
    if not isinstance(values, list) or not values or "" in values:
        raise ValueError(f"{origin} must be a list without empty values, as A,B or in a file [A, B], got {values!r}.")
    return values


def _settings_in(grid: Grid, content: Any, origin: str) -> Settings:
    """Convert a nested section of a sweep's file to settings by dotted keys."""
    values = files.by_dotted_keys(_require_mapping(content, origin), origin)
    return make_settings((_resolve_name(name, grid.base), value) for name, value in values.items())


def make_settings(pairs: Iterable[tuple[str, Any]], values: Mapping[str, Any] | None = None) -> Settings:
    """Convert flags and keys to settings in one canonical spelling. `values` are as for `translate_flags`."""
    return {key: _flag_text(key, value) for key, value in translate_flags(list(pairs), values)}


def _flag_text(key: str, value: Any) -> str:
    """Format a value as the text that `train` parses back to it.

    >>> _flag_text("steps", Word("1e3")), _flag_text("model.options.mode", "no"), _flag_text("model.options.x", [1])
    ('1000', "'no'", '(1,)')
    """
    if key not in DEFAULTS and isinstance(value, Word):  # only the config knows its type
        return str(value)
    try:
        value = typed(key, value)
    except ValueError as error:
        advice = (
            " To try several values, name the key in the grid." if "," in str(value) or isinstance(value, list) else ""
        )
        raise ValueError(f"{error}{advice}") from None
    return str(value) if key in DEFAULTS or typed(key, Word(value)) == value else repr(value)


def _resolve_name(name: str, base: str | None) -> str:
    """Return the plain flag, such as "--lr", or else the config key that a name in a grid means."""
    name = normalize_key(name.lstrip("-").removeprefix("config."), base)
    is_flag = name in SHORT or (f"--{name}" in PLAIN_FLAGS and name not in list_config_keys(base))
    return f"--{name}" if is_flag else name


def _key_and_text(flag: str, word: str) -> tuple[str, str]:
    """Split KEY=VALUE, or raise `ValueError`."""
    key, _, text = word.partition("=")
    if not key or not text:
        raise ValueError(f"{flag} must be a key, = and what it takes, as in batch_size=64, got {word!r}.")
    return key, text


def _require_mapping(content: Any, origin: str) -> Mapping[str, Any]:
    """Return a section of a sweep's file as a dict, or raise `ValueError` if it is none."""
    if content is not None and not isinstance(content, dict):
        raise ValueError(f"{origin} must map names to values, as in `batch_size: 64`, got {type(content).__name__}.")
    return content or {}


def _parse_count(origin: str, value: Any) -> int:
    """Parse a positive number of seeds."""
    number = re.fullmatch(r"([1-9]\d{0,8})(\.0)?", str(value))
    if number is None:
        raise ValueError(f"{origin} must be a number of seeds, at least 1, got {value!r}.")
    return int(number[1])


def _parse_rates(origin: str, values: Any) -> list[float]:
    """Parse and sort the learning rates to tune over."""
    rates = sorted({typed(LEARNING_RATE, value) or 0.0 for value in _parse_list(origin, values)})
    if len(rates) < 2 or not all(0 < rate < math.inf for rate in rates):
        raise ValueError(f"{origin} must list at least two positive learning rates, as 0.05,0.1 does, got {values}.")
    return rates
