"""Loads a config from a preset or a file, and applies the user's overrides.

A preset is a config that ships with the package. Both the command line and `load_config` go through `load`, which picks
a preset if none is named. A run's own config.json can be loaded too, to repeat that run; the origins.json beside it
says which values the user had set.
"""

import copy
import difflib
import importlib
import os
import pathlib
import re
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

from ml_collections import ConfigDict

from crossover_jax._base.extensions import ADDED_PRESETS
from crossover_jax.algorithms.algorithm import Algorithm
from crossover_jax.migrations.configs import migrate_config
from crossover_jax.trainer import tasks, user_code
from crossover_jax.trainer.configs import default
from crossover_jax.trainer.configs.config import basis, begin_layer, given_values, is_open, put, set_basis, setting
from crossover_jax.trainer.configs.declaration import ABSENT
from crossover_jax.trainer.configs.hints import key_advice
from crossover_jax.trainer.configs.keys import DEFAULTS, KEYS, SHORT
from crossover_jax.trainer.configs.section import Setting
from crossover_jax.trainer.configs.values import expand_shorthand, require_json, typed
from crossover_jax.trainer.files.workdir import CHECKPOINTS, CONFIG, METRICS, ORIGINS
from crossover_jax.trainer.settings import files as config_files
from crossover_jax.trainer.settings.checks import (
    flat_settings,
    mark_defaults_as_unset,
    with_all_keys,
)
from crossover_jax.trainer.settings.origins import read_origins
from crossover_jax.trainer.task import Task

CONFIGS = pathlib.Path(default.__file__).parent
OWN_PRESETS = ("cifar10_resnet", "decoder", "decoder_1b", "fashion_mnist", "imagenet", "lm", "lm_1m", "task")
SHIPPED = tuple(sorted((*OWN_PRESETS, *ADDED_PRESETS)))
DEFAULT_CONFIG = CONFIGS / "fashion_mnist.py"
MAY_BE_NONE = [name for name in DEFAULTS if KEYS[name].is_optional]
# A run's own config.json is recognized by having keys of algorithms and optimizers that exclude each other.
RUN_CONFIG_KEYS = {"sgd.momentum", "lars.coefficient", "adamw.b1", "sgp.peers", "crossover_paper.seed"}
PINNED_KEYS = {name for key in KEYS.values() if key.follows for name in (key.name, *key.follows)}

Overrides = Sequence[tuple[str, Any]]  # dotted keys with their values, in the order in which they are set


class LoadedConfig(NamedTuple):
    config: ConfigDict
    source: str  # the name or file that it comes from


def load_config(
    config: str | os.PathLike | None = None,
    *,
    task: Task | Callable[..., Task] | str | os.PathLike | None = None,
    model: str | os.PathLike | None = None,
    data: str | os.PathLike | None = None,
    eval_data: str | os.PathLike | None = None,
    link: str | None = None,
    algorithm: Callable[..., Algorithm] | str | os.PathLike | None = None,
    **keys: Any,
) -> ConfigDict:
    """Return the config that `crossover-jax train` makes of the flags with these names.

    Args:
      config: a shipped config's name, or a Python, YAML, TOML or JSON file. None: the shipped one that suits the rest.
      task: a `Task`, a function that returns one, or "FILE:FUNCTION".
      model: one of ours, a name on the Hub, or a folder.
      data: a folder of images, or files of text.
      eval_data: held-out data. None: a part of `data`.
      link: a worker's bandwidth, such as "100mbit" or "auto", from which `train` chooses the exchange.
      algorithm: one of ours by its name, a function that returns a `crossover_jax.Algorithm`, or "FILE:FUNCTION".
      **keys: any other keys, such as `optimizer`, which may be a function too, and the extensions' flags. The keys of a
        group go into a dict, or have dotted names: `**{"adamw.b2": 0.99}`.

    Returns:
      A locked `ConfigDict` with the preset's values and yours, which can still be changed. `train` checks them, drops
      those of the preset that do not apply, and chooses what is left open.

    Raises:
      ValueError: for a file that cannot be read, an unknown key, or a value of the wrong type.

    >>> config = load_config("lm", steps=200, crossover={"wire": "int4"})
    >>> config.steps, config.crossover.wire, config.crossover.rounds
    (200, 'int4', 3)
    """
    named = {"model": model, "data": data, "eval_data": eval_data, "link": link, "task": task, "algorithm": algorithm}
    values = {key: value for key, value in (named | keys).items() if value is not None or key not in SHORT}
    overrides = _expand_short_names(config_files.by_dotted_keys(values, "`load_config`"))
    return load(None if config is None else os.fspath(config), overrides).config


def load(source: str | None, overrides: Overrides) -> LoadedConfig:
    """Load the config of `--config=SOURCE`, apply the overrides, and lock it. Raises `ValueError`."""
    if source is None:
        source = _choose_preset(dict(overrides)) or DEFAULT_CONFIG.stem
        config = _load_python(source)
        set_basis(config, is_automatic=True)
    elif config_files.is_config_file(source):
        config = _load_file(pathlib.Path(source).expanduser(), dict(overrides))
    else:
        config = _load_python(source)
    _apply_overrides(config, overrides)
    for key, value in flat_settings(config).items():
        require_json(key, value)
    return LoadedConfig(config.lock(), source)


