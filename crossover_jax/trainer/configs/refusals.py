"""Refuses a mistake in a new run, but lets a stored run that has made it resume, export and be repeated."""

from collections.abc import Collection

from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.config import basis, setting
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.configs.values import typed


def refuse_new_run(config: Plan, keys: Collection[str], message: str) -> None:
    """Raise `ValueError`, or only warn if the run that is read, resumed or repeated had these values of `keys` too.

    A sweep's cell is refused only for its task, since its settings may be meant for other arms.
    """
    if basis(config).is_sweep_cell and "task" not in keys:
        processes.say(f"WARNING: outside of a sweep, this run would be refused: {message}")
        return
    earlier = basis(config).stored or basis(config).repeated or {}
    for key in keys:
        entry = setting(config, key)
        if entry.origin != "stored" and not (key in earlier and typed(key, earlier[key]) == entry.value):
            raise ValueError(message)
    processes.say(f"WARNING: this run goes on as it began, but a new one is refused: {message}")
