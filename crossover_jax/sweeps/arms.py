"""Expands a sweep's grid to a plan, and validates it before anything is trained.

An axis is a config key with the values to try. An arm is one combination of settings, and a cell is one run of an arm.
An arm's baseline is the arm that it is compared with. A key is "read" if it has an effect on the arm.
"""

import itertools
import json
import math
import re
from collections.abc import Collection, Mapping
from typing import Any

from crossover_jax.commands.plain_flags import PLAIN_FLAGS
from crossover_jax.sweeps.admission import check_arm
from crossover_jax.sweeps.grid import LEARNING_RATE, Grid, Settings, make_settings, parse_settings
from crossover_jax.sweeps.plan import Arm, Plan, arm_folder_name
from crossover_jax.trainer import processes, tasks, user_code
from crossover_jax.trainer.configs.config import basis, given_values, with_basis
from crossover_jax.trainer.configs.keys import DEFAULTS, KEYS, key_in_effect
from crossover_jax.trainer.configs.keys import Plan as RunPlan
from crossover_jax.trainer.configs.values import Word
from crossover_jax.trainer.core.optimizers import OPTIMIZERS
from crossover_jax.trainer.files.trust import require_trusted_code
from crossover_jax.trainer.settings import loading
from crossover_jax.trainer.settings.checks import as_json, check_values
from crossover_jax.trainer.settings.flags import GROUP_FLAGS, choose_preset, find_key, translate_flags
from crossover_jax.trainer.settings.optimizer import without_unread
from crossover_jax.trainer.settings.request import make_request

NUM_SEEDS = 3
FIRST_TUNING_SEED = 1000
CURVE_KEY, CURVE_POINTS = "min_evaluations", 20
MAX_ARMS = 1000
MAX_CELLS = 10_000
CURVE_FLAG = f"--config.{CURVE_KEY}={CURVE_POINTS}"
NAMING_KEYS = ("algorithm", "optimizer")  # an arm's name shows only the values of these keys, without "key="


def make_plan(grid: Grid) -> Plan:
    """Expand a grid to its checked arms and their seeds. Raises `ValueError`."""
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
    varied_keys |= {"dataset.name"} if "--dataset" in varied_keys else set()  # the key that this flag sets
    unread_keys = set(axes) | set(grid.shared)
    arms: dict[str, Arm] = {}
    baselines: dict[str, str] = {}
    combinations = itertools.product(*axes.values())
    for (arm_name, arm_settings), choices in itertools.product((grid.arms or {"": {}}).items(), combinations):
        merged = grid.shared | {key: text for choice in choices for key, text in choice.items()} | arm_settings
        base = grid.bases.get(arm_name, grid.base) or choose_preset(merged)  # the config that the settings change
        values = as_json(load_settings(base, merged))
        applicable = {
            key: text for key, text in merged.items() if key in arm_settings or _applies(key, values, varied_keys)
        }
        unread_keys -= applicable.keys()
        labels = [_label(key, applicable[key], axes) for key in axes if key in applicable]
        name = " ".join([arm_name, *labels]).strip() or "all"
        # Group the arms that differ only in their named arm or, without named arms, in the first axis. The first arm of
        # each group is its baseline.
        baseline = baselines.setdefault(repr(choices if grid.arms else choices[1:]), name)
        if name not in arms:  # a repeated name differs only in keys that have no effect on this arm
            settings = make_settings(((key, Word(text)) for key, text in applicable.items()), values)
            arms[name] = _make_arm(grid, base, name, settings, grid.baselines.get(name, baseline))
    if unread_keys:
        key = min(key if key in PLAIN_FLAGS else f"config.{key}" for key in unread_keys)
        raise ValueError(f"`{key}` must be read by some arm of the sweep, but none reads it.")
    if grid.rates and not any(arm.is_tuned for arm in arms.values()):
        raise ValueError(f"`{LEARNING_RATE}` must be left out where `tune` chooses it, but every arm sets it.")
    if "seed" in grid.axes:
        seeds = [load_settings(grid.base, grid.shared | choice).seed for choice in grid.axes["seed"]]
    else:
        first_seed = load_settings(grid.base, grid.shared).seed
        seeds = list(range(first_seed, first_seed + num_seeds))
    tuning_seeds = list(range(FIRST_TUNING_SEED, FIRST_TUNING_SEED + grid.num_tuning_seeds))
    return Plan(list(arms.values()), seeds, grid.rates, tuning_seeds)


def reconstruct_grid(plan: Plan) -> Grid:
    """Reconstruct a grid from which `make_plan` gives this plan again."""
    grid = Grid(rates=plan.rates, num_tuning_seeds=len(plan.tuning_seeds), is_stored=True)
    for arm in plan.arms:
        grid.base, grid.arms[arm.name] = parse_settings(arm.flags)
        grid.bases[arm.name] = grid.base
        grid.baselines[arm.name] = arm.baseline
    grid.axes["seed"] = [{"seed": str(seed)} for seed in plan.seeds]
    validations = {tuple(arm.validation_flags) for arm in plan.arms if arm.is_tuned}
    if len(validations) == 1:  # else each arm has its `validation_settings`
        _, grid.validation = parse_settings(*validations)
    return grid


