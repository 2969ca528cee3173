"""Finds out whether a user's algorithm trains with the config's optimizer, or has put another in its place."""

from functools import partial
from typing import Any

import jax
from ml_collections import ConfigDict

from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.config import basis, choose
from crossover_jax.trainer.configs.keys import DEFAULTS, OPTIMIZERS
from crossover_jax.trainer.core.algorithms import ALGORITHMS, make_algorithm
from crossover_jax.trainer.core.exchange_bytes import traced_update
from crossover_jax.trainer.core.optimizers import NO_OPTIMIZER, make_optimizer
from crossover_jax.trainer.task import Task
from crossover_jax.trainer.tasks.variables import first_variables


def with_used_optimizer(config: ConfigDict, task: Task) -> ConfigDict:
    """The config, or a copy that names no optimizer if the user's algorithm never calls the one that it is given."""
    if config.algorithm in ALGORITHMS or config.optimizer == NO_OPTIMIZER or _calls_optimizer(config, task):
        return config
    processes.say(
        f"WARNING: the algorithm {config.algorithm} does not use the optimizer that it is given, so "
        f"{config.optimizer}, `config.schedule` and `config.clip_norm` have no effect: pass yours as --optimizer."
    )
    config = config.copy_and_resolve_references()
    if basis(config).stored.get("optimizer", NO_OPTIMIZER) == NO_OPTIMIZER:  # an older run keeps its record
        for key in [key.name for key in OPTIMIZERS if key.name in DEFAULTS]:
            choose(config, key, NO_OPTIMIZER if key == "optimizer" else DEFAULTS[key])
    return config


def _calls_optimizer(config: ConfigDict, task: Task) -> bool:
    """Whether the algorithm's `update` calls that of the optimizer while it is traced. True if it cannot be traced."""
    optimizer = make_optimizer(config, num_steps=1)
    is_called = False

    def update(*args: Any, **kwargs: Any) -> Any:
        nonlocal is_called
        is_called = True
        return optimizer.update(*args, **kwargs)

    params = jax.eval_shape(partial(first_variables, task, config.seed)).params
    try:
        algorithm = make_algorithm(config, optimizer._replace(update=update), params, task=task)
        traced_update(algorithm, params, config.num_workers)
    except ValueError:  # it may need the specs of a mesh; any other mistake shows again when the step is built
        return True
    return is_called
