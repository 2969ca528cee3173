"""Expands a grid to the arms of a plan, and refuses what is wrong with them before anything is trained."""

import itertools
import json
import math
import os
import pathlib
import re
from collections.abc import Collection, Mapping
from typing import Any

from ml_collections import ConfigDict

from crossover_jax.trainer import processes, tasks, user_code
from crossover_jax.trainer.configs.keys import DEFAULTS, KEYS, key_in_effect
from crossover_jax.trainer.configs.values import Word
from crossover_jax.trainer.core.optimizers import OPTIMIZERS
from crossover_jax.trainer.limits import MAX_ARMS, MAX_CELLS
from crossover_jax.trainer.settings import loading
from crossover_jax.trainer.settings.checks import as_json, check_values
from crossover_jax.trainer.sweep.grid import LEARNING_RATE, Grid, Settings
from crossover_jax.trainer.sweep.plan import Arm, Plan

NUM_SEEDS = 3
FIRST_TUNING_SEED = 1000
NAMING_KEYS = ("algorithm", "optimizer")  # whose values name an arm by themselves


def make_plan(grid: Grid) -> Plan:
    """Raises `ValueError`."""
    axes = {key: choices for key, choices in grid.axes.items() if key != "seed"}
    _require_distinct_keys(grid)
    num_arms = math.prod(map(len, axes.values())) * max(len(grid.arms), 1)
    num_seeds = len(grid.axes.get("seed", ())) or grid.num_seeds or NUM_SEEDS
    num_cells = num_arms * (num_seeds + len(grid.rates) * grid.num_tuning_seeds)
    if num_arms > MAX_ARMS or num_cells > MAX_CELLS:
        raise ValueError(
            f"a sweep must have at most {MAX_ARMS:,} arms and {MAX_CELLS:,} cells, got {num_arms:,} and {num_cells:,}: "
            "vary fewer keys at a time."
        )
    varied_keys = {key for settings in [*grid.arms.values(), *itertools.chain(*axes.values())] for key in settings}
    unread_keys = set(axes) | set(grid.shared)
    arms: dict[str, Arm] = {}
    baselines: dict[str, str] = {}
    combinations = itertools.product(*axes.values())
    for (arm_name, arm_settings), choices in itertools.product((grid.arms or {"": {}}).items(), combinations):
        settings = grid.shared | {key: text for choice in choices for key, text in choice.items()} | arm_settings
        values = as_json(_load(grid.base, settings))
        settings = {
            key: text for key, text in settings.items() if key in arm_settings or _is_read(key, values, varied_keys)
        }
        unread_keys -= settings.keys()
        labels = [_label(key, settings[key], axes) for key in axes if key in settings]
        name = " ".join([arm_name, *labels]).strip() or "all"
        # Arms that differ only in the first thing that varies are compared with the first of them.
        baseline = baselines.setdefault(repr(choices if grid.arms else choices[1:]), name)
        if name not in arms:  # else it differs from an earlier one only in keys that it does not read
            arms[name] = _make_arm(grid, name, settings, baseline)
    if unread_keys:
        raise ValueError(f"`config.{min(unread_keys)}` must be read by some arm of the sweep, but none reads it.")
    if "seed" in grid.axes:
        seeds = [_load(grid.base, grid.shared | choice).seed for choice in grid.axes["seed"]]
    else:
        first_seed = _load(grid.base, grid.shared).seed
        seeds = list(range(first_seed, first_seed + num_seeds))
    tuning_seeds = list(range(FIRST_TUNING_SEED, FIRST_TUNING_SEED + grid.num_tuning_seeds))
    return Plan(list(arms.values()), seeds, grid.rates, tuning_seeds)


