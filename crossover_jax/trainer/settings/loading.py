"""Makes a config of a shipped name or a file, and of the keys that change it: for the command and for Python."""

import os
import pathlib
import re
import sys
import warnings
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import ml_collections
from absl import flags
from ml_collections import config_flags

from crossover_jax.algorithms import Algorithm
from crossover_jax.deprecated import config_flags as old_flags
from crossover_jax.deprecated import configs as old_configs
from crossover_jax.deprecated import modules as old_modules
from crossover_jax.trainer import models, tasks, user_code
from crossover_jax.trainer.configs import default, finetune
from crossover_jax.trainer.configs.config import OPTION_GROUPS, SIZES
from crossover_jax.trainer.settings import files as config_files
from crossover_jax.trainer.settings.checks import flat_settings, reset_unread, upgraded
from crossover_jax.trainer.task import Task

CONFIGS = pathlib.Path(default.__file__).parent
SHIPPED = sorted(path.stem for path in CONFIGS.glob("[a-z]*.py") if path.stem != "default")
DEFAULT_CONFIG = CONFIGS / "fashion_mnist.py"
# Flags that stand for keys. A config file may use these names too.
SHORT = {
    "task": "task",
    "model": "model.name",
    "data": "dataset.data_dir",
    "eval_data": "dataset.eval_data",
    "lora": "lora.rank",
    "link": "link",
    "algorithm": "algorithm",
}
MAY_BE_NONE = ("checkpoint.every", *SIZES)  # besides defaults


class Override(NamedTuple):
    """`--config.KEY=WORD`."""

    key: str
    word: str


class Loaded(NamedTuple):
    config: ml_collections.ConfigDict
    is_old: bool  # whether it was written for version 0.1
    source: str  # the name or file that it comes from


def load_config(
    config: str | os.PathLike | None = None,
    *,
    task: Task | Callable[..., Task] | str | os.PathLike | None = None,
    model: str | os.PathLike | None = None,
    data: str | os.PathLike | None = None,
    eval_data: str | os.PathLike | None = None,
    lora: int | None = None,
    link: str | None = None,
    algorithm: Callable[..., Algorithm] | str | os.PathLike | None = None,
    **keys: Any,
) -> ml_collections.ConfigDict:
    """The config that `crossover-jax train` makes of the flags with these names.

    Args:
      config: a shipped config's name, or a Python, YAML, TOML or JSON file. None: the shipped one that suits the rest.
      task: a `Task`, a function that returns one, or "FILE:FUNCTION".
      model: one of ours, a model of the Hugging Face Hub, or a folder.
      data: a folder of images, or files of text.
      eval_data: held-out data. None: a part of `data`.
      lora: the rank of adapters. None: all weights are trained.
      link: a worker's bandwidth, such as "100mbit" or "auto", from which `train` chooses the exchange.
      algorithm: one of ours by its name, a function that returns a `crossover_jax.Algorithm`, or "FILE:FUNCTION".
      **keys: any other keys. Those of a group go into a dict, or have dotted names: `**{"lora.alpha": 32}`.

    Returns:
      A locked `ConfigDict`, whose values can still be changed. `train` checks them, and chooses what is left open.

    Raises:
      ValueError: for a file that cannot be read, an unknown key, or a value of the wrong type.

    >>> config = load_config("lm", steps=200, crossover={"wire": "int4"})
    >>> config.steps, config.crossover.wire, config.crossover.rounds
    (200, 'int4', 3)
    """
    named = {"model": model, "data": data, "eval_data": eval_data, "lora": lora, "link": link}
    objects = {}
    for key, value in {"task": task, "algorithm": algorithm}.items():
        named[key] = None if value is None else user_code.name_for(value)
        if isinstance(named[key], user_code.ObjectName):
            objects[key] = value
    values = {key: value for key, value in named.items() if value is not None} | keys
    words = config_files.as_words(values, "`load_config`")
    overrides = [override for key, word in words.items() for override in spelled_out(key, word)]
    loaded = load(None if config is None else os.fspath(config), overrides).config
    return user_code.with_objects(loaded, **objects) if objects else loaded


