"""Reproduces how versions 0.4 and 0.5 misread some settings, so that their runs resume unchanged.

New runs need none of this. It is not in `deprecated/` because that package may not import the trainer. `recorded` holds
the settings of the run being resumed.
"""

from typing import Any

from ml_collections import ConfigDict

from crossover_jax.trainer.configs.config import choose, is_given, is_open, setting, settings
from crossover_jax.trainer.configs.keys import DEFAULTS, key_in_effect, optimizer_family
from crossover_jax.trainer.settings.stored import StoredSettings
from crossover_jax.trainer.user_code import ObjectName, without_arguments


def is_given_as_before(config: ConfigDict, key: str, recorded: StoredSettings) -> bool:
    """Return whether the user sets `key` to the same value as when the resumed run began.

    Checkpoints from before version 0.5 do not record what the user set, so for them any value counts as the same.
    """
    if not is_given(config, key) or not recorded.has(key):
        return False
    return recorded.given is None or (key in recorded.given and recorded.given[key] == config[key])


def was_reset_by_dict(config: ConfigDict, key: str, recorded: StoredSettings) -> bool:
    """Return whether a dict that was assigned to the key's group has reset it, as it did before version 0.6."""
    return setting(config, key).was_merged and recorded.has(key) and recorded.values[key] == DEFAULTS[key]


def keep_meaning_of_flag(config: ConfigDict, key: str, value: Any, *, was_chosen: bool) -> None:
    """Keep the `value` that version 0.4 made of a flag: --link replaced flags, and objects had shorter names."""
    if was_chosen:
        choose(config, key, value, "stored")
    elif isinstance(config[key], ObjectName) and without_arguments(config[key]) == value:
        choose(config, key, ObjectName(config[key].target, value), "stored")


def has_ignored_epochs(config: ConfigDict, recorded: StoredSettings) -> bool:
    """Return whether the stored run took its preset's steps despite the user's epochs, as version 0.4 did."""
    is_same = is_given_as_before(config, "epochs", recorded) and recorded.values["epochs"] == config.epochs
    return is_same and recorded.values["steps"] == config.steps


def keeps_hyperparameter(config: ConfigDict, source: str, target: str, recorded: StoredSettings) -> bool:
    """Return whether a resumed run keeps its stored value of the optimizer's key `target`.

    A new run would copy that value from `source`, the same key of a related optimizer: `adamw.b2` for
    `gossip_adamw.b2`.
    """
    stored_key = key_in_effect(target, recorded.values.get("optimizer", ""))
    forms = optimizer_family(config["optimizer"])
    if recorded.values.get("optimizer") not in forms or not recorded.has(stored_key) or not recorded.has(source):
        return False
    if is_open(config, source) or setting(config, source).was_merged:
        return True
    if is_given(config, source):  # versions 0.4 and 0.5 treated a value equal to the default as unset
        was_shared = source != stored_key or not source.startswith(forms[0])
        # After a dict was assigned to a config group, those versions did not even record the value as the user's.
        was_forgotten = any((entry.replaced or entry).was_merged for entry in settings(config).values())
        is_as_before = is_given_as_before(config, source, recorded) or (
            was_forgotten and source not in (recorded.given or {})
        )
        return was_shared and config[source] == DEFAULTS[source] and is_as_before
    # Those versions also gave an optimizer that the user had selected its own defaults instead of the preset's values.
    had_default = source != stored_key and recorded.values[stored_key] == DEFAULTS[stored_key]
    return had_default and stored_key not in (recorded.given or {})
