"""Refuses a mistake in a new run, but lets a stored run that has made it resume, export and be repeated."""

from collections.abc import Collection

from ml_collections import ConfigDict

from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.config import Group, basis, recording_reads, setting
from crossover_jax.trainer.configs.values import typed


def refuse_new_run(config: ConfigDict, keys: Collection[str], message: str) -> None:
    """Raise `ValueError`, or only warn if the run that is read, resumed or repeated had these values of `keys` too.

    A sweep's cell is refused only for its task, since its settings may be meant for other arms.
    """
    if basis(config).is_sweep_cell and "task" not in keys:
        processes.say(f"WARNING: outside of a sweep, this run would be refused: {message}")
        return
    if isinstance(config, Group):  # a plain `ConfigDict` is that of a checkpoint's record
        earlier = basis(config).stored or basis(config).repeated or {}
        with recording_reads():  # so that these reads of the config do not count as the task's
            if not all(key in earlier and typed(key, earlier[key]) == setting(config, key).value for key in keys):
                raise ValueError(message)
    processes.say(f"WARNING: this run goes on as it began, but a new one is refused: {message}")
