"""Gives a value the type of its key, whether it comes from a flag, a file, an argument or an assignment."""

import ast
import datetime
import json
import numbers
import os
from collections.abc import Mapping
from typing import Any

import numpy as np

from crossover_jax.trainer import user_code
from crossover_jax.trainer.configs.declaration import ABSENT
from crossover_jax.trainer.configs.keys import DEFAULTS, KEYS, SHORT

TRUTHS = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
REQUIREMENTS = {bool: "True or False", int: "a whole number", float: "a number", str: "text"}


class Word(str):
    """Unparsed text from a flag or an unquoted YAML scalar. The key's type decides whether it stays a string."""


class WrongType(ValueError, TypeError):
    """A config value has the wrong type.

    `load_config` promises a `ValueError`, and an assignment to a `ConfigDict` a `TypeError`.
    """


def expand_shorthand(name: str, value: Any) -> list[tuple[str, Any]]:
    """Expand a shorthand such as `data` into full config keys and values; other keys stay as they are.

    >>> expand_shorthand("data", "photos")
    [('dataset.name', 'files'), ('dataset.data_dir', 'photos')]
    """
    if name in SHORT and isinstance(value, str | os.PathLike):
        value = os.path.expanduser(value)
    implied = [("dataset.name", "files")] if name == "data" else []
    return [*implied, (SHORT.get(name, name), value)]


def typed(key: str, value: Any, own_type: type = object) -> Any:
    """Convert a value to the type of its config key.

    For a key that the trainer does not declare, `own_type` is the type that it has had so far.

    >>> typed("steps", "1e3"), typed("algorithm_options.mode", "no"), typed("algorithm_options.mode", Word("no"))
    (1000, 'no', False)
    """
    if value is None or value is ABSENT:
        return value
    if key in ("task", "algorithm", "optimizer") and not isinstance(value, str):
        return user_code.name_for(value, key)
    if key in DEFAULTS:
        return _convert_value(key, value, KEYS[key].value_type)
    if isinstance(value, str | numbers.Real) and own_type in REQUIREMENTS:
        return _convert_value(key, value, own_type)
    is_single = isinstance(value, Word) and own_type is tuple
    value = _to_builtin(value)
    if isinstance(value, list | tuple):
        return tuple(value)
    return (value,) if is_single and value is not None else value


def require_json(key: str, value: Any) -> None:
    """Raise `ValueError` for a config value that cannot be serialized to JSON."""
    try:
        json.dumps(None if value is ABSENT else value)
    except TypeError:
        raise WrongType(
            f"`config.{key}` must be a number, text, True, False, None, or a list or dict of those, got "
            f"{_format_value(value)}: pass its name or a list, or bind it to your function with `functools.partial`."
        ) from None


def _to_builtin(value: Any) -> Any:
    """Convert flag text, paths, dates and numpy scalars to built-in Python values, recursively."""
    if isinstance(value, Word):
        try:
            return ast.literal_eval(value)
        except (SyntaxError, ValueError):
            return TRUTHS.get(value.lower(), str(value))
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if isinstance(value, datetime.date | np.dtype):
        return str(value)
    if type(value) in (list, tuple):
        return type(value)(_to_builtin(item) for item in value)
    if isinstance(value, Mapping):
        return {str(name) if isinstance(name, Word) else name: _to_builtin(item) for name, item in value.items()}
    if getattr(value, "shape", None) == ():
        return float(str(value)) if isinstance(value.item(), float) else value.item()  # float32's 0.1 stays 0.1
    return value


def _convert_value(key: str, value: Any, value_type: type) -> Any:
    """Convert a config value to `value_type`, or raise `WrongType`."""
    if value_type is str and isinstance(value, list | tuple):
        return _join_items(key, [str(item) for item in value])
    value = str(value) if isinstance(value, Word) else _to_builtin(value)
    if isinstance(value, str) and value == "None":
        return None
    if value_type is str and isinstance(value, str):
        return value
    if isinstance(value, str | numbers.Real):
        try:
            return _parse_scalar(str(value), value_type)
        except (KeyError, ValueError):
            pass
    raise WrongType(f"`config.{key}` must be {REQUIREMENTS[value_type]}, got {_format_value(value)}.")


def _parse_scalar(text: str, value_type: type) -> Any:
    """Parse text as `value_type`, accepting spellings such as "yes" for booleans and "1e3" or "0x10" for integers."""
    if value_type is bool:
        return (TRUTHS | {"t": True, "1": True, "f": False, "0": False})[text.lower()]
    if value_type is int and text.startswith(("0x", "0o")):
        return int(text, 0)
    if value_type is int and not text.lstrip("+-").isdigit() and float(text).is_integer():
        return int(float(text))
    return value_type(text)


def _join_items(key: str, items: list[str]) -> str:
    """Join a list into the comma-separated string that a config key holds."""
    if not any("," in item for item in items):
        return ",".join(items)
    if key == "dataset.classes":
        return json.dumps(items, ensure_ascii=False)
    raise WrongType(f"`config.{key}` must be a list of items without commas, got {items}: pass it as one string.")


def _format_value(value: Any) -> str:
    """Format a value for an error message, naming only the type of objects that may print all their data."""
    return repr(value) if isinstance(value, str | numbers.Real | type) else f"an object of type {type(value).__name__}"
