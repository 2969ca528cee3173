"""Suggests corrections for unknown config keys and values, for use in error messages."""

import difflib
from collections.abc import Iterable

import optax

from crossover_jax.commands.foreign_flags import FOREIGN_KEYS
from crossover_jax.commands.plain_flags import format_flag
from crossover_jax.trainer.configs.keys import DEFAULTS

# What other trainers call our algorithms.
_SPELLINGS = {
    "d_psgd": "ring dpsgd",
    "gossip": "torus star hypercube complete",
    "sgp": "exponential push_sum",
    "allreduce": "ddp",
    "local_sgd": "fedavg",
}
GUESSES = {guess: name for name, guesses in _SPELLINGS.items() for guess in guesses.split()}


def require_known(key: str, name: str, names: Iterable[str]) -> None:
    """Raise `ValueError` with a suggestion if `name`, the value of `key`, is not one of `names`."""
    names = list(names)
    if name not in names:
        near = [GUESSES[name]] if GUESSES.get(name) in names else difflib.get_close_matches(str(name), names, n=1)
        hint = f", did you mean {near[0]!r}?" if near else "."
        raise ValueError(f"`{key}` must be one of {', '.join(names)}, got {name!r}{hint}")


def key_advice(word: str, keys: Iterable[str] = ()) -> str:
    """Suggest what to write instead of the unknown flag or key `word`, as the end of an error message.

    `keys` are the valid keys among which to look for a close match.

    >>> key_advice("lr"), key_advice("clip_norm")
    ('; write schedule.learning_rate, or the flag --lr', '; write --config.clip_norm')
    >>> key_advice("data-dir"), key_advice("lion.b1")
    ('; write --config.dataset.data_dir', '; write --config.optimizer_options.b1 for an optimizer without a group')
    >>> key_advice("sead", ["seed"]), key_advice("nonsense")
    ('; did you mean seed?', '')
    """
    group, _, name = word.replace("-", "_").rpartition(".")
    in_group = [key.removeprefix(f"{group}.") for key in DEFAULTS if group and key.startswith(f"{group}.")]
    if (meant := FOREIGN_KEYS.get(name, name)) in DEFAULTS:
        flag = format_flag(meant)
        return f"; write {flag}" if flag.startswith("--config.") else f"; write {meant}, or the flag {flag}"
    in_other_groups = [f"--config.{key}" for key in DEFAULTS if key.endswith(f".{name}")]
    if in_other_groups and not group:
        return f"; write {' or '.join(in_other_groups)}"
    if hasattr(optax, group) and not in_group:
        return f"; write --config.optimizer_options.{name} for an optimizer without a group"
    if near := difflib.get_close_matches(word, list(keys), n=1, cutoff=0.8 if in_group else 0.6):
        return f"; did you mean {near[0]}?"
    return f"; {group} has {', '.join(in_group)}" if in_group else ""
