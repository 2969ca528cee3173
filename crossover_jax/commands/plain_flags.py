"""Declares the plain flags: shorthands for config keys, such as `--lr` for `--config.schedule.learning_rate`.

Every command that takes a config accepts them.
"""

from crossover_jax._base.extensions import INSTALLED
from crossover_jax.commands.declaration import Flag, path

ADDED_FLAGS = [flag for each in INSTALLED if each.flags for flag in each.read(each.flags).PLAIN]
# The defaults here are only shown in the help. They repeat the values of the default config.
_TABLE = (
    Flag(
        "--algorithm",
        "NAME",
        "crossover_overlap (default between hosts), crossover (default in one process), "
        "allreduce (fast links), diloco (slow links), or your own as FILE:FUNCTION. Also sgp, gossip (any graph), ...",
        keys=("algorithm",),
    ),
    Flag(
        "--model",
        "NAME|DIR",
        "mlp, resnet18, ..., a Hugging Face model or folder",
        str,
        "resnet8",
        keys=("model.name",),
    ),
    Flag(
        "--dataset", "NAME", "cifar10 or another of TFDS, with its recipe", str, "fashion_mnist", keys=("dataset.name",)
    ),
    Flag("--data_dir", "DIR", "where --dataset is stored", path, "data", keys=("dataset.data_dir",)),
    Flag("--data", "PATH", "your own images or files of text, or hf://datasets/OWNER/NAME", keys=("dataset.data_dir",)),
    Flag("--eval_data", "PATH", "held-out data (default: a part of --data)", is_rare=True, keys=("dataset.eval_data",)),
    Flag("--task", "FILE:FUNCTION", "a function that returns your own model, loss and data as a Task", keys=("task",)),
    Flag("--num_workers", "N", "copies of the model, not data loaders", int, 8, keys=("num_workers",)),
    Flag("--batch_size", "N", "examples per step, of all workers together", int, 256, keys=("batch_size",)),
    Flag("--micro_batches", "N", "steps of gradient accumulation", int, 1, is_rare=True, keys=("micro_batches",)),
    Flag("--epochs", "N", "length of the run", float, 10.0, keys=("epochs",)),
    Flag("--steps", "N", "length of the run, instead of --epochs", int, keys=("steps",)),
    Flag("--optimizer", "NAME", "adamw, muon, lars, any of optax, or FILE:FUNCTION", str, "sgd", keys=("optimizer",)),
    Flag("--lr", "RATE", "peak learning rate", float, 0.1, keys=("schedule.learning_rate",)),
    Flag("--warmup", "FRACTION", "the part of all steps in which it rises", float, 0.1, keys=("schedule.warmup",)),
    Flag("--weight_decay", "X", "of the optimizer", float, 5e-4, keys=("weight_decay",), group="optimizer"),
    Flag(
        "--momentum",
        "X",
        "of sgd, lars or muon",
        float,
        0.9,
        is_rare=True,
        keys=("momentum", "beta"),
        group="optimizer",
    ),
    Flag(
        "--segments",
        "N",
        "parts of the model, each sent to another peer (default: by --num_workers)",
        int,
        keys=("segments",),
        group="algorithm",
    ),
    Flag("--local_steps", "N", "steps per exchange", int, 1, keys=("local_steps", "every"), group="algorithm"),
    Flag("--peers", "N", "workers that get each message", int, 1, is_rare=True, keys=("peers",), group="algorithm"),
    Flag("--seed", "N", "for the initial weights, the order of the data and dropout", int, 0, keys=("seed",)),
    *ADDED_FLAGS,
    Flag("--link", "RATE", "a worker's bandwidth, as 100mbit or auto: chooses exchange and optimizer", keys=("link",)),
)
PLAIN_FLAGS = {flag.name: flag for flag in _TABLE}


def list_plain_flags(*explained: str) -> tuple[Flag, ...]:
    """Return all plain flags, for a command whose short help explains only those with the given names."""
    return tuple(flag._replace(is_rare=flag.name not in explained) for flag in _TABLE)


def format_flag(key: str) -> str:
    """Return the flag with which a message should name a config key.

    >>> format_flag("schedule.learning_rate"), format_flag("dataset.data_dir"), format_flag("sgd.nesterov")
    ('--lr', '--data_dir', '--config.sgd.nesterov')
    """
    return next((flag.name for flag in _TABLE if key in flag.keys and not flag.group), f"--config.{key}")
