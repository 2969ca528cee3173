"""Freezes a config, and settles what its layers say about each other: a flag outranks a file, and that a preset.

Nothing here depends on devices, on a model's weights or on a stored run, so a command always gives the same request.
"""

import contextlib
import itertools
import os
import pkgutil

from ml_collections import ConfigDict

from crossover_jax._base.extensions import INSTALLED
from crossover_jax.trainer import models
from crossover_jax.trainer.configs.config import basis, freeze, is_given, is_open, setting, with_values
from crossover_jax.trainer.configs.declaration import ABSENT
from crossover_jax.trainer.configs.keys import DEFAULTS, FILES, KEYS, Plan
from crossover_jax.trainer.configs.section import recording_reads
from crossover_jax.trainer.configs.values import require_json
from crossover_jax.trainer.data import DataMissing, search
from crossover_jax.trainer.files.buckets import BucketError
from crossover_jax.trainer.models import list_model_options


def make_request(config: ConfigDict | Plan) -> Plan:
    """Return the plan that a config asks for, in which all else is still open. A plan stays as it is."""
    if isinstance(config, Plan):
        return config
    with recording_reads():  # so that these reads of the config do not count as a task's
        return merge_layers(freeze(config))


def merge_layers(config: Plan) -> Plan:
    """Adapt what a frozen config has inherited to its settings of higher precedence."""
    for key, entry in config.entries.items():
        require_json(key, entry.value)
    request = _keep_pins_of_repeated_run(config)
    if is_given(request, "epochs") and setting(request, "steps").rank < setting(request, "epochs").rank:
        request = with_values(request, {"steps": None})
    asks_for_test = is_given(request, "dataset.eval_split") and request.dataset.eval_split == "test"
    if asks_for_test and request.dataset.name == FILES and is_open(request, "dataset.prefer_test"):
        request = with_values(request, {"dataset.prefer_test": True})
    request = _locate_tfds_dataset(_reset_keys_of_other_dataset(request))
    for extension in INSTALLED:
        if extension.suggest:
            request = pkgutil.resolve_name(extension.suggest)(request)
    return _drop_options_of_other_model(request)


def _keep_pins_of_repeated_run(config: Plan) -> Plan:
    """When repeating a run from its config.json, reuse its Hub commits and date unless model or data changed."""
    values = basis(config).repeated or {}
    pins = [key for key in DEFAULTS if KEYS[key].follows and values.get(key) is not None and is_open(config, key)]
    pins = [key for key in pins if all(values.get(cause) == config[cause] for cause in KEYS[key].follows)]
    return with_values(config, {key: values[key] for key in pins}, "stored")


def _reset_keys_of_other_dataset(config: Plan) -> Plan:
    """Reset an inherited data folder or split that does not suit the data set that the user has selected."""
    if not is_given(config, "dataset.name"):
        return config
    dataset = config.dataset
    unusable = []
    is_own_path = dataset.name == FILES and is_given(config, "dataset.data_dir")
    path = dataset.data_dir or ""
    if dataset.name != "text" and not is_own_path and (os.path.isfile(path) or "*" in path):
        unusable.append("dataset.data_dir")  # images are in a folder
    if dataset.name in ("fashion_mnist", "mnist", "cifar10", FILES):
        unusable += [f"dataset.{key}" for key in ("train_split", "eval_split") if "validation" in (dataset[key] or "")]
    rank = setting(config, "dataset.name").rank
    return with_values(config, {key: DEFAULTS[key] for key in unusable if setting(config, key).rank < rank})


def _locate_tfds_dataset(config: Plan) -> Plan:
    """Find the folder in which TFDS has prepared the data set, and a held-out split that it has."""
    name, data_dir = config.dataset.name, config.dataset.data_dir
    if config.task is not None or name in ("text", FILES, None) or data_dir is None:
        return config
    with contextlib.suppress(ValueError, OSError, BucketError, DataMissing):  # loading the data reports these
        if not is_given(config, "dataset.data_dir"):
            config = with_values(config, {"dataset.data_dir": search.find_data_dir(name, data_dir)})
        if setting(config, "dataset.eval_split").origin not in ("user", "stored"):
            config = with_values(config, {"dataset.eval_split": search.find_eval_split(config.dataset)})
    return config


def _drop_options_of_other_model(config: Plan) -> Plan:
    """Drop inherited `model.options` if the user has selected a model that does not accept them all."""
    name = setting(config, "model.name")
    options = {key: entry for key, entry in config.entries.items() if key.startswith("model.options.")}
    # Options of equal rank come from one source, such as the preset or a file, and are kept or dropped together.
    for rank in {entry.rank for entry in options.values() if entry.origin != "stored" and entry.rank < name.rank}:
        keys = [key for key, entry in options.items() if entry.rank == rank]
        if name.origin == "user" and not _takes_options(config, {key.removeprefix("model.options.") for key in keys}):
            config = with_values(config, dict.fromkeys(keys, ABSENT))
    return config


def _takes_options(config: Plan, options: set[str]) -> bool:
    """Return whether the config's model accepts all of these options."""
    name = config.model.name
    if name in models.MODELS:
        file_options = ("image_size", "attention", "splash_block") if config.dataset.name == FILES else ()
        return options <= {*list_model_options(name), *file_options}
    if config.task is not None and "/" not in name and not os.path.isdir(name):  # a model that only the task knows
        return True
    builtin_options = set(itertools.chain(*map(list_model_options, models.MODELS))) - {"dtype", "remat"}
    return not options & builtin_options
