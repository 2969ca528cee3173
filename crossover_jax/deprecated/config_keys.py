"""Translates config keys between version 0.1 (`old`) and the current version (`new`).

Configs here are flat dicts with dotted keys, and a group is a key's prefix. Version 0.1 had the groups `algorithm` and
`optimizer`, each with a `name` and the options of all choices. Now each choice has its own group: `algorithm.peers`
became `sgp.peers`. Version 0.1 also wrote 0 for None, and ignored the keys that a run did not use.
"""

import math
import re
from collections.abc import Iterable, Mapping
from typing import Any

Values = Mapping[str, Any]

# The keys of both groups in version 0.1, with their defaults.
DEFAULTS: Values = {
    "algorithm.name": "crossover",
    "algorithm.during": False,
    "algorithm.local_steps": 1,
    "algorithm.rounds": 1,
    "algorithm.momentum_rounds": 0,
    "algorithm.wire": "float32",
    "algorithm.renew": 0,
    "algorithm.in_flight": 0,
    "algorithm.peers": 1,
    "algorithm.pool": "latin",
    "algorithm.pool_size": 0,
    "algorithm.segments": 0,
    "algorithm.cut": "size",
    "algorithm.seed": 0,
    "optimizer.name": "sgd",
    "optimizer.learning_rate": 0.1,
    "optimizer.momentum": 0.9,
    "optimizer.beta2": 0.95,
    "optimizer.nesterov": False,
    "optimizer.weight_decay": 5e-4,
    "optimizer.warmup": 0.1,
    "optimizer.decay": "cosine",
    "optimizer.power": 2.2,
    "optimizer.end": 0.0025,
    "optimizer.tail": 0.0,
    "optimizer.trust_coefficient": 0.0025,
    "optimizer.average_norms": False,
}

# Today's key -> the old key that gave its value.
SOURCES = {
    "algorithm": "algorithm.name",
    "crossover.during": "algorithm.during",
    "crossover.local_steps": "algorithm.local_steps",
    "crossover.rounds": "algorithm.rounds",
    "crossover.momentum_rounds": "algorithm.momentum_rounds",
    "crossover.wire": "algorithm.wire",
    "crossover.renew_every": "algorithm.renew",
    "crossover.in_flight": "algorithm.in_flight",
    "crossover.pool": "algorithm.pool",
    "crossover.pool_size": "algorithm.pool_size",
    "crossover.segments": "algorithm.segments",
    "crossover.cut": "algorithm.cut",
    "crossover.seed": "algorithm.seed",
    "crossover_phases.during": "algorithm.during",
    "crossover_paper.pool_size": "algorithm.pool_size",
    "crossover_paper.segments": "algorithm.segments",
    "crossover_paper.seed": "algorithm.seed",
    "local_sgd.local_steps": "algorithm.local_steps",
    "sgp.peers": "algorithm.peers",
    "optimizer": "optimizer.name",
    "sgd.momentum": "optimizer.momentum",
    "sgd.nesterov": "optimizer.nesterov",
    "sgd.weight_decay": "optimizer.weight_decay",
    "lars.momentum": "optimizer.momentum",
    "lars.nesterov": "optimizer.nesterov",
    "lars.weight_decay": "optimizer.weight_decay",
    "lars.coefficient": "optimizer.trust_coefficient",
    "lars.average_norms": "optimizer.average_norms",
    "adamw.b1": "optimizer.momentum",
    "adamw.b2": "optimizer.beta2",
    "adamw.nesterov": "optimizer.nesterov",
    "adamw.weight_decay": "optimizer.weight_decay",
    "schedule.learning_rate": "optimizer.learning_rate",
    "schedule.warmup": "optimizer.warmup",
    "schedule.decay": "optimizer.decay",
    "schedule.polynomial.power": "optimizer.power",
    "schedule.polynomial.end": "optimizer.end",
    "schedule.polynomial.tail": "optimizer.tail",
}
# Old keys whose default is None today.
OPTIONAL = {f"algorithm.{key}" for key in ("momentum_rounds", "wire", "renew", "in_flight", "pool_size", "segments")}
# The paper's ablations were algorithms of their own.
ABLATIONS: Mapping[str, Values] = {
    "crossover_no_balance": {"crossover_paper.load_balanced": False},
    "crossover_no_segments": {"crossover_paper.segments": 1},
    "crossover_neither": {"crossover_paper.load_balanced": False, "crossover_paper.segments": 1},
}
# The algorithms and optimizers that version 0.1 had.
NAMES = {
    "algorithm": {"alone", "allreduce", "local_sgd", "d_psgd", "sgp", "crossover", "crossover_phases"}
    | {"crossover_paper", *ABLATIONS},
    "optimizer": {"sgd", "lars", "adamw"},
}
ZERO_FOR_NONE = ("steps", "checkpoint.every")
SPLITS = ("dataset.train_split", "dataset.eval_split")


