"""Writes and reads a run's origins.json, which records who set each value of its config.json."""

import json
import pathlib
from collections.abc import Mapping
from typing import Any

from ml_collections import ConfigDict

from crossover_jax.migrations.configs import migrate_origins
from crossover_jax.trainer.configs import default
from crossover_jax.trainer.configs.config import UNSET, put, set_basis
from crossover_jax.trainer.configs.declaration import ABSENT
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.configs.section import PRECEDENCE, Setting
from crossover_jax.trainer.configs.values import typed


def origins_text(config: Plan, **entries: Any) -> str:
    """Return the text of origins.json: each value with its origin and what was asked for, and the `entries`."""
    keys = {}
    for key, entry in config.entries.items():
        asked = config.request.get(key, UNSET)
        if entry.value is not ABSENT or asked.value is not ABSENT:
            keys[key] = _setting_to_json(entry) | ({} if entry == asked else {"replaced": _setting_to_json(asked)})
    return json.dumps(
        {"preset": config.basis.preset, "is_automatic": config.basis.is_automatic, **entries, "keys": keys}, indent=1
    )


def read_origins(path: pathlib.Path, values: Mapping[str, Any] | None) -> tuple[ConfigDict, dict[str, Any]]:
    """Return the config that a run was given, and those `values` of its config.json that were edited since.

    `values` are None before the run has a config.json. Raises `ValueError` for a damaged file.
    """
    config = default.get_config()
    try:
        content = migrate_origins(json.loads(path.read_bytes()))
        recorded = {key: _setting_from_json(fields) for key, fields in content["keys"].items()}
        if values is None:
            values = {key: entry.value for key, entry in recorded.items() if entry.value is not ABSENT}
        for key, fields in content["keys"].items():
            if key in values or "value" not in fields:
                put(config, key, _setting_from_json(fields.get("replaced", fields)))
        set_basis(config, preset=content["preset"], is_automatic=content["is_automatic"])
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise ValueError(
            f"{path} must be as its run wrote it ({type(error).__name__}: {error}): delete it to take all values of "
            "config.json as yours."
        ) from error
    is_edited = {
        key: key not in recorded or typed(key, recorded[key].value) != typed(key, values[key]) for key in values
    }
    return config, {key: value for key, value in values.items() if is_edited[key]}


def list_given_values(content: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values that the user had set, by the content of an origins.json."""
    originals = {key: fields.get("replaced", fields) for key, fields in content["keys"].items()}
    return {key: fields.get("value") for key, fields in originals.items() if fields["origin"] == "user"}


def _setting_to_json(entry: Setting) -> dict[str, Any]:
    fields = {name: value for name, value in entry._asdict().items() if name == "value" or value}
    if entry.value is ABSENT:
        del fields["value"]
    return fields


def _setting_from_json(fields: Mapping[str, Any]) -> Setting:
    if fields["origin"] not in PRECEDENCE:
        raise ValueError(f"unknown origin {fields['origin']!r}")
    return Setting(fields.get("value", ABSENT), fields["origin"], "is_open" in fields, fields.get("depth", 0))
