"""The flags of `train.py`, shared with the preflight and the launcher, and the parser that turns them into a config."""

import pathlib
import re
import sys
from collections.abc import Sequence

from absl import flags
from ml_collections import config_flags

from crossover_jax.trainer import processes
from crossover_jax.trainer.checkpoints.resume import MATRICES
from crossover_jax.trainer.configs import default
from crossover_jax.trainer.core.settings import flat_settings, reset_unread

DEFAULT_CONFIG = pathlib.Path(__file__).parent / "configs/fashion_mnist.py"
CONFIG = config_flags.DEFINE_config_file(
    "config", None, f"Config of the experiment, a Python file; default {DEFAULT_CONFIG.name}."
)
WORKDIR = flags.DEFINE_string(
    "workdir", None, "Folder for metrics, curves, logs and checkpoints; a run in it is resumed."
)
RESUME_WORKERS = flags.DEFINE_enum(
    "resume_workers",
    None,
    list(MATRICES),
    "How to resume with another number of workers: average or copy neighbours, or start all from the overall average.",
)
ALLOW_CONFIG_CHANGE = flags.DEFINE_list(
    "allow_config_change", [], "Config keys that may differ from those of the run in --workdir."
)
PROFILE = flags.DEFINE_bool("profile", False, "Record steps 10 to 15 in WORKDIR/profile, for TensorBoard or Perfetto.")
WANDB = flags.DEFINE_string("wandb", None, "Also send metrics to this project of Weights & Biases: pip install wandb.")
COORDINATOR = flags.DEFINE_string("coordinator", None, "host:port of process 0, for processes started by hand.")
NUM_PROCESSES = flags.DEFINE_integer("num_processes", None, "Number of processes, with --coordinator.")
PROCESS_ID = flags.DEFINE_integer("process_id", None, "Number of this process, from 0, with --coordinator.")
DISTRIBUTED = flags.DEFINE_enum(
    "distributed",
    "auto",
    ["auto", "yes", "no"],
    "Join other processes: yes lets JAX find the cluster (TPU pods, Slurm, Open MPI, Kubernetes), auto does so where "
    "Slurm or Open MPI started several tasks.",
)
INITIALIZATION_TIMEOUT = flags.DEFINE_integer("initialization_timeout", 300, "Seconds to wait for all processes.")
HEARTBEAT_TIMEOUT = flags.DEFINE_integer(
    "heartbeat_timeout", 100, "Seconds without a heartbeat after which a process counts as dead, and all others end."
)


def join_processes() -> None:
    """Calls `processes.join` with the values of the flags."""
    processes.join(
        COORDINATOR.value,
        NUM_PROCESSES.value,
        PROCESS_ID.value,
        distributed=DISTRIBUTED.value,
        initialization_timeout=INITIALIZATION_TIMEOUT.value,
        heartbeat_timeout=HEARTBEAT_TIMEOUT.value,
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
