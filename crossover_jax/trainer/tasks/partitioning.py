"""Partitions a task's training data among workers by label, for non-IID training."""

import json
import pathlib

import numpy as np

from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.data.partition import Partition
from crossover_jax.trainer.data.split import stack_columns
from crossover_jax.trainer.data.streams import Ordered
from crossover_jax.trainer.files.workdir import PARTITION, rewrite, warn_on_write_error
from crossover_jax.trainer.task import Task, by_name

CHUNK = 256  # examples that are read at once for their labels
MAX_COUNTS = 2**24  # limit on the number of workers times the number of classes


def make_partition(config: Plan, task: Task) -> Partition | None:
    """Assign training examples to workers by label, as the config says; None for IID data.

    Raises `ValueError` for data without one class per example, and for streams.
    """
    kind = config.dataset.partition
    if kind == "iid":
        return None
    refusal = f"`config.dataset.partition={kind}` needs"
    if isinstance(task.train_data, Ordered):
        raise ValueError(f"{refusal} data with `len` and indexing, but `train_data` is read in its own order.")
    with processes.busy_with("reading the labels"):
        labels = _read_labels(task, refusal)
    if labels.dtype.kind == "f" and (fractions := labels[labels != np.round(labels)]).size:
        raise ValueError(f"{refusal} classes, but {task.label!r} holds {fractions[0]:g}: add a column of its bins.")
    if (num_classes := len(np.unique(labels))) < 2 or num_classes * config.num_workers > MAX_COUNTS:
        raise ValueError(
            f"{refusal} from 2 to {MAX_COUNTS // config.num_workers:,} classes, but {task.label!r} has {num_classes:,}."
        )
    alpha = config.dataset.alpha if kind == "dirichlet" else None
    partition = Partition(labels.astype(np.int64), num_workers=config.num_workers, alpha=alpha, seed=config.seed)
    largest = (partition.counts.max(1) / partition.counts.sum(1)).mean()
    processes.say(
        f"partition {kind}: {len(labels) // config.num_workers:,} examples per worker, on average {largest:.0%} of "
        f"them in one of the {num_classes:,} classes"
    )
    return partition


def write_partition(workdir: pathlib.Path, partition: Partition, task: Task) -> None:
    """Record the names of the classes, and each worker's number of examples in each."""
    name_of = dict(enumerate(task.classes))
    names = [str(name_of.get(label, label)) for label in partition.classes.tolist()]
    if processes.is_first():
        with warn_on_write_error(PARTITION):
            rewrite(workdir / PARTITION, json.dumps({"classes": names, "counts": partition.counts.tolist()}))


def _read_labels(task: Task, refusal: str) -> np.ndarray:
    """Read the class label of every training example. `refusal` begins the error message if there are none."""
    examples, name = task.train_data, str(task.label)
    shapes = by_name(examples.shapes(1))
    if name not in shapes or shapes[name].size != 1:
        scalars = [key for key, shape in shapes.items() if shape.size == 1]
        arrays = ", ".join(f"{key!r} {list(shape.shape[1:])}" for key, shape in shapes.items())
        advice = f"name it, as in `Task(label={scalars[-1]!r})`" if scalars else "add one, and name it in `Task.label`"
        raise ValueError(f"{refusal} one class for each example, as {name!r}, but they hold {arrays}: {advice}.")
    # These data sets can give their labels without decoding any image.
    if name == "label" and hasattr(examples, "labels"):
        return examples.labels()
    chunks = np.split(np.arange(len(examples)), range(CHUNK, len(examples), CHUNK))
    return np.concatenate([by_name(stack_columns(examples.read(indices, None)))[name].ravel() for indices in chunks])
