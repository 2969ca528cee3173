"""Computes the held-out metrics of a stored model, or reads them from its run's metrics.jsonl.

Only one model is on the device at a time. `Figures` is the tuple of metrics that `export` returns.
"""

import contextlib
import math
from collections.abc import Generator
from functools import partial
from typing import Any

import jax
import numpy as np
from tqdm import tqdm

from crossover_jax.trainer import data
from crossover_jax.trainer.checkpoints.averaging import Model, StoredModels
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.metric_sums import reduce_sums, sum_metrics
from crossover_jax.trainer.core.step import Diverged
from crossover_jax.trainer.core.worker_sample import SAMPLE_SIZE
from crossover_jax.trainer.data.batches import split_off_last_batch, whole_batches
from crossover_jax.trainer.files.paths import RunPath
from crossover_jax.trainer.files.workdir import METRICS, Row, local_copy, read_rows
from crossover_jax.trainer.reporting import report
from crossover_jax.trainer.reporting.summary import Figures
from crossover_jax.trainer.task import Task, Variables, get_language_model
from crossover_jax.trainer.tasks import variables

PyTree = Any
# Per forward pass: a single device may export what many devices trained.
EXAMPLES_PER_PASS = 256
TOKENS_PER_PASS = 512


class HeldOut:
    """Evaluates single models on a task's held-out data. `shapes` are those of its parameters."""

    def __init__(self, config: Plan, task: Task, shapes: PyTree):
        fitting = (
            EXAMPLES_PER_PASS
            if get_language_model(task) is None
            else max(1, TOKENS_PER_PASS // config.dataset.sequence)
        )
        self._batch_size = config.eval_batch_size if task.couples_examples else min(fitting, config.eval_batch_size)
        self._task = task
        self._num_threads = config.dataset.num_threads
        self._frozen = jax.tree.map(lambda leaf: variables.place(leaf, variables.to_shape_dtype(leaf)), task.frozen)

        def batch_totals(model: Variables, *batch: PyTree) -> PyTree:
            return sum_metrics(task.loss, model._replace(params=cast_like(model.params, shapes)), *batch)

        self._totals = jax.jit(batch_totals)

    def metrics(self, model: Model) -> Row:
        """Evaluate a model, and return the task's metrics by name with the loss last. Raises `Diverged`."""
        placed = Variables(jax.device_put(model.params), jax.device_put(model.state), self._frozen)
        num_batches = math.ceil(len(self._task.eval_data) / self._batch_size)
        with contextlib.closing(self._batches()) as batches:
            progress_bar = tqdm(batches, "evaluating", num_batches, leave=False, delay=5, disable=None)
            batch_sums = [jax.device_get(self._totals(placed, *batch)) for batch in progress_bar]
        for leaf in jax.tree.leaves(placed.params):  # JAX would let go of their memory only at its next call
            leaf.delete()
        means = reduce_sums(jax.tree.map(lambda *terms: np.array(terms, np.float64), *batch_sums)).means()
        if not math.isfinite(means["loss"]):
            raise Diverged(f"the model's evaluation loss is {means['loss']}: name another --step, or one of --workers.")
        return means

    def workers_row(self, models: StoredModels) -> Row:
        """Evaluate each worker's own model, and return the mean and range of each metric."""
        return workers_row([self.metrics(models.read(i, with_distance=False)) for i in range(models.num_workers)])

    def _batches(self) -> Generator[PyTree, None, None]:
        """Yield the batches of the held-out data."""
        examples = self._task.eval_data
        # If an example's loss depends on its batch, padding would change it, so the last batch is smaller instead.
        is_unpadded = self._task.couples_examples
        for span, size in (
            split_off_last_batch(len(examples), self._batch_size) if is_unpadded else [(None, self._batch_size)]
        ):
            read = data.masked_batches if span is None else partial(whole_batches, span=span)
            batches = read(examples, batch_size=size, rows=np.arange(size), num_threads=self._num_threads)
            with contextlib.closing(batches):
                yield from batches


def cast_like(params: PyTree, shapes: PyTree) -> PyTree:
    """Cast parameters to the dtypes of `shapes`, in which the task computes."""
    return jax.tree.map(lambda leaf, like: leaf.astype(like.dtype), params, shapes)


def workers_row(metrics: list[Row]) -> Row:
    """Reduce the workers' metrics to their mean, minimum and maximum, under the keys of metrics.jsonl."""
    row = {}
    for name in metrics[0]:
        values = [worker[name] for worker in metrics]
        row[f"eval/workers/{name}"] = float(np.mean(values))
        row[f"eval/workers/{name}_min"] = min(values)
        row[f"eval/workers/{name}_max"] = max(values)
    return row


def row_at(workdir: RunPath, step: int) -> Row:
    """Read the metrics that a run logged at `step`, or return {} if there are none."""
    with local_copy(workdir) as folder:
        rows = read_rows(folder, step) if (folder / METRICS).is_file() else []
    return rows[-1] if rows and rows[-1]["step"] == step else {}


def mean_metrics(row: Row) -> Row:
    """Extract the averaged model's held-out metrics from a logged record."""
    return {name: row[f"eval/mean/{name}"] for name in report.eval_metric_names(row)}


def make_figures(step: int, metrics: Row, row: Row, computed: Row, consensus_distance: float) -> Figures:
    """Combine the metrics of an exported model with those of its workers, for the model card.

    `metrics` may be empty. The workers' metrics come from the logged `row` if it has them, and else from `computed`.
    """
    if "eval/workers/loss" in row:
        workers, source = row, f"from the run's `{METRICS}`"
        if SAMPLE_SIZE in row:
            source += f", estimated from {row[SAMPLE_SIZE]} examples"
    else:
        workers, source = computed, "computed from the checkpoint" if computed else "not known"
    workers = workers | {"consensus_distance": consensus_distance}
    return Figures(step, metrics.get("accuracy"), metrics.get("loss", math.nan), workers, source, metrics)