def with_arguments(config: ConfigDict, **arguments: Any) -> ConfigDict:
    """Copy a caller's config, add the keys that it lacks, and set the arguments that are not None."""
    overrides = [(key, value) for key, value in arguments.items() if value is not None]
    config = with_all_keys(config).copy_and_resolve_references()
    return _apply_overrides(config, overrides) if overrides else config


def _expand_short_names(values: Mapping[str, Any]) -> Overrides:
    """Turn values into overrides, with shorthands such as `model` expanded to full config keys."""
    return [override for name, value in values.items() for override in expand_shorthand(name, value)]


def _load_file(path: pathlib.Path, later: Mapping[str, Any]) -> ConfigDict:
    """Load a YAML, TOML or JSON config.

    The `later` overrides may decide which preset it starts from.
    """
    try:
        values = config_files.read(path)
    except OSError as error:
        raise ValueError(f"--config must be a file that can be read, got {path}: {error.strerror}.") from None
    if not values:  # no error, since runs may have begun with such a file
        print(f"WARNING: --config={path} sets no key, so the run takes the defaults.", file=sys.stderr)
    if path.name == ORIGINS and "is_automatic" in values:  # the command of a run that has no config.json yet
        config = mark_stored_code(_switch_preset(read_origins(path, None)[0], later))
        set_basis(config, repeated={key: value for key in PINNED_KEYS if (value := values.get(f"keys.{key}.value"))})
        return config
    base = values.pop("base", None)
    is_stored = values.keys() >= RUN_CONFIG_KEYS or _is_file_of_run(path)
    if base is not None:
        if is_stored and base != "default" and str(base).partition(":")[0] not in SHIPPED:
            raise ValueError(f"{path} must be as its run wrote it, got a `base`: remove that, or pass it as --config.")
        _check_base(str(base), path)
    is_run_config = base is None and values.keys() >= RUN_CONFIG_KEYS
    if is_run_config:
        values = migrate_config(values)
    overrides = _expand_short_names(values)
    if is_run_config and path.name == CONFIG and path.with_name(ORIGINS).exists():
        config, edits = read_origins(path.with_name(ORIGINS), values)
        overrides = _expand_short_names(edits)
        config = _switch_preset(config, {**dict(overrides), **later})
        set_basis(config, repeated=values)
        return mark_stored_code(_apply_overrides(config, overrides))
    is_other_model = is_run_config and later.get("model.name", values.get("model.name")) != values.get("model.name")
    outdated = {"model.revision": None} if is_other_model else {}
    source = base or _choose_preset({**dict(overrides), **outdated, **later})
    config = default.get_config() if source in (None, "default") else _load_python(str(source))
    set_basis(config, is_automatic=base is None)
    # The file's `epochs` override the `steps` that its base config has set.
    if "epochs" in values and "steps" not in values and "steps" in given_values(config):
        overrides = [*overrides, ("steps", None)]
    _apply_overrides(config, overrides)
    if is_run_config:
        _guess_origins(config)
        if config.relative_steps and is_open(config, "step_factor"):  # the run had the default, not the recipe's
            config.step_factor = 1.0
    return mark_stored_code(config) if is_stored else config


def mark_stored_code(config: ConfigDict, named: Collection[str] = ()) -> ConfigDict:
    """Note that the config's code comes from a stored run, except for the `named` keys, and return the config."""
    names = {str(config[key]) for key in user_code.CODE_KEYS if key not in named}
    set_basis(config, stored_code=frozenset(names))
    return config


def _is_file_of_run(path: pathlib.Path) -> bool:
    """Return whether a config file is that of a run or an export, even if its keys have been edited."""
    beside = (CHECKPOINTS, "training.json", METRICS, ORIGINS)
    return path.name in (CONFIG, ORIGINS) and any(path.with_name(name).exists() for name in beside)


def _check_base(base: str, path: pathlib.Path) -> None:
    """Raise `ValueError` unless the `base` of the file at `path` names a shipped config or a Python file."""
    name = base.partition(":")[0]
    is_python_file = os.path.isfile(os.path.expanduser(name)) and not config_files.is_config_file(name)
    if name not in (*SHIPPED, "default", "") and not is_python_file:
        raise ValueError(f"`base` in {path} must be a Python file or {_suggest_shipped(base)}")


def _suggest_shipped(wrong_name: str) -> str:
    """Return the end of an error message that lists the shipped configs and suggests the closest."""
    near = difflib.get_close_matches(pathlib.PurePath(wrong_name).stem.lower(), SHIPPED, n=1)
    return f"one of {', '.join(SHIPPED)}, got {wrong_name!r}." + (f" Did you mean {near[0]!r}?" if near else "")


