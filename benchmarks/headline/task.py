"""The `--task` of our arms: the trainer's language task, on the rows that PyTorch's hosts get too.

With `--data`, the workers of a mesh would all draw from one text.
"""

import dataclasses

import ml_collections
import numpy as np

from crossover_jax.finetuning.tasks import language
from crossover_jax.trainer.data.batches import shuffle_indices
from crossover_jax.trainer.task import Task


def make_task(config: ml_collections.ConfigDict) -> Task:
    """`config.dataset.data_dir` and `eval_data` name files of arrays `[rows, ..., sequence]`."""
    rows = _read(config.dataset.data_dir)
    count = len(rows["tokens"])
    undoing_the_shuffle = np.argsort(shuffle_indices(np.arange(count), count, config.seed))
    return dataclasses.replace(
        language.make_task(config, with_data=False),
        train_data={name: array[undoing_the_shuffle] for name, array in rows.items()},
        eval_data=_read(config.dataset.eval_data),
        mean_weight=config.dataset.sequence - 1,
    )


def _read(path: str) -> dict[str, np.ndarray]:
    with np.load(path) as stored:
        return {name: array.reshape(-1, array.shape[-1]) for name, array in stored.items()}
