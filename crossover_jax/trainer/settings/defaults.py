"""Small rules that adapt defaults and a preset's values to what the user has set. Each changes a config in place.

A key is "given" if the user has set it, and "open" if a rule may choose it. A setting's `rank` is its precedence: a
flag outranks a config file, which outranks a preset. `recorded` holds the settings of the run being resumed.
"""

import contextlib
import datetime
import itertools
import os

import numpy as np
from ml_collections import ConfigDict

from crossover_jax.costs.plan import default_peers
from crossover_jax.trainer import models, processes, tasks
from crossover_jax.trainer.configs import finetune
from crossover_jax.trainer.configs.config import basis, choose, given_values, is_given, is_open, setting, settings
from crossover_jax.trainer.configs.declaration import ABSENT
from crossover_jax.trainer.configs.keys import BY_TIME, DEFAULTS, KEYS
from crossover_jax.trainer.core.algorithms import GOSSIP_PRESETS
from crossover_jax.trainer.core.optimizer_use import finds_step_size
from crossover_jax.trainer.data import DATASETS, DataMissing, search
from crossover_jax.trainer.files.buckets import BucketError
from crossover_jax.trainer.settings.checks import flat_settings, list_model_options
from crossover_jax.trainer.settings.stored import StoredSettings, has_same_dependencies
from crossover_jax.trainer.task import Task

PRESET_RECIPES = {"cifar10_resnet": "cifar10", "imagenet": "imagenet2012"}


def keep_pins_of_repeated_run(config: ConfigDict) -> None:
    """When repeating a run from its config.json, reuse its Hub commits and date unless model or data changed."""
    values = basis(config).repeated or {}
    for key in DEFAULTS:
        if (
            KEYS[key].follows
            and values.get(key) is not None
            and is_open(config, key)
            and has_same_dependencies(config, key, values)
        ):
            choose(config, key, values[key], "stored")


def prefer_given_epochs(config: ConfigDict) -> None:
    """Unset the number of steps if the user has set the epochs with a higher precedence."""
    is_outranked = setting(config, "steps").rank < setting(config, "epochs").rank
    if is_given(config, "epochs") and is_outranked:
        choose(config, "steps", None)


def reset_keys_of_other_dataset(config: ConfigDict) -> None:
    """Reset an inherited data folder or split that does not suit the data set that the user has selected."""
    dataset = config.dataset
    unusable = []
    is_own_path = dataset.name == tasks.FILES and is_given(config, "dataset.data_dir")
    path = dataset.data_dir or ""
    if dataset.name != "text" and not is_own_path and (os.path.isfile(path) or "*" in path):
        unusable.append("dataset.data_dir")  # images are in a folder
    if dataset.name in ("fashion_mnist", "mnist", "cifar10", tasks.FILES):
        unusable += [f"dataset.{key}" for key in ("train_split", "eval_split") if "validation" in (dataset[key] or "")]
    for key in unusable:
        if is_given(config, "dataset.name") and setting(config, key).rank < setting(config, "dataset.name").rank:
            choose(config, key, DEFAULTS[key])


def locate_tfds_dataset(config: ConfigDict) -> None:
    """Choose the folder in which TFDS has prepared the data set, and a held-out split that it has."""
    dataset = config.dataset
    if config.task is not None or dataset.name in ("text", tasks.FILES, None) or dataset.data_dir is None:
        return
    with contextlib.suppress(ValueError, OSError, BucketError, DataMissing):  # loading the data reports these
        if not is_given(config, "dataset.data_dir"):
            choose(config, "dataset.data_dir", search.find_data_dir(dataset.name, dataset.data_dir))
        if setting(config, "dataset.eval_split").origin not in ("user", "stored"):
            choose(config, "dataset.eval_split", search.find_eval_split(dataset))


def choose_augmentation(config: ConfigDict) -> None:
    """Give a data set of TFDS the augmentation and normalization of the preset's own data set."""
    is_other_dataset = config.task is None and config.dataset.name not in (*DATASETS, tasks.FILES)
    if is_other_dataset and is_open(config, "dataset.recipe"):
        choose(config, "dataset.recipe", PRESET_RECIPES.get(basis(config).preset or "", "fashion_mnist"))


def prefer_given_test_split(config: ConfigDict, recorded: StoredSettings) -> None:
    """Evaluate --data on its test split, and not its validation split, if the user has named `test`."""
    key = "dataset.eval_split"
    if not is_given(config, key) or config[key] != "test" or config.dataset.name != tasks.FILES:
        return
    # A config.json without its origins passes every value off as the user's.
    is_from_run = basis(config).repeated is not None and setting(config, key).depth > 0
    is_asked = not is_from_run or key in recorded.may_change
    if is_open(config, "dataset.prefer_test") or (is_asked and not is_given(config, "dataset.prefer_test")):
        choose(config, "dataset.prefer_test", True)