def load(source: str | None, overrides: Sequence[Override]) -> Loaded:
    """The locked config of `--config=SOURCE` and its keys. Raises `ValueError`; a misspelt key gets a suggestion."""
    try:
        config, is_old, source = _configured(source, overrides)
    except flags.Error as error:
        advice = key_advice(getattr(error, "flagname", ""))
        raise ValueError(str(error).partition(". Did")[0] + advice if advice else str(error)) from None
    except (AttributeError, KeyError) as error:  # ml_collections puts its hint on a second, sometimes escaped line
        key, *hint = str(error.args[0]).replace("\\n", "\n").replace("\\'", "").replace("'", "").splitlines()
        raise ValueError(f"unknown key in --config: {'; '.join([key, *hint])}{key_advice(key)}") from None
    except Exception as error:  # from the config file, which may run any code
        raise ValueError(f"--config cannot be loaded: {type(error).__name__}: {_last_line(error)}") from error
    finetune.suggest_learning_rate(config)
    return Loaded(config.lock(), is_old, source)


def spelled_out(key: str, word: str) -> list[Override]:
    """The keys that a short name stands for; any other key stays.

    >>> spelled_out("data", "photos")
    [Override(key='dataset.name', word='files'), Override(key='dataset.data_dir', word='photos')]
    """
    if key not in SHORT:
        return [Override(key, word)]
    own = Override(SHORT[key], os.path.expanduser(word))
    return [Override("dataset.name", tasks.FILES), own] if key == "data" else [own]


def _configured(source: str | None, overrides: Sequence[Override]) -> tuple[ml_collections.ConfigDict, bool, str]:
    """The config, whether it was written for version 0.1, and the name or file that it comes from."""
    if source is None:
        source = _suitable(overrides) or DEFAULT_CONFIG.stem
    if not config_files.is_config_file(source):
        return *_overridden(_load(source), overrides), source
    try:
        words = config_files.read(pathlib.Path(source).expanduser())
    except OSError as error:
        raise flags.Error(f"--config must be a file that can be read, got {source}: {error.strerror}.") from None
    except ValueError as error:
        raise flags.Error(str(error)) from None
    base = words.pop("base", None)
    of_file = [override for key, word in words.items() for override in spelled_out(key, word)]
    base = base or _suitable([*of_file, *overrides])
    config = default.get_config().lock() if base is None else _load(base)
    config, was_old = _overridden(config, of_file, is_file=True)
    config, is_old = _overridden(config.lock(), overrides)
    return config, was_old or is_old, source


def _suitable(overrides: Sequence[Override]) -> str | None:
    """The shipped config for a task, or for a model on a user's files. None for anything else."""
    words = {key: word for key, word in overrides if word != "None"}
    if "task" in words:
        return "finetune:task" if _is_pretrained_language_model(words.get("model.name")) else "task"
    if words.get("dataset.name") != tasks.FILES:
        return None
    model = words.get("model.name")
    if model is None:
        source = words.get("dataset.data_dir", "")
        if "://" in source:
            raise flags.Error(
                f"--model must be given with data in a bucket or on the Hub, got only {source}: pass --model=resnet18 "
                "for images, or --model=decoder for text."
            )
        return "images" if tasks.looks_like_images(source) else "lm"
    if model == "decoder":
        return "lm"
    try:
        kind = tasks.kind_of_model(model, words.get("model.revision"))
    except ValueError as error:
        raise flags.Error(str(error)) from None
    return kind.preset


def _is_pretrained_language_model(name: str | None) -> bool:
    """A user's task may mean anything by --model, so what cannot be found is no mistake."""
    if name is None or not ("/" in name or os.path.isdir(name)):
        return False
    try:
        return tasks.kind_of_model(name).is_language_model
    except ValueError:
        return False


def _load(source: str) -> ml_collections.ConfigDict:
    """The config of a shipped name or of a file. What follows a colon goes to its `get_config`."""
    path, colon, argument = source.partition(":")
    path = os.path.expanduser(path)
    if path in SHIPPED and not os.path.isfile(path):
        path = os.fspath(CONFIGS / f"{path}.py")
    elif not os.path.isfile(path) and not path.endswith(".py"):
        raise flags.Error(
            f"--config must be a Python, YAML, TOML or JSON file or one of {', '.join(SHIPPED)}, got {source!r}."
        )
    else:  # a file may import from the current folder, as under `python -m`, and the shipped configs by their old paths
        old_modules.install()
        if os.getcwd() not in sys.path:
            sys.path.append(os.getcwd())
    own = flags.FlagValues()
    holder = config_flags.DEFINE_config_file("config", flag_values=own, sys_argv=[])
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "the load_module", DeprecationWarning)  # of ml_collections
            own(["", f"--config={path}{colon}{argument}"])
    except flags.IllegalFlagValueError as error:  # holds the whole traceback of the file's error
        raise flags.Error(f"--config cannot be loaded: {_last_line(error)}") from None
    return holder.value.lock()  # raises if the file cannot be read