def validation_settings(config: ConfigDict) -> Settings:
    """The keys that give a run validation data in place of its held-out data. Empty if only the user can name any.

    >>> validation_settings(loading.load_config(**{"dataset.train_split": "train[:500]"}))
    {'dataset.train_split': 'train[:450]', 'dataset.eval_split': 'train[450:500]'}
    """
    train_split, eval_split = config.dataset.train_split, config.dataset.eval_split
    if config.task is not None or config.dataset.name == tasks.FILES:
        return {}
    if config.dataset.name == "text":
        is_unused = "validation" not in train_split + eval_split and "test" in eval_split
        return {"dataset.eval_split": eval_split.replace("test", "validation")} if is_unused else {}
    split = re.fullmatch(r"(\w+)(?:\[:(\d+)(%?)\])?", train_split)
    if split is None:
        return {}
    end, unit = (int(split[2]), split[3]) if split[2] else (100, "%")
    cut = f"{end * 9 // 10}{unit}"
    return {"dataset.train_split": f"{split[1]}[:{cut}]", "dataset.eval_split": f"{split[1]}[{cut}:{end}{unit}]"}


def _require_distinct_keys(grid: Grid) -> None:
    for name, settings in grid.arms.items():
        if twice := settings.keys() & {*grid.axes, "seed"}:
            raise ValueError(f"the arm `{name}` must not set `{min(twice)}`, which the sweep varies.")
    if twice := grid.shared.keys() & grid.axes.keys():
        raise ValueError(f"`{min(twice)}` must be set for all cells or be in the grid, got both.")
    if grid.rates and LEARNING_RATE in grid.shared.keys() | grid.axes.keys():
        raise ValueError(f"`{LEARNING_RATE}` must be left out where `tune` chooses it.")
    if not grid.rates and (grid.validation or grid.num_tuning_seeds != 1):
        raise ValueError("`validation` and `tuning_seeds` need learning rates to choose from, as in --tune=0.05,0.1.")


def _make_arm(grid: Grid, name: str, settings: Settings, baseline: str) -> Arm:
    config = _load(grid.base, settings)
    is_whole = config.inner.fsdp == config.inner.tensor == 1
    if config.simulate == "auto" and "simulate" not in settings and is_whole:  # the other devices are for other cells
        settings = settings | {"simulate": "yes"}
        config = _load(grid.base, settings)
    is_tuned = bool(grid.rates) and LEARNING_RATE not in settings
    validation = (grid.validation or validation_settings(config)) if is_tuned else {}
    _load(grid.base, settings | validation)
    flags = [] if grid.base is None else [f"--config={grid.base}"]
    return Arm(
        name=name,
        flags=flags + _flags({key: text for key, text in settings.items() if key != "seed"}),
        digest=_digest(as_json(config)),
        baseline=baseline,
        is_tuned=is_tuned,
        validation_flags=_flags(validation),
        is_simulated=config.simulate == "yes",
    )


def _load(base: str | None, settings: Settings) -> ConfigDict:
    config = loading.load(base, [(key, Word(text)) for key, text in settings.items()]).config
    check_values(config)
    return config


def _is_read(key: str, values: Mapping[str, Any], varied_keys: Collection[str]) -> bool:
    """False for the option of a choice, such as an algorithm, that only other arms make."""
    if key.startswith("algorithm_options.") and "algorithm" in varied_keys:
        return user_code.is_user_code(values["algorithm"])
    if key.startswith("optimizer_options.") and "optimizer" in varied_keys:
        return values["optimizer"] not in OPTIMIZERS
    declaration = KEYS.get(key_in_effect(key, values["optimizer"]))
    return declaration is None or not any(reader.cause in varied_keys for reader in declaration.unmet_readers(values))


def _label(key: str, text: str, axes: Collection[str]) -> str:
    if key in NAMING_KEYS:
        return text
    endings = [other.rpartition(".")[2] for other in axes]
    ending = key.rpartition(".")[2]
    return f"{ending if endings.count(ending) == 1 and ending != 'name' else key}={text}"


def _flags(settings: Settings) -> list[str]:
    return [f"--config.{key}={text}" for key, text in settings.items()]


def _digest(values: Mapping[str, Any]) -> str:
    """Of the settings, and of the files of code or graphs that they name. Keys that a release adds leave it alone."""
    settings = {key: value for key, value in values.items() if key != "seed" and value != DEFAULTS.get(key, ...)}
    names = [value for key, value in sorted(settings.items()) if isinstance(value, str) and "dataset." not in key]
    paths = [path for name in names if os.path.isfile(path := name.rpartition(":")[0] or name)]
    contents = (pathlib.Path(path).read_bytes() for path in paths)
    return processes.digest(json.dumps(settings, sort_keys=True).encode(), *contents)
