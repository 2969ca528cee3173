"""Describes the settings that a resumed run began with, and keeps even where the trainer would now choose differently.

On other devices, or with `--resume_workers`, the run keeps its global batch size, but chooses its sharding and gradient
accumulation again.

A key is "given" if the user has set it, and "open" if the trainer may choose it. A key's "causes" are the keys that its
value depends on: `model.revision`, for instance, is restored only if `model.name` is unchanged.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

from ml_collections import ConfigDict

from crossover_jax.trainer.configs.config import (
    given_values,
    is_given,
    is_open,
    setting,
)
from crossover_jax.trainer.configs.keys import KEYS, keys_with
from crossover_jax.trainer.core.algorithms import ALGORITHMS
from crossover_jax.trainer.core.optimizers import NO_OPTIMIZER
from crossover_jax.trainer.files.record import Record
from crossover_jax.trainer.settings.checks import complete_recorded_values, device_counts


class StoredSettings(NamedTuple):
    """The settings of a stored run, by dotted keys."""

    values: Mapping[str, Any] = {}  # empty for a new run
    given: Mapping[str, Any] | None = None  # what its user had set; None if that is not known
    may_change: Collection[str] = ()  # keys to choose anew
    roles: Mapping[str, Any] = {}  # as in `ModelFacts`
    is_island: bool = False

    def has(self, key: str) -> bool:
        """Return whether the stored run has a value for `key` that must be kept."""
        return key in self.values and key not in self.may_change


NEW_RUN = StoredSettings()


def read_stored_settings(
    record: Record | None, *, may_change: Iterable[str] = (), resizes: bool = False
) -> StoredSettings:
    """Read from a checkpoint's record the settings that the resumed run keeps unless the user sets them.

    Args:
      record: that of the newest checkpoint, a mesh's or an island's; None for a new run.
      may_change: keys to choose anew, as `--allow_config_change` names them.
      resizes: whether the run goes on with other workers. Then, as on other devices, its layout is chosen anew.
    """
    if record is None:
        return NEW_RUN
    chosen_anew = set(may_change)
    if resizes or record.provenance.get("devices of each process", device_counts()) != device_counts():
        chosen_anew.update(keys_with(is_layout=True))
    values = complete_recorded_values(record.run_config)
    if values["optimizer"] == NO_OPTIMIZER:  # trace the algorithm again to confirm that it needs no optimizer
        chosen_anew.add("optimizer")
    roles = {} if "roles" in chosen_anew else record.model.roles
    return StoredSettings(values, record.given_values, chosen_anew, roles, is_island=record.island is not None)


def automatic_layout_keys(config: ConfigDict) -> list[str]:
    """Return the sharding and batching keys that the devices decide, which may change freely on a resume."""
    return [key for key in keys_with(is_layout=True) if is_open(config, key) and key != "num_workers"]


def is_given_as_before(config: ConfigDict, key: str, recorded: StoredSettings) -> bool:
    """Return whether the user sets `key` to the same value as when the resumed run began."""
    before = recorded.values if recorded.given is None else recorded.given
    return is_given(config, key) and recorded.has(key) and key in before and before[key] == config[key]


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
