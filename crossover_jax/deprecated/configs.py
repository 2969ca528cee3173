"""Keeps config files that were written for version 0.1 working. Only the trainer imports this.

In version 0.1, `config.algorithm` and `config.optimizer` were nested configs (groups) with a `name` and options. Now
they are strings. `WithOldKeys` accepts both forms while a file edits a shipped config, and `upgraded` converts a
finished config. The mapping between old and current keys is in `config_keys`.
"""

import copy
from collections.abc import Mapping
from typing import Any

import ml_collections

from crossover_jax.deprecated import config_keys, warn

CHOICES = ("algorithm", "optimizer")  # groups in version 0.1, strings now


class WithOldKeys(ml_collections.ConfigDict):
    """Lets a config with today's keys also take those of version 0.1.

    `config.algorithm = "sgp"` and `config.algorithm.name = "sgp"` do the same. Only today's keys are stored.

    For the second form, the attribute `config.algorithm` is a `_Name`, while `config["algorithm"]` is a plain string.
    The `_Name` passes an assignment to `set_old`, which translates it and assigns today's keys.
    """

    # Empty until an old key is set, and then the values of all old keys. An algorithm or optimizer that is selected
    # later may need them.
    _old: dict[str, Any]

    def __init__(self, *args: Any, **kwargs: Any):
        object.__setattr__(self, "_old", {})
        super().__init__(*args, **kwargs)

    def __getattr__(self, attribute: str) -> Any:
        value = super().__getattr__(attribute)
        if attribute in CHOICES and isinstance(value, str):
            return _Name(self, attribute)
        return value

    def __getitem__(self, key: str) -> Any:
        if key in config_keys.DEFAULTS and self._is_name(key.partition(".")[0]):
            return old_values(self)[key]
        return super().__getitem__(key)

    def __setitem__(self, key: str, value: Any) -> None:
        if isinstance(value, _Name):
            value = str(value)
        if self._is_name(key) and isinstance(value, Mapping | ml_collections.ConfigDict):
            _Name(self, key).update(value)
        else:
            super().__setitem__(key, value)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ml_collections.ConfigDict) and self.eq_as_configdict(other)

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(state)
        self._old.update(state["_old"])

    def copy_and_resolve_references(self, visit_map: Any = None) -> Any:
        resolved = super().copy_and_resolve_references(visit_map)
        resolved._old.update(self._old)
        return resolved

    def get_type(self, key: str) -> type:
        return str if self._is_name(key) else super().get_type(key)

    def update_from_flattened_dict(self, flattened_dict: Mapping[str, Any], strip_prefix: str = "") -> None:
        rest = {}
        for name, value in flattened_dict.items():
            choice, _, key = name.removeprefix(strip_prefix).partition(".")
            if key and name.startswith(strip_prefix) and self._is_name(choice):
                _Name(self, choice)[key] = value
            else:
                rest[name] = value
        super().update_from_flattened_dict(rest, strip_prefix)

    def _is_name(self, key: str) -> bool:
        """Return whether `key` is "algorithm" or "optimizer" and holds a string, not a group of version 0.1."""
        return key in CHOICES and key in self and isinstance(self[key], str)


Config = WithOldKeys  # the name in pickles of version 0.3


class Suggestion(ml_collections.FieldReference):
    """A default that the trainer may replace while it `is_open`. Needed to unpickle configs of version 0.4."""

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(state)
        self.is_open = not state.get("is_overridden", True)


def suggested_keys(config: ml_collections.ConfigDict) -> list[str]:
    """Return the dotted keys that a config pickled by version 0.4 left for the trainer to choose."""
    keys = []
    for name, field in config.items(preserve_field_references=True):
        if isinstance(field, ml_collections.ConfigDict):
            keys += [f"{name}.{key}" for key in suggested_keys(field)]
        elif isinstance(field, Suggestion) and field.is_open:
            keys.append(name)
    return keys