def validation_settings(config: RunPlan) -> Settings:
    """Return the splits with which tuning runs evaluate on validation data, or {} if none are known.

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
    """Raise `ValueError` if more than one of the arms, axes, shared settings and tuning set a key."""
    for name, settings in grid.arms.items():
        if twice := settings.keys() & {*grid.axes, "seed"}:
            raise ValueError(f"the arm `{name}` must not set `{min(twice)}`, which the sweep varies.")
    if twice := grid.shared.keys() & grid.axes.keys():
        raise ValueError(f"`{min(twice)}` must be set for all cells or be in the grid, got both.")
    if grid.rates and LEARNING_RATE in grid.shared.keys() | grid.axes.keys():
        raise ValueError(f"`{LEARNING_RATE}` must be left out where `tune` chooses it.")
    if not grid.rates and (grid.validation or grid.num_tuning_seeds != 1):
        raise ValueError("`validation` and `tuning_seeds` need learning rates to choose from, as in --tune=0.05,0.1.")


def _make_arm(grid: Grid, base: str | None, name: str, settings: Settings, baseline: str) -> Arm:
    """Check one combination of settings, and return it as an arm with its flags and folder."""
    config = load_settings(base, settings)
    is_unsharded = config.inner.fsdp == config.inner.tensor == 1
    # Simulate the workers of an unsharded model on one device, which leaves the other devices to other cells.
    if config.simulate == "auto" and "simulate" not in settings and is_unsharded:
        settings = settings | {"simulate": "yes"}
        config = load_settings(base, settings)
    is_tuned = bool(grid.rates) and LEARNING_RATE not in settings
    validation = (grid.validation or validation_settings(config)) if is_tuned else {}
    if validation:
        validation = dict(translate_flags(list(validation.items()), as_json(config)))
        _admit_code(grid, load_settings(base, settings | validation))
    config = _admit_code(grid, config)
    try:
        check_arm(config)
    except (ValueError, OSError) as error:
        raise ValueError(f"the arm `{name}` cannot run: {error}") from error
    flags = [] if base is None else [f"--config={base}"]
    flags += _flags({key: text for key, text in settings.items() if key != "seed"})
    # Early stopping counts its patience in evaluations, so more of them would change the result.
    if config.early_stopping is None and not given_values(config).keys() & {"eval_every", CURVE_KEY}:
        flags.append(CURVE_FLAG)
    digest = _digest(config)
    return Arm(
        name=name,
        flags=flags,
        digest=digest,
        folder=arm_folder_name(name, digest),
        baseline=baseline,
        is_tuned=is_tuned,
        validation_flags=_flags(validation),
        validation_digest=processes.digest(repr(_flags(validation)).encode()),
        is_simulated=config.simulate == "yes",
    )


def _admit_code(grid: Grid, config: RunPlan) -> RunPlan:
    """Raise `ValueError` for code that is neither named nor trusted. Also a new sweep's --config may be a run's."""
    config = with_basis(config, trusts_code=grid.trusts_code)
    if grid.is_stored:
        config = with_basis(config, stored_code=frozenset(config[key] for key in user_code.CODE_KEYS))
    require_trusted_code(config)
    return config


def load_settings(base: str | None, settings: Settings) -> RunPlan:
    """Load and check the config of these settings, without the flags whose key depends on the arm."""
    overrides = [(key, Word(text)) for key, text in settings.items() if key not in GROUP_FLAGS]
    config = make_request(loading.load(base, translate_flags(overrides, {})).config)
    check_values(without_unread(config))
    return config


def _applies(key: str, values: Mapping[str, Any], varied_keys: Collection[str]) -> bool:
    """Return whether a setting applies to this arm, and is not an option of another arm's algorithm or the like."""
    if key in GROUP_FLAGS:
        return PLAIN_FLAGS[key].group not in varied_keys or find_key(key, values) is not None
    if key.startswith("algorithm_options.") and "algorithm" in varied_keys:
        return user_code.is_user_code(values["algorithm"])
    if key.startswith("optimizer_options.") and "optimizer" in varied_keys:
        return values["optimizer"] not in OPTIMIZERS
    # Drop a key only if a varied key disables it. One that no arm could read stays, and so gets its usual message.
    declaration = KEYS.get(key_in_effect(key, values["optimizer"]))
    return declaration is None or not any(reader.cause in varied_keys for reader in declaration.unmet_readers(values))


def _label(key: str, text: str, axes: Collection[str]) -> str:
    """Format one value of the grid for an arm's name, such as `sgp` or `num_workers=8`."""
    if key in NAMING_KEYS:
        return text
    endings = [other.rpartition(".")[2] for other in axes]
    ending = key.rpartition(".")[2]
    return f"{ending if endings.count(ending) == 1 and ending != 'name' else key}={text}".removeprefix("--")


def _flags(settings: Settings) -> list[str]:
    """Format settings as `--config.KEY=VALUE` flags."""
    return [f"--config.{key}={text}" for key, text in settings.items()]


def _digest(config: RunPlan) -> str:
    """Hash an arm's values, the keys that the user has set, and the preset, all of which decide how it trains.

    Default values are left out, so a new key does not change the hash.
    """
    values = {key: value for key, value in as_json(without_unread(config)).items() if value != DEFAULTS.get(key, ...)}
    given = given_values(config)
    for settings in (values, given):
        settings.pop("seed", None)
        if settings.get(CURVE_KEY) == CURVE_POINTS:
            del settings[CURVE_KEY]
    return processes.digest(json.dumps([values, given, basis(config).preset], sort_keys=True).encode())
