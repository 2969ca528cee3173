"""The `--task` of a mesh on which each worker has a text of its own. With `--data`, all would draw from one."""

import dataclasses

import ml_collections
import numpy as np

from crossover_jax.trainer.data.batches import shuffled
from crossover_jax.trainer.task import Task
from crossover_jax.trainer.tasks import language


def make_task(config: ml_collections.ConfigDict) -> Task:
    """The trainer's language task on the rows `[steps, hosts, sequence]` in `config.dataset.data_dir`."""
    count = config.steps * config.batch_size
    undoing_the_shuffle = np.argsort(shuffled(np.arange(count), count, config.seed))
    with np.load(config.dataset.data_dir) as stored:
        rows = {name: array.reshape(count, -1)[undoing_the_shuffle] for name, array in stored.items()}
    task = language.make_task(config, with_data=False)
    # The trainer asks for held-out rows, but the benchmark evaluates the saved adapters itself.
    return dataclasses.replace(task, train_data=rows, eval_data=rows, mean_weight=config.dataset.sequence - 1)
