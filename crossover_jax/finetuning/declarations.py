"""Declares the command `generate`.

Every start of `crossover-jax` reads this file by itself, so it imports only the core.
"""

from collections.abc import Mapping, Sequence

from crossover_jax.commands.declaration import Command, Entry, Flag, path, switch
from crossover_jax.commands.tools import ALLOW_CHANGE
from crossover_jax.commands.training import TRUST_CODE

GENERATE = Command(
    "generate",
    "print a language model's answer to a prompt",
    """Print a language model's answer to a prompt, as it is made. If the model has a chat template, the prompt is a
    user's turn; otherwise the model continues it. Sampling follows the model's generation_config.json, and is greedy
    without one; flags come first. A run's own --task or --algorithm is imported only if you have trained with the
    same files, or with --trust_code.""",
    (
        Flag("model", "MODEL", "an export or another model's folder, a name on the Hub, or the WORKDIR of a run", path),
        Flag("--prompt", "TEXT", "what the model answers or continues", required=True),
        Flag("--system", "TEXT", "a system turn before the prompt"),
        switch("--raw", "use no chat template (default for a run from random weights)"),
        switch("--chat", "use the chat template"),
        Flag("--max_new_tokens", "N", "the longest answer", int, 256),
        Flag("--temperature", "T", "0 is greedy", float),
        Flag("--top_p", "P", "sample from the fewest tokens that have this probability", float),
        Flag("--top_k", "K", "sample from so many tokens; 0: all", int),
        Flag("--repetition_penalty", "R", "above 1, earlier tokens become less likely", float),
        Flag("--seed", "N", "makes sampling repeatable", int),
        Flag("--step", "N|best|last", "which checkpoint of a run (default: last)"),
        Flag("--base", "MODEL", "the base of an adapter or a run (default: the one that it names)", path),
        Flag("--dtype", "TYPE", "float32 or bfloat16 (default: float32 on CPUs)", choices=("float32", "bfloat16")),
        Flag(
            "--quantize",
            "FORMAT",
            "nf4, int8 or none (default: as an adapter was trained)",
            choices=("nf4", "int8", "none"),
        ),
        Flag("--ignore", "NAME,...", "unknown fields of config.json that change nothing", default=""),
        TRUST_CODE,
        ALLOW_CHANGE._replace(is_rare=True),
    ),
    ('models/first --prompt="What is gossip?"', 'runs/first --prompt="Gossip is" --raw --temperature=0.8 --seed=1'),
)


def entries(commands: Mapping[str, Command]) -> Sequence[Entry]:
    """Return the command `generate`."""
    del commands
    return (Entry(GENERATE, "crossover_jax.finetuning.command:main"),)