def _overridden(
    config: ml_collections.ConfigDict, overrides: Sequence[Override], *, is_file: bool = False
) -> tuple[ml_collections.ConfigDict, bool]:
    """`config` with the keys of the command line or of a file, and whether either was written for version 0.1."""
    config = old_configs.with_todays_keys(config, default.get_config())
    old = {key: word for key, word in overrides if old_flags.is_old_key(key)}
    overrides = [override for override in overrides if override.key not in old]
    model = dict(overrides).get("model.name", config.model.name)
    if config.model.name in models.MODELS and model not in models.MODELS:  # it takes none of our models' options
        with config.unlocked():
            config.model.options = ml_collections.ConfigDict()
    _set_keys(config, overrides)
    without_old = flat_settings(config)
    old_flags.set_old_keys(config, old)
    is_old = old_configs.is_old(config)
    given = {override.key for override in overrides}
    if is_file and "epochs" in given and "steps" not in given:
        config.steps = None
    if "epochs" in given and config.epochs and config.steps is not None and not is_old and not is_file:
        raise flags.Error(
            f"`config.epochs` must be left out where `config.steps` is {config.steps}, which decides, got "
            f"{config.epochs}: add --config.steps=None."
        )
    config = upgraded(config)
    if old:
        old_flags.tell_todays_flags(without_old, config)
    reset_unread(config, given)
    return config, is_old


def _set_keys(config: ml_collections.ConfigDict, overrides: Sequence[Override]) -> None:
    """Let ml_collections parse each value by the type of its key. It knows neither None nor `1e3` for an integer."""
    defaults = default.get_config()
    values = flat_settings(config)
    known = flat_settings(defaults)
    last_words = dict(overrides)
    words = []
    for key, word in overrides:
        group, _, name = key.rpartition(".")
        if key in known and key in values:
            kind = _group(defaults, group).get_type(name)
            if word == "None":
                if known[key] is not None and key not in MAY_BE_NONE:
                    raise flags.Error(f"`config.{key}` must have a value, got None.")
                continue
            if values[key] is None:  # a copy of a config has lost the types of its placeholders
                _group(config, group)[name] = ml_collections.config_dict.placeholder(kind)
        elif group in OPTION_GROUPS and values.get(key) is None and re.fullmatch(r"\w+", name):
            with config.unlocked():  # `check_settings` knows which options are taken
                config[group][name] = ml_collections.config_dict.placeholder(object)
            kind = object
        else:
            kind = type(values.get(key))
        words.append(f"--config.{key}={_integer(word) if kind is int else word}")
    own = flags.FlagValues()
    config_flags.DEFINE_config_dict("config", config, flag_values=own, sys_argv=["", *words])
    own(["", *words])
    config.update_from_flattened_dict({key: None for key in known if last_words.get(key) == "None"})


def _group(config: ml_collections.ConfigDict, name: str) -> ml_collections.ConfigDict:
    return config[name] if name else config


def _integer(word: str) -> str:
    """A whole number in digits, however it is written. Any other word stays.

    >>> _integer("1e3"), _integer("2.5e3"), _integer("2.5"), _integer("12")
    ('1000', '2500', '2.5', '12')
    """
    if re.fullmatch(r"[+-]?[0-9_]+", word):
        return word
    try:
        number = float(word)
    except ValueError:
        return word
    return str(int(number)) if number.is_integer() else word


def _last_line(error: Exception) -> str:
    return str(error).strip().rpartition("\n")[2].strip()


def key_advice(word: str) -> str:
    """Which keys of the config have this name, for who has left out their group.

    >>> key_advice("label_smoothing"), key_advice("data_dir"), key_advice("nonsense")
    ('; write --config.label_smoothing', '; write --config.dataset.data_dir', '')
    """
    word = word.strip('"').rpartition(".")[2]
    found = [f"--config.{key}" for key in flat_settings(default.get_config()) if key.rpartition(".")[2] == word]
    return f"; write {' or '.join(found)}" if found else ""
