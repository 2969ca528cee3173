"""Declares the command `inspect`."""

from crossover_jax.commands.declaration import Command, Flag, path
from crossover_jax.commands.plain_flags import list_plain_flags
from crossover_jax.commands.training import CONFIG, CONFIG_KEY, VERBOSITY

EXAMPLES = Flag("--examples", "N", "documents of text to show with their masks", int, 3)
SHEET = Flag("--sheet", "FILE", "where to draw images as the model sees them", path, "examples.png")

COMMAND = Command(
    "inspect",
    "show what a run would make of your files, without weights or training",
    """Read --data as `train` would, and print what is used and what is not, lengths or classes, the number of steps,
    and examples. No weights are downloaded. What it prepares stays in the cache, for the run.""",
    (
        *list_plain_flags("--model", "--data", "--eval_data"),
        CONFIG,
        CONFIG_KEY,
        EXAMPLES,
        SHEET,
        VERBOSITY,
    ),
    ("--model=Qwen/Qwen3-8B --data=chat.jsonl", "--model=resnet18 --data=photos/"),
)
