"""Turns a command line into a config: `--config` and the keys that follow it."""

import pathlib
import re
import sys
from collections.abc import Sequence

from absl import flags
from ml_collections import config_flags

from crossover_jax.trainer.configs import default
from crossover_jax.trainer.core.settings import flat_settings, reset_unread

DEFAULT_CONFIG = pathlib.Path(__file__).parent / "configs/fashion_mnist.py"
CONFIG = config_flags.DEFINE_config_file(
    "config", None, f"Config of the experiment, a Python file; default {DEFAULT_CONFIG.name}."
)


def parse_flags(argv: Sequence[str]) -> list[str]:
    """absl's parser, except that a mistake is reported in one line. A misspelt key gets a suggestion."""
    argv, left_out = split_none(argv)
    if not any(arg.split("=")[0].lstrip("-") == "config" for arg in argv):
        argv = [argv[0], f"--config={DEFAULT_CONFIG}", *argv[1:]]
    try:
        argv = flags.FLAGS(argv)
        if argv[1:]:  # absl takes `--switch False` for `--switch=True` and a word of its own
            sys.exit(f"error: {argv[1]!r} belongs to no flag: write --flag=value, without spaces.")
        config = CONFIG.value  # raises if the file cannot be read
        given = {*config_flags.get_override_values(flags.FLAGS["config"]), *left_out}
        config.update_from_flattened_dict(dict.fromkeys(left_out))
        reset_unread(config, given)
        if "epochs" in given and config.steps is not None:
            sys.exit(
                f"error: `config.epochs` must be left out where `config.steps` is {config.steps}, which decides, got "
                f"{config.epochs}: add --config.steps=None."
            )
        config.lock()
        return argv
    except flags.Error as error:
        advice = _advice(getattr(error, "flagname", ""))
        sys.exit(f"error: {str(error).partition('. Did')[0] + advice if advice else error}")
    except (AttributeError, KeyError) as error:  # ml_collections puts its hint on a second, sometimes escaped line
        key, *hint = str(error.args[0]).replace("\\n", "\n").replace("\\'", "").replace("'", "").splitlines()
        sys.exit(f"error: unknown key in --config: {'; '.join([key, *hint])}{_advice(key)}")
    except Exception as error:  # from the config file, which may run any code
        sys.exit(f"error: --config cannot be loaded: {type(error).__name__}: {str(error).splitlines()[-1].strip()}")


def _advice(word: str) -> str:
    """Which keys of the config have this name, for who has left out their group.

    >>> _advice("label_smoothing"), _advice("data_dir"), _advice("nonsense")
    ('; write --config.label_smoothing', '; write --config.dataset.data_dir', '')
    """
    word = word.strip('"').rpartition(".")[2]
    found = [f"--config.{key}" for key in flat_settings(default.get_config()) if key.rpartition(".")[2] == word]
    return f"; write {' or '.join(found)}" if found else ""


def split_none(argv: Sequence[str]) -> tuple[list[str], list[str]]:
    """The arguments without those that set a config key to None, and the names of these keys.

    ml_collections parses a value by the type of its key, so None would become a word or an invalid number. Ends the
    process with one line for a key that cannot be None, and for a key below a value.

    >>> split_none(["train.py", "--config.steps=None", "--config.seed=1"])
    (['train.py', '--config.seed=1'], ['steps'])
    """
    settings = flat_settings(default.get_config())
    optional = {"checkpoint.every"} | {name for name, value in settings.items() if value is None}
    kept, left_out = [], []
    for arg in argv:
        if found := re.match(r"--?config\.(algorithm|optimizer)\.(\w+)", arg):
            choice, key = found.groups()
            sys.exit(
                f"error: `config.{choice}` is a name, as in --config.{choice}=NAME; its keys are in a group of that "
                f"name, as in --config.NAME.{key}, got {arg}."
            )
        if not (found := re.fullmatch(r"--?config\.([\w.]+)=None", arg)):
            kept.append(arg)
        elif found[1] in optional:
            left_out.append(found[1])
        elif found[1] in settings:
            sys.exit(f"error: `config.{found[1]}` must have a value, got None.")
        else:
            kept.append(arg)  # a model option, or a misspelt key
    return kept, left_out