def _guess_origins(config: ConfigDict) -> None:
    """Guess which values of a run's config.json the user had set, where origins.json is missing.

    All values count as the user's, except defaults, pinned Hub commits and what --link chose.
    """
    set_basis(config, repeated=flat_settings(config))
    mark_defaults_as_unset(config)
    if config.steps is not None:
        put(config, "epochs", Setting(config.epochs, "preset"))
    for key in DEFAULTS:
        if KEYS[key].follows:
            put(config, key, Setting(DEFAULTS[key], "default", is_open=True))
        elif KEYS[key].is_exchange and config.link is not None and key != "crossover.during":
            put(config, key, Setting(config[key], "chosen"))


def _switch_preset(config: ConfigDict, later: Mapping[str, Any]) -> ConfigDict:
    """Move the user's settings to another preset if the `later` overrides call for one."""
    source = _choose_preset({**given_values(config), **later}) if basis(config).is_automatic else None
    if source is None or source.partition(":")[0] == basis(config).preset:
        return config
    other = _load_python(source)
    set_basis(other, is_automatic=True)
    for key in given_values(config):
        put(other, key, setting(config, key))
    return other


def _choose_preset(values: Mapping[str, Any]) -> str | None:
    """Return the name of the preset that an extension or a task asks for; None for anything else."""
    for kinds in tasks.added_kinds():
        if name := kinds.choose_preset(values):
            return name
    return None if values.get("task") is None else "task"


def find_python_file(source: str | None) -> str | None:
    """Return the file that loading the Python config `source` would run, or None."""
    name = (source or "").partition(":")[0]
    # A preset's name means the preset, since the folder may be a stranger's. ./lm names a file.
    return name if name not in SHIPPED and os.path.isfile(os.path.expanduser(name)) else None


def _load_python(source: str) -> ConfigDict:
    """Load a shipped config or a Python file. What follows a colon is passed to its `get_config`."""
    name, colon, argument = source.partition(":")
    path = pathlib.Path(name).expanduser()
    is_own_file = find_python_file(source) is not None
    if is_own_file:
        # It may import from the current folder, as under `python -m`.
        user_code.add_to_path(os.getcwd())
        module = user_code.run_file(path, "config")
    elif name in SHIPPED:
        module = importlib.import_module(f"{default.__package__}.{name}")
    else:
        raise ValueError(f"--config must be a Python, YAML, TOML or JSON file or {_suggest_shipped(source)}")
    if not callable(getattr(module, "get_config", None)):
        raise ValueError(f"--config must be a file that defines `get_config()`, got {path}, which does not.")
    with user_code.locate_errors(f"--config={source}"):
        config = module.get_config(argument) if colon else module.get_config()
    if not isinstance(config, ConfigDict):
        raise ValueError(f"`get_config()` of {path} must return a `ConfigDict`, got {type(config).__name__}.")
    if is_own_file:
        config = with_all_keys(copy.deepcopy(config))  # the file may return the same object again
        set_basis(config, python_file=source)
    return config


def _apply_overrides(config: ConfigDict, overrides: Overrides) -> ConfigDict:
    """Apply overrides in place, with a higher precedence than what the user has set before."""
    begin_layer(config)
    for key, value in overrides:
        set_key(config, key, value)
        if key in user_code.CODE_KEYS:  # the caller names this code
            set_basis(config, stored_code=basis(config).stored_code - {str(config[key])})
    return config


def set_key(config: ConfigDict, key: str, value: Any) -> None:
    """Set one key as the user's. Raises `ValueError` for an unknown key or a wrong type."""
    # A key such as "hidden[0]" replaces one item of a list, or appends the next.
    if (item := re.fullmatch(r"(.+)\[(\d+)\]", key)) and isinstance(items := config.get(item[1]), list | tuple):
        index = int(item[2])
        if index > len(items):
            raise ValueError(f"`config.{key}` must have an index of at most {len(items)}: set the whole list, {items}.")
        key, value = item[1], [*items[:index], value, *items[index + 1 :]]
    present = setting(config, key).value
    path, _, name = key.rpartition(".")
    group = setting(config, path).value if path else config
    is_option = key.startswith(config_files.OPTIONS) and (group is ABSENT or isinstance(group, ConfigDict))
    if present is ABSENT and key.lower() in ("base", "config", "preset", "extends", "defaults"):
        raise ValueError(f"unknown key in --config: {key}; a file names the config that it changes as in `base: lm`")
    if present is ABSENT and not is_option:
        raise ValueError(f"unknown key in --config: {key}{key_advice(key, flat_settings(config))}")
    value = typed(key, value, object if present is ABSENT else group.get_type(name))
    if value is None and key in DEFAULTS and key not in MAY_BE_NONE:
        raise ValueError(f"`config.{key}` must have a value, got None.")
    if is_option and type(value) is not type(present):
        put(config, key, Setting(ABSENT))  # remove the old value so that the type may change; the model checks it
    elif isinstance(present, ConfigDict) and not isinstance(value, dict):
        raise ValueError(f"`config.{key}` is a group of keys, got {value!r}: write --config.{key}.KEY=VALUE.")
    try:
        put(config, key, Setting(value))
    except TypeError as error:  # of a key that the user's file has added
        raise ValueError(f"`config.{key}` must keep its type, got {value!r}: {error}") from None
