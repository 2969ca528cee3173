"""Restores the settings that a resumed run began with, even where the trainer would now choose differently.

On other devices, or with `--resume_workers`, the run keeps its global batch size, but chooses its sharding and gradient
accumulation again.

A key is "given" if the user has set it, and "open" if the trainer may choose it. A key's "causes" are the keys that its
value depends on: `model.revision`, for instance, is restored only if `model.name` is unchanged.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

from ml_collections import ConfigDict

from crossover_jax.deprecated.config_keys import todays_keys
from crossover_jax.trainer.configs.config import (
    Setting,
    choose,
    given_values,
    is_given,
    is_open,
    put,
    set_basis,
    setting,
)
from crossover_jax.trainer.configs.declaration import ABSENT
from crossover_jax.trainer.configs.keys import DEFAULTS, KEYS, keys_with
from crossover_jax.trainer.core.algorithms import ALGORITHMS
from crossover_jax.trainer.core.optimizers import NO_OPTIMIZER
from crossover_jax.trainer.settings.checks import complete_recorded_values, device_counts
from crossover_jax.trainer.tasks.roles import stored_roles
from crossover_jax.trainer.user_code import ObjectName, without_arguments


class StoredSettings(NamedTuple):
    """The settings of a stored run, by dotted keys."""

    values: Mapping[str, Any] = {}  # empty for a new run
    given: Mapping[str, Any] | None = None  # what its user had set; None before version 0.5
    may_change: Collection[str] = ()  # keys to choose anew
    roles: Mapping[str, Any] | None = {}  # as `stored_roles` gives them
    is_island: bool = False

    def has(self, key: str) -> bool:
        """Return whether the stored run has a value for `key` that must be kept."""
        return key in self.values and key not in self.may_change


NEW_RUN = StoredSettings()


def read_stored_settings(
    record: Mapping[str, Any] | None, *, may_change: Iterable[str] = (), resizes: bool = False
) -> StoredSettings:
    """Read from a checkpoint's record the settings that the resumed run keeps unless the user sets them.

    Args:
      record: the JSON metadata of the newest checkpoint, a mesh's or an island's; None or empty for a new run.
      may_change: keys to choose anew, as `--allow_config_change` names them.
      resizes: whether the run goes on with other workers. Then, as on other devices, its layout is chosen anew.
    """
    if not record:
        return NEW_RUN
    chosen_anew = set(todays_keys(may_change))
    if resizes or record["provenance"].get("devices of each process", device_counts()) != device_counts():
        chosen_anew.update(keys_with(is_layout=True))
    # An island's record, which is recognized by its "clock", nests the settings under "given".
    values = complete_recorded_values(record["config"].get("given", record["config"]))
    if values["optimizer"] == NO_OPTIMIZER:  # trace the algorithm again to confirm that it needs no optimizer
        chosen_anew.add("optimizer")
    roles = stored_roles(record)
    if roles and "roles" in chosen_anew:
        roles = {}
    return StoredSettings(values, record.get("given_values"), chosen_anew, roles, is_island="clock" in record)


def automatic_layout_keys(config: ConfigDict) -> list[str]:
    """Return the sharding and batching keys that the devices decide, which may change freely on a resume."""
    return [key for key in keys_with(is_layout=True) if is_open(config, key) and key != "num_workers"]


def has_same_dependencies(config: ConfigDict, key: str, values: Mapping[str, Any]) -> bool:
    """Return whether the keys on which `key` depends still have the `values` of an earlier run."""
    return all(values.get(cause) == config[cause] for cause in KEYS[key].follows)


def has_same_link(config: ConfigDict, recorded: StoredSettings) -> bool:
    """Return whether the stored run had the same --link. It keeps its exchange, since timings vary."""
    return config.link is not None and recorded.values.get("link") == config.link


def is_algorithm_open(config: ConfigDict) -> bool:
    """Return whether no user or preset has chosen an algorithm or one of its keys, and there is no --link."""
    entry = setting(config, "algorithm")
    groups = ("algorithm_options.", *(f"{name}." for name in ALGORITHMS))
    has_keys = any(key.startswith(groups) for key in given_values(config))
    return (entry.replaced or entry).origin == "default" and not has_keys and config.link is None


def has_default_gossip(config: ConfigDict, recorded: StoredSettings) -> bool:
    """Return whether the stored run has gossip that the trainer chose for its processes, and keeps it."""
    was_open = recorded.given is not None and "algorithm" not in recorded.given and not recorded.values["link"]
    is_gossip = was_open and recorded.values["algorithm"] in ("crossover_overlap", "multi_gossip")
    return is_gossip and recorded.has("algorithm") and is_algorithm_open(config)


def has_muon_from_link(config: ConfigDict, recorded: StoredSettings) -> bool:
    """Return whether the stored run uses Muon because --link chose it."""
    is_muon = recorded.values.get("optimizer") == "muon" and recorded.values.get("algorithm") == "diloco"
    return is_muon and has_same_link(config, recorded) and not is_given(config, "optimizer")


def has_other_algorithm(config: ConfigDict, recorded: StoredSettings) -> bool:
    """Return whether a run on a mesh resumes with another built-in algorithm than it began with."""
    was = recorded.values.get("algorithm")
    return was != config.algorithm and was in ALGORITHMS and config.algorithm in ALGORITHMS and not recorded.is_island


def restore_stored_settings(config: ConfigDict, recorded: StoredSettings) -> None:
    """Restore the stored run's values for the keys that the user leaves to the trainer."""
    given_before = recorded.given or {}
    keeps_exchange = has_same_link(config, recorded) or has_default_gossip(config, recorded)
    set_basis(config, stored=recorded.values, roles=recorded.roles)
    for key in sorted(DEFAULTS, key=lambda key: bool(KEYS[key].follows)):  # causes first, which may be open too
        if key not in recorded.values or not has_same_dependencies(config, key, recorded.values):
            continue
        if key.startswith(f"{config.algorithm}.") and has_other_algorithm(config, recorded):
            continue  # the stored run did not read it
        value = recorded.values[key]
        if KEYS[key].for_new_runs is not ABSENT and value == DEFAULTS[key] and KEYS[key].unmet_readers(recorded.values):
            continue  # a run that only now begins to read it takes today's default
        was_chosen = KEYS[key].is_exchange and keeps_exchange
        was_chosen |= key == "optimizer" and has_muon_from_link(config, recorded)
        # Legacy: before version 0.6, assigning a dict to a group reset that group's other keys to their defaults.
        was_reset = setting(config, key).was_merged and value == DEFAULTS[key]
        if ((is_open(config, key) or was_reset) and recorded.has(key)) or (was_chosen and not is_given(config, key)):
            choose(config, key, value, "stored")
            if key in given_before and not was_reset:  # it stays the user's, though this command leaves it out
                put(config, key, Setting(value, "stored", replaced=Setting(given_before[key], depth=1)))
        elif is_given_as_before(config, key, recorded):
            # The user repeats the stored run's flag. In three cases, the value that it resolved to then must be kept.
            if was_chosen:  # version 0.4 let --link replace the user's values
                choose(config, key, value, "stored")
            elif KEYS[key].follows and (key in given_before or config[key] == value):  # a branch may have moved since
                put(config, key, Setting(value, "stored", replaced=setting(config, key)))
            elif isinstance(config[key], ObjectName) and without_arguments(config[key]) == value:
                choose(config, key, ObjectName(config[key].target, value), "stored")  # as version 0.4 named it


def is_given_as_before(config: ConfigDict, key: str, recorded: StoredSettings) -> bool:
    """Return whether the user sets `key` to the same value as when the resumed run began.

    Checkpoints from before version 0.5 do not record what the user set, so for them any value counts as the same.
    """
    if not is_given(config, key) or not recorded.has(key):
        return False
    return recorded.given is None or (key in recorded.given and recorded.given[key] == config[key])
