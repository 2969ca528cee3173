"""Reads configs from YAML, TOML and JSON files, such as a run's own config.json."""

import json
import pathlib
import tomllib
from collections.abc import Iterator, Mapping
from typing import Any

import yaml
from ml_collections import ConfigDict

from crossover_jax.trainer.configs.keys import OPTION_GROUPS
from crossover_jax.trainer.configs.values import Word
from crossover_jax.trainer.files.bounded_yaml import TOO_DEEP, BoundedLoader
from crossover_jax.trainer.limits import MAX_CONFIG_BYTES, MAX_DEPTH

ENDINGS = (".yaml", ".yml", ".toml", ".json")
OPTIONS = tuple(f"{group}." for group in OPTION_GROUPS)


def is_config_file(source: str) -> bool:
    return source.lower().endswith(ENDINGS)


def read(path: pathlib.Path) -> dict[str, Any]:
    """Read a config file's values by their dotted keys. Raises `ValueError` and `OSError`."""
    values = by_dotted_keys(read_nested(path), str(path))
    if path.suffix.lower() == ".toml":  # TOML has no null, so "None" is written instead
        return {key: None if value == "None" else value for key, value in values.items()}
    return values


def read_nested(path: pathlib.Path) -> dict[str, Any]:
    """Read a config file as nested dicts. Raises `ValueError` and `OSError`."""
    content = _parse_text(path, _read_text(path))
    if content is None:  # YAML with comments alone
        return {}
    if not isinstance(content, dict):
        raise ValueError(f"{path} must map keys to values, as in `batch_size: 64`, got {type(content).__name__}.")
    return content


def by_dotted_keys(content: Mapping[str, Any], origin: str) -> dict[str, Any]:
    """Flatten nested values to dotted keys, and refuse duplicates. `origin` names the source in that error."""
    values: dict[str, Any] = {}
    for key, value in _flatten_keys(content):
        if key in values:
            raise ValueError(f"{origin} must set each key once, got `{key}` twice.")
        values[key] = value
    return values


def _read_text(path: pathlib.Path) -> str:
    """Read a config file's text, detecting its Unicode encoding. Raises `ValueError` if the file is too large."""
    with open(path, "rb") as file:
        content = file.read(MAX_CONFIG_BYTES + 1)
    if len(content) > MAX_CONFIG_BYTES:
        raise ValueError(f"{path} must have at most {MAX_CONFIG_BYTES:,} bytes, as a config, got more: is it --data?")
    try:
        return content.decode(json.detect_encoding(content))  # detects a byte order mark or zero bytes
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise ValueError(f"{path}, line {line}, must be UTF-8, got the byte {content[error.start]:#x}.") from None


class _Loader(BoundedLoader):
    """A YAML loader that refuses duplicate keys and keeps unquoted words as text.

    To YAML, `simulate: no` would be False. Here, a key's type decides what a word means.
    """

    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[Any, Any]:
        seen = set()
        for key, _ in node.value:
            if str(key.value) in seen:
                raise yaml.MarkedYAMLError(problem=f"`{key.value}` is set twice", problem_mark=key.start_mark)
            seen.add(str(key.value))
        return super().construct_mapping(node, deep)

    def text_or_word(self, node: yaml.ScalarNode) -> str:
        """Return a quoted scalar as a string, and an unquoted one as a `Word` to be parsed later."""
        return node.value if node.style else Word(node.value)  # `style` is empty without quotes


_Loader.add_constructor("tag:yaml.org,2002:bool", _Loader.text_or_word)
_Loader.add_constructor("tag:yaml.org,2002:str", _Loader.text_or_word)


def _parse_text(path: pathlib.Path, text: str) -> Any:
    """Parse JSON, TOML or YAML according to the file's suffix, and turn syntax errors into `ValueError`."""
    try:
        if path.suffix.lower() == ".json":
            return _check_nesting_depth(json.loads(text, object_pairs_hook=_refuse_duplicate_keys))
        if path.suffix.lower() == ".toml":
            return _check_nesting_depth(tomllib.loads(text))
        return yaml.load(text, _Loader)
    except json.JSONDecodeError as error:
        near = f"near {text[max(error.pos - 20, 0) : error.pos + 20]!r}" if text.strip() else "and is empty"
        raise ValueError(f"{path} is not valid JSON: {error}, {near}.") from None
    except RecursionError:
        raise ValueError(f"{path} is no config: {TOO_DEEP}.") from None
    except yaml.MarkedYAMLError as error:
        line = "" if error.problem_mark is None else f", line {error.problem_mark.line + 1},"
        raise ValueError(f"{path}{line} is not valid YAML: {error.problem}.") from None
    except (ValueError, yaml.YAMLError) as error:  # these name the line
        raise ValueError(f"{path} is not valid {path.suffix[1:].upper()}: {' '.join(str(error).split())}.") from None


def _refuse_duplicate_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    members = {}
    for key, value in pairs:
        if key in members:
            raise ValueError(f"`{key}` is set twice")
        members[key] = value
    return members


def _check_nesting_depth(value: Any, depth: int = 0) -> Any:
    """Return `value`, or raise `RecursionError` if its lists and dicts are nested deeper than `MAX_DEPTH`."""
    if depth > MAX_DEPTH:
        raise RecursionError
    if isinstance(value, dict | list):
        for part in value.values() if isinstance(value, dict) else value:
            _check_nesting_depth(part, depth + 1)
    return value


def _flatten_keys(content: Mapping[Any, Any] | ConfigDict, prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield `(dotted key, value)` pairs. A dict that is the value of a free-form option stays a dict."""
    for name, value in content.items():
        key = f"{prefix}{name}"
        if isinstance(value, dict | ConfigDict) and not key.startswith(OPTIONS):
            yield from _flatten_keys(value, f"{key}.")
        else:
            yield key, value
