"""Accuracy and loss of the averaged model and of the workers' own models."""

import math
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax import Algorithm, consensus_distance, mean_over_workers, per_worker
from crossover_jax.leaves import flatten
from crossover_jax.trainer import data, processes
from crossover_jax.trainer.core.step import Diverged, TrainState, fetch
from crossover_jax.trainer.files.workdir import OF_SEGMENT
from crossover_jax.trainer.models.segments import fine

PyTree = Any
# (params, model_state, images) -> logits
Predict = Callable[[PyTree, PyTree, jax.Array], jax.Array]


def make_evaluate(
    predict: Predict, algorithm: Algorithm, workers: Mesh | int, specs: TrainState | None = None, *, each: bool = True
) -> Callable[[int, TrainState, Iterable[PyTree]], dict[str, float]]:
    """A function `(step, state, batches) -> metrics`, with the keys of `metrics.jsonl`.

    Batches are numpy arrays `image`, `label` and `mask` (which examples count), `[rows, ...]`, the same for all
    workers. The averaged model has the averages of the workers' parameters and of their BatchNorm statistics. On a
    mesh, the number of rows must be a multiple of the devices that share them; `specs` says how the state is sharded
    inside a worker. `each=False` evaluates only the averaged model, which is faster by a factor of the number of
    workers. The function raises `Diverged`, naming `step`.
    """
    totals = partial(_totals, predict)
    models = per_worker(
        lambda s: (algorithm.model(s.params, s.algorithm), s.model_state),
        workers,
        out_specs=None if specs is None else (specs.params, specs.model_state),
        donate=False,
    )
    of_mean = jax.jit(totals)
    if isinstance(workers, int):
        of_workers = jax.jit(lambda models, batch: jax.lax.map(lambda own: totals(own, batch), models))
        place_for_mean = place_for_workers = jax.device_put
    else:
        of_workers = per_worker(totals, workers, replicated=(1,), donate=False)
        # All devices share the examples of the averaged model; only a worker's devices share those of its own model.
        shared = batch_axes(workers)
        place_for_mean = partial(processes.place, sharding=NamedSharding(workers, P(("worker", *shared))))
        place_for_workers = partial(processes.place, sharding=NamedSharding(workers, P(shared)))

    def evaluate(step: int, state: TrainState, batches: Iterable[PyTree]) -> dict[str, float]:
        own = models(state)
        averaged = mean_over_workers(own)
        counts: list[PyTree] = []
        for batch in batches:
            # Wait one batch late. Some of XLA:CPU's devices wait for the others in a sum. With dozens of programs
            # queued, the last device never starts, and after 40 s the process aborts.
            jax.block_until_ready(counts[-1:])
            of_each = of_workers(own, place_for_workers(batch)) if each else None
            counts.append((of_mean(averaged, place_for_mean(batch)), of_each))
        distances = _distances(own[0])
        (right, loss, count), of_each = processes.fetch(_sum(counts))
        fetch(step, [{"evaluation loss": np.ravel(loss if of_each is None else of_each[1]) / count}])
        if not np.isfinite(loss):
            raise Diverged(
                f"evaluation loss of the averaged model is {loss / count} at step {step}, but that of each worker is "
                "finite: the workers are too far apart; exchange more often, or lower `config.schedule.learning_rate`."
            )
        row = {"eval/mean/accuracy": float(right / count), "eval/mean/loss": float(loss / count)}
        if of_each is not None:
            row |= {
                "eval/workers/accuracy": float(of_each[0].mean() / count),
                "eval/workers/accuracy_min": float(of_each[0].min() / count),
                "eval/workers/accuracy_max": float(of_each[0].max() / count),
            }
        return row | {name: float(distance) for name, distance in jax.device_get(distances).items()}

    return evaluate


def on_split(
    evaluate: Callable, dataset: data.Dataset, batch_size: int
) -> Callable[[int, TrainState], dict[str, float]]:
    """What `make_evaluate` returns, on all of `dataset`. For text, rows also have `bits_per_byte`."""

    def evaluate_all(step: int, state: TrainState) -> dict[str, float]:
        row = evaluate(step, state, data.eval_batches(dataset, batch_size=batch_size))
        if dataset.name == "text":  # whose classes are bytes
            row["bits_per_byte"] = row["eval/mean/loss"] / math.log(2)
        return row

    return evaluate_all


def batch_axes(mesh: Mesh) -> tuple[str, ...]:
    """The axes inside a worker whose devices split its examples. Devices along "tensor" work on the same ones."""
    return tuple(name for name in mesh.axis_names if name not in ("worker", "tensor"))


@jax.jit
def _distances(params: PyTree) -> dict[str, jax.Array]:
    """The consensus distance of the model, and of each of the paper's segments: these are the same for any cut."""
    names, leaves, _ = flatten(params)
    parts = {"consensus_distance": leaves}
    for name, leaf in zip(names, leaves, strict=True):
        parts.setdefault(OF_SEGMENT + fine(name), []).append(leaf)
    return {name: consensus_distance(part) for name, part in parts.items()}


@jax.jit
def _sum(trees: list[PyTree]) -> PyTree:
    return jax.tree.map(lambda *x: sum(x), *trees)


def _totals(predict: Predict, model: tuple[PyTree, PyTree], batch: PyTree):
    """Correct answers, summed loss and number of labels of one batch, over the examples that count."""
    logits = predict(*model, batch["image"])
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch["label"])
    counts = jnp.broadcast_to(jnp.expand_dims(batch["mask"], range(1, losses.ndim)), losses.shape)
    right = (logits.argmax(-1) == batch["label"]) & counts
    return right.sum(), jnp.where(counts, losses, 0).sum(), counts.sum()