def drop_options_of_other_model(config: ConfigDict, recorded: StoredSettings) -> None:
    """Drop inherited `model.options` if the user has selected a model that does not accept them all."""
    name = setting(config, "model.name")
    options = {key: option for key, option in settings(config.model.options).items() if option.origin != "stored"}
    # Options of equal rank come from one source, such as the preset or a file, and are kept or dropped together.
    for rank in {option.rank for option in options.values() if option.rank < name.rank and name.origin == "user"}:
        inherited = {key for key, option in options.items() if option.rank == rank}
        keys = [f"model.options.{key}" for key in inherited]
        is_new = any(is_given(config, key) and key not in (recorded.given or keys) for key in keys)
        if recorded.values.get("model.name") == name.value and not is_new:  # a resumed run keeps its earlier decision
            is_accepted = any(key in recorded.values or key in recorded.may_change for key in keys)
        else:
            is_accepted = _takes_options(config, inherited)
        if not is_accepted:
            for key in keys:
                choose(config, key, ABSENT)


def _takes_options(config: ConfigDict, options: set[str]) -> bool:
    """Return whether the config's model accepts all of these options."""
    name = config.model.name
    if name in models.MODELS:
        file_options = ("image_size", "attention", "splash_block") if config.dataset.name == tasks.FILES else ()
        return options <= {*list_model_options(name), *file_options}
    if config.task is not None and "/" not in name and not os.path.isdir(name):  # a model that only the task knows
        return True
    builtin_options = set(itertools.chain(*map(list_model_options, models.MODELS))) - {"dtype", "remat"}
    return not options & builtin_options


def choose_lora_learning_rate(config: ConfigDict) -> None:
    """Raise the fine-tuning preset's learning rate for LoRA, unless the user has set a rate."""
    key = "schedule.learning_rate"
    if basis(config).preset == "finetune" and config.lora.rank is not None and is_open(config, key):
        choose(config, key, finetune.LORA_RATE)


def choose_rate_of_own_step_size(config: ConfigDict, task: Task) -> None:
    """Choose a learning rate of 1 for an optimizer that finds its own step size, unless the user has set one."""
    key, stored = "schedule.learning_rate", basis(config).stored
    if key not in given_values(config) and finds_step_size(config, task):
        choose(config, key, stored[key] if stored.get("optimizer") == config.optimizer else 1.0)
        processes.say(f"recipe: {key}={config[key]:g}, a factor on the step size that {config.optimizer} finds")


def choose_checkpoint_interval(config: ConfigDict) -> None:
    """Save checkpoints by time, unless the user, a preset or a stored run has set a number of steps.

    A hundred steps take hours on a CPU, or seconds on GPUs.
    """
    has_minutes = is_given(config, "checkpoint.minutes") and not is_given(config, "checkpoint.every")
    if has_minutes or is_open(config, "checkpoint.every"):
        choose(config, "checkpoint.every", BY_TIME)


def choose_peers(config: ConfigDict, recorded: StoredSettings) -> None:
    """Choose to how many peers the default gossip sends. Pure gossip that grows takes more, unless somebody chose."""
    key = GOSSIP_PRESETS.get(config.algorithm)
    if key is None:
        return
    was = default_peers(recorded.values.get("num_workers", config.num_workers))
    is_automatic = (
        setting(config, key).origin == "stored"
        and key not in ([key] if recorded.given is None else recorded.given)
        and not config.link
    )
    if is_open(config, key):
        choose(config, key, default_peers(config.num_workers) if config.mean_rank == 0 else 1)
    elif is_automatic and not config.mean_rank and config[key] == was < default_peers(config.num_workers):
        choose(config, key, default_peers(config.num_workers))


def avoid_all_pairs_on_tpus(config: ConfigDict, platform: str) -> None:
    """Give a new run on TPUs a topology with few permutes. The choice is stored, so other devices resume with it."""
    for key in ("crossover.all_pairs", "crossover_overlap.all_pairs"):
        if platform == "tpu" and is_open(config, key) and not KEYS[key].unmet_readers(flat_settings(config)):
            choose(config, key, False)


def pin_date(config: ConfigDict) -> None:
    """Fix the date that chat templates print, so that all hosts and later resumes use the same."""
    dataset = config.dataset
    if dataset.name == tasks.FILES and dataset.date is None:
        days = processes.fetch(np.array([datetime.date.today().toordinal()], np.int32))
        choose(config, "dataset.date", datetime.date.fromordinal(int(days[0])).isoformat())
