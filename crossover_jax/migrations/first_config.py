"""Converts the config in a checkpoint of format 1, which version 0.1 wrote. Configs are flat dicts with dotted keys.

That version had the groups `algorithm` and `optimizer`, each with a `name` and the options of all choices. Now each
choice has its own group: `algorithm.peers` became `sgp.peers`. It also wrote 0 for None, and ignored the keys that a
run did not use. Such keys are left out here, so that they take today's defaults.
"""

import math
import re
from collections.abc import Mapping
from typing import Any

Values = Mapping[str, Any]

_EXCHANGE = ("during", "local_steps", "rounds", "momentum_rounds", "wire", "in_flight", "pool", "cut")
_POOL = ("pool_size", "segments", "seed")
_SGD = ("momentum", "nesterov", "weight_decay")
# The options that each algorithm, optimizer and decay read, and the new names of some.
OPTIONS = {
    "crossover": (*_EXCHANGE, *_POOL, "renew"),
    "crossover_phases": ("during",),
    "crossover_paper": _POOL,
    "local_sgd": ("local_steps",),
    "sgp": ("peers",),
    "sgd": _SGD,
    "lars": (*_SGD, "trust_coefficient", "average_norms"),
    "adamw": (*_SGD, "beta2"),
    "schedule": ("learning_rate", "warmup", "decay"),
    "schedule.polynomial": ("power", "end", "tail"),
}
RENAMED = {
    "crossover.renew": "crossover.renew_every",
    "lars.trust_coefficient": "lars.coefficient",
    "adamw.momentum": "adamw.b1",
    "adamw.beta2": "adamw.b2",
}
# The values that stood for None.
UNSET = {"wire": "float32", "momentum_rounds": 0, "renew": 0, "in_flight": 0, "pool_size": 0, "segments": 0}
# The paper's ablations were algorithms of their own.
ABLATIONS: Mapping[str, Values] = {
    "crossover_no_balance": {"crossover_paper.load_balanced": False},
    "crossover_no_segments": {"crossover_paper.segments": 1},
    "crossover_neither": {"crossover_paper.load_balanced": False, "crossover_paper.segments": 1},
}
SPLITS = ("dataset.train_split", "dataset.eval_split")


def migrate_first_config(old: Values) -> dict[str, Any]:
    """Return today's keys and values for a run of version 0.1."""
    name, optimizer = old["algorithm.name"], old["optimizer.name"]
    algorithm = "crossover_paper" if name in ABLATIONS else name
    config = {key: value for key, value in old.items() if not key.startswith(("algorithm.", "optimizer."))}
    config |= {"algorithm": algorithm, "optimizer": optimizer}
    for group in (algorithm, optimizer, "schedule", f"schedule.{old['optimizer.decay']}"):
        for option in OPTIONS.get(group, ()):
            value = old[f"{'algorithm' if group == algorithm else 'optimizer'}.{option}"]
            if option not in UNSET or value != UNSET[option]:
                config[RENAMED.get(f"{group}.{option}", f"{group}.{option}")] = value
    config |= {key: config[key] or None for key in ("steps", "checkpoint.every")}
    config |= ABLATIONS.get(name, {})
    if algorithm == "crossover_paper":
        config.setdefault("crossover_paper.pool_size", 8)
    if algorithm == "crossover" and "crossover.pool_size" not in config:
        config |= _default_pool(config["num_workers"], config["crossover.cut"], config.get("crossover.segments"))
    if config["dataset.name"] == "text":
        config |= {key: _rename_split(config[key]) for key in SPLITS}
        # The data's digest contains the split's name, as in text[train]:112:0a1b2c.
        config["data"] = re.sub(r"(?<=text\[).*?(?=\]:\d+:)", lambda split: _rename_split(split[0]), config["data"])
    return {key: value for key, value in config.items() if key not in _list_ignored_keys(config)}


def _list_ignored_keys(config: Values) -> list[str]:
    ignored = ["dataset.augment" if config["dataset.name"] == "text" else "dataset.sequence"]
    if config["checkpoint.every"] is None:  # without a checkpoint to return to, a run stopped
        return [*ignored, "checkpoint.keep", "on_nan", "max_rollbacks"]
    return ignored if config["on_nan"] == "rollback" else [*ignored, "max_rollbacks"]


def _rename_split(split: str) -> str:
    """Rename a split of text. Without a "validation" split, "train" was nine tenths of the bytes.

    >>> _rename_split("train"), _rename_split("train[:50%]+test")
    ('train+validation', 'trainval[:50%]+test')
    """
    split = re.sub(r"\btrain(?=\[)", "trainval", split)
    return re.sub(r"\btrain\b", "train+validation", split)


def _default_pool(num_workers: int, cut: str, segments: int | None) -> dict[str, int]:
    """Spell out the pool's default size where today's differs."""
    usual = max(1, min(num_workers - 1, max(8, math.ceil(2 * math.log2(num_workers)))))
    if cut == "rows":
        segments = segments or 8
        divisor = max(size for size in range(1, usual + 1) if segments % size == 0)
        return {"crossover.segments": segments, "crossover.pool_size": divisor}
    return {} if segments is None else {"crossover.pool_size": usual}
