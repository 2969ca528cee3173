"""Converts stored configs, which are flat dicts with dotted keys, and a run's origins.json."""

from collections.abc import Mapping
from typing import Any

from crossover_jax._base.extensions import MISSING_KEYS

Values = Mapping[str, Any]

# These selected the behaviour of an earlier release. A stored run goes on by today's rules.
REMOVED = (
    *("task_version", "roles_by_use", "narrow_reference", "gossip_adamw.sketch", "diloco.keep_zeros"),
    *("dataset.reader_version", "dataset.requires_test", "gossip_adamw.measured"),
    *MISSING_KEYS,  # nothing reads the keys of an extension that is not installed
)
RENAMED = {"differences": "relative"}  # after version 0.12
# What runs did before a key existed, if that is not its default.
UNRECORDED = {
    "sample_eval_workers": False,
    "lora.check_end_of_turn": False,
    "master_weights": False,
    "weighting": "speed",
    "crossover.all_pairs": False,
    "crossover_overlap.all_pairs": False,
    "diloco.refuse_outliers": False,
}
# The keys whose default has changed: the earlier one, today's, and the settings of the runs that read them.
NEW_DEFAULTS: Mapping[str, tuple[Any, Any, Values]] = {
    # After version 0.12
    "crossover.all_pairs": (False, True, {"algorithm": "crossover", "crossover.during": True}),
    "crossover_overlap.all_pairs": (False, True, {"algorithm": "crossover_overlap"}),
    "diloco.refuse_outliers": (False, True, {"algorithm": "diloco"}),
    "muon.version": (1, 2, {}),
    # After version 0.13
    "checkpoint.every": (100, -1, {}),
    "crossover_overlap.peers": (3, 1, {"algorithm": "crossover_overlap"}),
    "gossip_adamw.b2": (0.99, 0.95, {"optimizer": "gossip_adamw"}),
    "oracle_adamw.b2": (0.99, 0.95, {"optimizer": "oracle_adamw"}),
}
GOSSIP = (
    "crossover",
    "crossover_overlap",
    "crossover_paper",
    "crossover_phases",
    "multi_gossip",
    "gossip",
    "d_psgd",
    "sgp",
)


def migrate_config(values: Values) -> dict[str, Any]:
    """Return today's keys and values for a stored config, or for a part of one.

    >>> migrate_config({"algorithm": "sgp", "diloco.refuse_outliers": False, "muon.version": 1, "task_version": 2})
    {'algorithm': 'sgp', 'diloco.refuse_outliers': True, 'muon.version': 2}
    """
    config = {RENAMED.get(key, key): value for key, value in values.items() if key not in REMOVED}
    if config.get("muon.version") == 1:
        config["muon.version"] = 2
    # Under gossip, AdamW could be plain up to version 0.12, and Muon was up to 0.13, with rates chosen for that.
    is_whole = {"adamw.b1", "optimizer", "algorithm", "num_workers"} <= config.keys()
    gossips = is_whole and config["algorithm"] in GOSSIP and config["num_workers"] != 1
    if gossips and config["optimizer"] in ("adamw", "muon"):
        config.setdefault(f"{config['optimizer']}.plain", True)
    for key, (earlier, default, settings) in NEW_DEFAULTS.items():
        if config.get(key) == earlier and any(config.get(name, value) != value for name, value in settings.items()):
            config[key] = default  # a run must leave the keys that it does not read at their defaults
    return config


def migrate_whole_config(values: Values, *, is_island: bool = False) -> dict[str, Any]:
    """Migrate a run's config, and add the later keys whose defaults would change the run."""
    of_islands = {"diloco.refuse_outliers": True} if is_island else {}
    return migrate_config({**UNRECORDED, **of_islands, **values})


def migrate_origins(content: Values) -> dict[str, Any]:
    """Migrate the content of an origins.json, as `migrate_config` does the config.json beside it."""
    values = migrate_config({key: entry.get("value") for key, entry in content["keys"].items()})
    keys = {RENAMED.get(key, key): entry for key, entry in content["keys"].items() if key not in REMOVED}
    for key, (_, default, _) in NEW_DEFAULTS.items():
        if key in keys:
            keys[key] = keys[key] | {"value": values[key]}
            original = keys[key].get("replaced", keys[key])
            if original["origin"] == "default" or (key == "muon.version" and original["value"] == 1):
                keys[key]["replaced"] = {"value": default, "origin": "default", "is_open": True}
    return {**content, "keys": keys}