class _Name(str):
    """The string in `config.algorithm` or `config.optimizer`, whose attributes get and set the keys of version 0.1."""

    _config: WithOldKeys
    _choice: str

    def __new__(cls, config: WithOldKeys, choice: str):
        name = super().__new__(cls, config[choice])
        vars(name).update(_config=config, _choice=choice)
        return name

    def __reduce__(self) -> tuple[type, tuple[str]]:
        return str, (str(self),)

    def __getattr__(self, key: str) -> Any:
        if f"{self._choice}.{key}" not in config_keys.DEFAULTS:
            raise AttributeError(f"`config.{self._choice}` is a name, and has no key {key!r}.")
        return self._config[f"{self._choice}.{key}"]

    def __setattr__(self, key: str, value: Any) -> None:
        try:
            self[key] = value
        except KeyError as error:
            raise AttributeError(error.args[0]) from None

    def __getitem__(self, key: Any) -> Any:
        return getattr(self, key) if isinstance(key, str) else super().__getitem__(key)

    def __setitem__(self, key: str, value: Any) -> None:
        name = f"{self._choice}.{key}"
        set_old(self._config, name, value)
        replacements = [f"`config.{new}`" for new, source in config_keys.SOURCES.items() if source == name]
        warn(f"`config.{name}` is a key of version 0.1: set {' or '.join(replacements)}.")

    def update(self, values: Any = (), **more: Any) -> None:
        for key, value in dict(values, **more).items():
            self[key] = value


def flat(config: ml_collections.ConfigDict, prefix: str = "") -> dict[str, Any]:
    """Flatten a nested config into a dict with dotted keys."""
    values = {}
    for key, value in config.items():
        if isinstance(value, ml_collections.ConfigDict):
            values |= flat(value, f"{prefix}{key}.")
        else:
            values[f"{prefix}{key}"] = value
    return values


def old_values(config: WithOldKeys) -> dict[str, Any]:
    """Return a config's algorithm and optimizer settings under their keys of version 0.1."""
    return config_keys.old_values(flat(config), config._old)


def set_old(config: WithOldKeys, key: str, value: Any) -> None:
    """Set a key of version 0.1, by changing today's keys. Raises `KeyError` if there is none of this name."""
    old = old_values(config)
    config_keys.require_key(key, old)
    before = config_keys.translate_old_keys(old)
    old[key] = value
    after = config_keys.translate_old_keys(old)
    config.update_from_flattened_dict({name: new for name, new in after.items() if new != before[name]})
    config._old.update(old)


def with_todays_keys(config: ml_collections.ConfigDict, defaults: WithOldKeys) -> WithOldKeys:
    """Copy a config, translate its version 0.1 groups to current keys, and fill in missing keys from `defaults`."""
    new = type(defaults)(copy.deepcopy(config))
    new.unlock()
    if isinstance(config, WithOldKeys):
        new._old.update(config._old)
    old = {}
    for choice in CHOICES:
        if isinstance(new.get(choice), ml_collections.ConfigDict):
            old |= flat(new[choice], f"{choice}.")
            del new[choice]
    _fill_defaults(new, copy.deepcopy(defaults))
    for key, value in old.items():
        if key in config_keys.DEFAULTS:  # version 0.1 ignored all other keys
            set_old(new, key, value)
    if config.is_locked:
        new.lock()
    return new


def is_old(config: ml_collections.ConfigDict) -> bool:
    """Whether `config` has a key or a value that only version 0.1 took."""
    if isinstance(config, WithOldKeys) and config._old:
        return True
    return _has_old_groups(config) or config_keys.has_old_values(flat(config))


def upgraded(config: ml_collections.ConfigDict, defaults: WithOldKeys) -> ml_collections.ConfigDict:
    """Convert a config of an earlier version to an equivalent current one. A current config is returned unchanged."""
    if not flat(defaults).keys() <= flat(config).keys():  # later versions have added keys
        config = with_todays_keys(config, defaults)
    if is_old(config):  # some values of version 0.1 meant something else
        config = with_todays_keys(config, defaults)  # a copy, so that the caller's config stays
        config.update_from_flattened_dict(config_keys.changed_meanings(flat(config), flat(defaults)))
        config._old.clear()
    if epochs := config_keys.reset_unused_epochs(flat(config), flat(defaults)):
        config = copy.deepcopy(config)
        config.update(epochs)
    return config


def _fill_defaults(config: ml_collections.ConfigDict, defaults: ml_collections.ConfigDict) -> None:
    """Add the keys that `config` lacks from `defaults`, recursively and in place."""
    for key, value in defaults.items(preserve_field_references=True):
        if key not in config:
            config[key] = value
        elif isinstance(value, ml_collections.ConfigDict):
            _fill_defaults(config[key], value)


def _has_old_groups(config: ml_collections.ConfigDict) -> bool:
    """Whether `config.algorithm` or `config.optimizer` is a nested config, as in version 0.1, instead of a name."""
    return any(isinstance(config.get(choice), ml_collections.ConfigDict) for choice in CHOICES)