def translate_old_keys(old: Values) -> dict[str, Any]:
    """Translate version 0.1's algorithm and optimizer settings to the current config keys.

    `old` must have every key of `DEFAULTS`. The groups of unselected algorithms and optimizers get their defaults.

    >>> new = translate_old_keys({**DEFAULTS, "algorithm.name": "sgp", "algorithm.peers": 2, "algorithm.rounds": 3})
    >>> new["algorithm"], new["sgp.peers"], new["crossover.rounds"]
    ('sgp', 2, 1)
    """
    name = old["algorithm.name"]
    algorithm = "crossover_paper" if name in ABLATIONS else name
    active_groups = _active_groups(algorithm, old["optimizer.name"], old["optimizer.decay"])
    new: dict[str, Any] = {}
    for key, source in SOURCES.items():
        value = old[source] if _group_of(key) in active_groups else DEFAULTS[source]
        if source in OPTIONAL and value == DEFAULTS[source]:
            value = None
        new[key] = value
    new["algorithm"] = algorithm
    new["crossover_paper.load_balanced"] = True
    if new["crossover_paper.pool_size"] is None:
        new["crossover_paper.pool_size"] = 8 if algorithm == "crossover_paper" else 16
    return new | dict(ABLATIONS.get(name, {}))


def old_values(new: Values, remembered: Values) -> dict[str, Any]:
    """Translate a current config back to the keys of version 0.1.

    `remembered` has the old keys that were set earlier. It supplies the values that the current config does not use.

    >>> values = translate_old_keys(DEFAULTS) | {"optimizer": "lars", "lars.momentum": 0.96}
    >>> old_values(values, {})["optimizer.momentum"]
    0.96
    """
    old = {**DEFAULTS, **remembered}
    expected = translate_old_keys(old)
    active_groups = _active_groups(new["algorithm"], new["optimizer"], new["schedule.decay"])
    for key, source in SOURCES.items():
        is_newly_selected = key.partition(".")[0] == new["algorithm"] != expected["algorithm"]
        is_newly_selected |= key.partition(".")[0] == new["optimizer"] != expected["optimizer"]
        if _group_of(key) in active_groups and (is_newly_selected or new[key] != expected[key]):
            old[source] = DEFAULTS[source] if new[key] is None else new[key]
    if old["algorithm.name"] == "crossover_paper" and not new["crossover_paper.load_balanced"]:
        old["algorithm.name"] = "crossover_no_balance"
    return old


def require_key(key: str, old: Values) -> None:
    """Raise `KeyError` unless version 0.1 had this config key, and also the selected algorithm or optimizer."""
    choice, _, option = key.partition(".")
    name = old[f"{choice}.name"]
    is_shared = option == "name" or any(new.startswith("schedule.") and SOURCES[new] == key for new in SOURCES)
    if key not in DEFAULTS or not (is_shared or name in NAMES[choice]):
        raise KeyError(
            f"`config.{choice}` is a name, here {name}; its keys are in the group of that name, as in "
            f"`config.{name}.{option}`, got `config.{key}`."
        )


