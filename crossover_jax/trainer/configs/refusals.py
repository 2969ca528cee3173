"""Refuses a setting that would have no effect, if the user has asked for it in this very run."""

from collections.abc import Collection

from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.config import basis, setting
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.configs.values import typed


def refuse_unused(config: Plan, keys: Collection[str], message: str) -> None:
    """Raise `ValueError`, or only warn if the values of `keys` were not written for this run.

    Flags may be shared by several runs that read different ones. And the config.json of a run that is repeated or
    resumed has every key, also those that its preset has set in vain.
    """
    earlier = basis(config).stored or basis(config).repeated or {}

    def is_inherited(key: str) -> bool:
        entry = setting(config, key)
        return entry.origin == "stored" or (key in earlier and typed(key, earlier[key]) == entry.value)

    if not (basis(config).shares_flags or all(map(is_inherited, keys))):
        raise ValueError(message)
    processes.say(f"WARNING: {message}")
