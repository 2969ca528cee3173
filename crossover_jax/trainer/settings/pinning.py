"""Pins the values that a resumed run began with, before any rule runs. The rules then see only the open keys."""

from ml_collections import ConfigDict

from crossover_jax.trainer.configs.config import Setting, choose, is_given, is_open, put, set_basis, setting
from crossover_jax.trainer.configs.keys import DEFAULTS, KEYS
from crossover_jax.trainer.settings import stored
from crossover_jax.trainer.settings.stored import StoredSettings


def pin_stored_settings(config: ConfigDict, recorded: StoredSettings) -> None:
    """Give the keys that the user leaves to the trainer their stored values."""
    given_before = recorded.given or {}
    keeps_exchange = stored.has_same_link(config, recorded) or stored.has_default_gossip(config, recorded)
    set_basis(config, stored=recorded.values, roles=recorded.roles)
    for key in sorted(DEFAULTS, key=lambda key: bool(KEYS[key].follows)):  # causes first, which may be open too
        if not _still_applies(config, key, recorded):
            continue
        value = recorded.values[key]
        was_chosen = KEYS[key].is_exchange and keeps_exchange
        was_chosen |= key == "optimizer" and stored.has_muon_from_link(config, recorded)
        if (is_open(config, key) and recorded.has(key)) or (was_chosen and not is_given(config, key)):
            choose(config, key, value, "stored")
            if key in given_before:  # it stays the user's, though this command leaves it out
                put(config, key, Setting(value, "stored", replaced=Setting(given_before[key], depth=1)))
        elif KEYS[key].follows and stored.is_given_as_before(config, key, recorded):  # a branch may have moved since
            put(config, key, Setting(value, "stored", replaced=setting(config, key)))


def _still_applies(config: ConfigDict, key: str, recorded: StoredSettings) -> bool:
    """Return whether the stored run has a value for `key` that was meant for the model and algorithm of this config."""
    if key not in recorded.values or not stored.has_same_dependencies(config, key, recorded.values):
        return False
    return not (key.startswith(f"{config.algorithm}.") and stored.has_other_algorithm(config, recorded))
