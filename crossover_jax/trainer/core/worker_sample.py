"""Estimates each worker's metrics from a sample of the held-out data, to avoid a full pass per worker."""

import dataclasses
import math
from typing import Any

import numpy as np

from crossover_jax.trainer.core.metric_sums import MetricSums
from crossover_jax.trainer.data.split import Draw, Split

PyTree = Any
SAMPLE_SIZE = "eval/worker_sample_size"  # this metric is logged whenever "eval/workers/..." are estimates
MIN_EXAMPLES = 16
MIN_TERMS = 256  # the minimum number of loss terms (images or tokens) in a sample


@dataclasses.dataclass(frozen=True)
class Sample:
    """A subset of a `Split`: its examples at the indices `places`."""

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


def sample_for_workers(
    examples: Split, num_workers: int, terms_per_example: float, batch_size: int = 1
) -> Sample | None:
    """Choose the examples on which each worker's own model is evaluated, or None if sampling saves little.

    All workers together then read about as much as the averaged model.
    """
    size = math.ceil(max(len(examples) / num_workers, MIN_TERMS / terms_per_example, MIN_EXAMPLES))
    sample = draw_sample(examples, size, batch_size)
    return sample if 2 * len(sample) < len(examples) else None


def draw_sample(examples: Split, size: int, batch_size: int = 1) -> Sample:
    """Draw a fixed random sample of at least `size` examples in whole batches, or all if there are no more.

    It is random, because examples may be sorted by class, and the same in every process and evaluation.
    """
    num_batches = math.ceil(size / batch_size)
    if num_batches * batch_size >= len(examples):
        return Sample(examples, np.arange(len(examples)))
    order = np.random.RandomState(0).permutation(len(examples) // batch_size)  # the same in all versions of numpy
    return Sample(examples, np.add.outer(np.sort(order[:num_batches]) * batch_size, np.arange(batch_size)).ravel())


def extrapolate_sums(workers_on_sample: MetricSums, mean_on_sample: MetricSums, mean_on_all: MetricSums) -> MetricSums:
    """Estimate each worker's metrics on all examples: the averaged model's, plus their difference on the sample.

    The averaged model is a control variate. Without it, an easy sample would put all workers ahead of it. Each estimate
    is clipped to the range seen on single examples or tokens, so that an accuracy, for instance, cannot exceed 1.
    """
    scale = float(mean_on_all.weight) / float(mean_on_sample.weight)
    sums = {}
    for name, worker_sums in workers_on_sample.sums.items():
        lowest = np.minimum(workers_on_sample.lowest[name], mean_on_all.lowest[name])
        highest = np.maximum(workers_on_sample.highest[name], mean_on_all.highest[name])
        with np.errstate(invalid="ignore"):  # a metric may be infinite
            estimate = mean_on_all.sums[name] + scale * (worker_sums.astype(np.float64) - mean_on_sample.sums[name])
        sums[name] = np.clip(estimate, lowest * float(mean_on_all.weight), highest * float(mean_on_all.weight))
    return workers_on_sample._replace(sums=sums, weight=mean_on_all.weight)
