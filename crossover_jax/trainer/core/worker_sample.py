"""Estimates each worker's metrics from a sample of the held-out examples. All of them would cost a pass per worker."""

import dataclasses
import math
from typing import Any

import jax
import numpy as np

from crossover_jax.trainer.data.split import Draw, Split
from crossover_jax.trainer.tasks.loss import Totals

PyTree = Any
SAMPLE_SIZE = "eval/worker_sample_size"  # in the rows whose "eval/workers/..." are estimates
MIN_EXAMPLES = 16
MIN_TERMS = 256  # of the loss: images, or tokens


@dataclasses.dataclass(frozen=True)
class Sample:
    """The `Split` of the examples at `places` in another."""

    whole: Split
    places: np.ndarray

    def __len__(self) -> int:
        return len(self.places)

    @property
    def digest(self) -> str:
        return f"{len(self)} of {self.whole.digest}"

    @property
    def is_encoded(self) -> bool:
        return self.whole.is_encoded

    def shapes(self, rows: int) -> PyTree:
        return self.whole.shapes(rows)

    def read(self, places: np.ndarray, draw: Draw | None) -> PyTree:
        return self.whole.read(self.places[places], draw)


def sample_for_workers(examples: Split, num_workers: int, terms_per_example: float) -> Sample | None:
    """A sample on which all workers together read about as much as the averaged model; None if that saves little.

    It is random, because examples may be sorted by class, and the same in every process and evaluation.
    """
    size = math.ceil(max(len(examples) / num_workers, MIN_TERMS / terms_per_example, MIN_EXAMPLES))
    if 2 * size >= len(examples):
        return None
    order = np.random.RandomState(0).permutation(len(examples))  # its numbers are the same in all versions of numpy
    return Sample(examples, np.sort(order[:size]))


def estimated_totals(workers_on_sample: Totals, mean_on_sample: Totals, mean_on_all: Totals) -> Totals:
    """Each worker's totals on all examples: the averaged model's, plus the difference between both on the sample.

    The averaged model is a control variate. Without it, an easy sample would put all workers ahead of it.
    """
    scale = float(mean_on_all.weight) / float(mean_on_sample.weight)

    def estimate(workers: np.ndarray, on_sample: np.ndarray, on_all: np.ndarray) -> np.ndarray:
        totals = on_all + scale * (workers.astype(np.float64) - on_sample)
        is_count = np.issubdtype(workers.dtype, np.integer)
        return np.clip(totals, 0, mean_on_all.weight) if is_count else totals

    return jax.tree.map(estimate, workers_on_sample, mean_on_sample, mean_on_all)
