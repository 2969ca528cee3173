"""What to write instead of a key or a name that the config does not have."""

import difflib
from collections.abc import Iterable

import optax

from crossover_jax.trainer.configs.keys import DEFAULTS

# What other trainers call our keys and algorithms.
_SPELLINGS = {
    "schedule.learning_rate": "lr learning_rate base_lr max_lr peak_lr",
    "schedule.warmup": "warmup_steps warmup_ratio warmup_epochs",
    "schedule.decay": "scheduler lr_scheduler lr_scheduler_type lr_schedule",
    "num_workers": "workers n_workers nodes num_nodes world_size",
    "batch_size": "bs batch global_batch_size train_batch_size",
    "micro_batches": "gradient_accumulation_steps accumulate_grad_batches",
    "epochs": "epoch num_epochs max_epochs num_train_epochs",
    "steps": "num_steps max_steps max_iters train_steps",
    "clip_norm": "clip grad_clip max_grad_norm",
    "seed": "random_seed",
    "optimizer": "opt optim",
    "algorithm": "algo",
    "dataset.name": "dataset",
    "dataset.sequence": "seq_len max_length max_seq_length block_size",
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
    """The end of an error about the unknown flag or key `word`. `keys` are those of which it may be a misspelling.

    >>> key_advice("lr"), key_advice("seed")
    ('; write --config.schedule.learning_rate', '; write --config.seed')
    >>> key_advice("data-dir"), key_advice("lion.b1")
    ('; write --config.dataset.data_dir', '; write --config.optimizer_options.b1 for an optimizer without a group')
    >>> key_advice("sead", ["seed"]), key_advice("nonsense")
    ('; did you mean seed?', '')
    """
    group, _, name = word.replace("-", "_").rpartition(".")
    in_group = [key.removeprefix(f"{group}.") for key in DEFAULTS if group and key.startswith(f"{group}.")]
    if GUESSES.get(name, name) in DEFAULTS:
        return f"; write --config.{GUESSES.get(name, name)}"
    in_other_groups = [f"--config.{key}" for key in DEFAULTS if key.endswith(f".{name}")]
    if in_other_groups and not group:
        return f"; write {' or '.join(in_other_groups)}"
    if hasattr(optax, group) and not in_group:
        return f"; write --config.optimizer_options.{name} for an optimizer without a group"
    if near := difflib.get_close_matches(word, list(keys), n=1, cutoff=0.8 if in_group else 0.6):
        return f"; did you mean {near[0]}?"
    return f"; {group} has {', '.join(in_group)}" if in_group else ""