def has_old_values(new: Values) -> bool:
    """Return whether a config uses 0 to mean None, as only version 0.1 did."""
    return any(new.get(key) == 0 for key in ZERO_FOR_NONE)


def changed_meanings(new: Values, defaults: Values) -> dict[str, Any]:
    """Return the value changes that make a version 0.1 config behave as it did, once its keys are translated."""
    changes: dict[str, Any] = {key: None for key in ZERO_FOR_NONE if new[key] == 0}
    ignored = []  # keys that version 0.1 ignored in such a run; they are reset to their defaults
    if not new["checkpoint.every"]:
        ignored += ["checkpoint.keep", "on_nan"]  # without a checkpoint to return to, a run stopped
    if not new["checkpoint.every"] or new["on_nan"] != "rollback":
        ignored.append("max_rollbacks")
    if new["dataset.name"] == "text":
        ignored.append("dataset.augment")
        if not any("validation" in new[key] for key in SPLITS):
            changes |= {key: text_split(new[key]) for key in SPLITS}
    else:
        ignored.append("dataset.sequence")
    changes |= {key: defaults[key] for key in ignored}
    if new["algorithm"] == "crossover" and new["crossover.pool_size"] is None and new["num_workers"] is not None:
        changes |= _old_pool_settings(new["num_workers"], new["crossover.cut"], new["crossover.segments"])
    return {key: value for key, value in changes.items() if value != new[key]}


def reset_unused_epochs(new: Values, defaults: Values) -> dict[str, Any]:
    """Return an update that restores the default `epochs`, if an old config sets `steps` and has 0 `epochs`."""
    if new["steps"] and new["epochs"] == 0:
        return {"epochs": defaults["epochs"]}
    return {}


def text_split(split: str) -> str:
    """Translate the name of a text data split from version 0.1 to the current name.

    That version had no "validation" split, so its "train" was nine tenths of the bytes.

    >>> text_split("train"), text_split("train[:50%]+test")
    ('train+validation', 'trainval[:50%]+test')
    """
    split = re.sub(r"\btrain(?=\[)", "trainval", split)
    return re.sub(r"\btrain\b", "train+validation", split)


def todays_keys(keys: Iterable[str]) -> list[str]:
    """Replace each config key of version 0.1 by all the current keys that it can affect.

    >>> todays_keys(["steps", "algorithm.local_steps"])
    ['steps', 'crossover.local_steps', 'local_sgd.local_steps']
    """
    current_keys = []
    for key in keys:
        if key not in DEFAULTS:
            current_keys.append(key)
            continue
        current_keys += [new for new, source in SOURCES.items() if source == key]
        choice, _, option = key.partition(".")
        if option == "name":  # values move from the group of one name to that of the other
            current_keys += [new for new in translate_old_keys(DEFAULTS) if _group_of(new) in NAMES[choice]]
        elif key == "optimizer.decay":
            current_keys += [new for new in SOURCES if _group_of(new) == "schedule.polynomial"]
        elif key in ("algorithm.segments", "algorithm.cut", "algorithm.pool_size"):  # see `_old_pool_settings`
            current_keys += ["crossover.pool_size", "crossover.segments"]
    return list(dict.fromkeys(current_keys))


def _old_pool_settings(num_workers: int, cut: str, segments: int | None) -> dict[str, int]:
    """Return the config values that reproduce version 0.1's gossip pool size, since the current default differs."""
    usual = max(1, min(num_workers - 1, max(8, math.ceil(2 * math.log2(max(1, num_workers))))))
    if cut == "rows":
        segments = segments or 8
        divisor = max(size for size in range(1, usual + 1) if segments % size == 0)
        return {"crossover.segments": segments, "crossover.pool_size": divisor}
    if segments is not None:
        return {"crossover.pool_size": usual}
    return {}


def _active_groups(algorithm: str, optimizer: str, decay: str) -> set[str]:
    """Return the config groups that a run with these choices uses. The top level is ""."""
    return {"", algorithm, optimizer, "schedule", f"schedule.{decay}"}


def _group_of(key: str) -> str:
    return key.rpartition(".")[0]
