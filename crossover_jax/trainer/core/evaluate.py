"""Accuracy and loss of the averaged model and of the workers' own models."""

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, NamedTuple, Protocol

import jax
import jax.numpy as jnp
import ml_collections
import numpy as np
import optax
from jax import lax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax import Algorithm, consensus_distance, mean_over_workers, per_worker
from crossover_jax.copies import deal_out
from crossover_jax.leaves import flatten
from crossover_jax.trainer import data, processes
from crossover_jax.trainer.core.step import Diverged, TrainState, fetch
from crossover_jax.trainer.files.workdir import OF_SEGMENT
from crossover_jax.trainer.models.segments import fine

PyTree = Any
Row = dict[str, float]
# (params, model_state, images) -> logits
Predict = Callable[[PyTree, PyTree, jax.Array], jax.Array]


class Evaluable(Protocol):
    """What evaluation needs of a `program.Program`."""

    @property
    def algorithm(self) -> Algorithm: ...

    @property
    def specs(self) -> TrainState | None: ...

    def predict(self, params: PyTree, model_state: PyTree, image: jax.Array) -> jax.Array: ...


class Stages(NamedTuple):
    """The programs of an evaluation, jitted or compiled. A model is `(params, model_state)`; for totals, `_totals`."""

    models: Any  # state -> the workers' models
    average: Any  # models -> the averaged model
    distances: Any  # the workers' parameters -> consensus distances
    of_mean: Any  # (averaged model, batch) -> totals
    of_workers: Any  # (models, batch) -> totals, `[workers]`; None if only the averaged model is evaluated


class Evaluator:
    """Evaluates a run's state on all of a data set. Each process reads only the examples that its devices hold."""

    def __init__(
        self, stages: Stages, workers: Mesh | int, dataset: data.Dataset, batch_size: int, num_threads: int | None
    ):
        self.stages = stages
        self.sharding = _batch_sharding(workers)
        self.dataset = dataset
        self.batch_size = batch_size
        self.num_threads = num_threads

    def __call__(self, step: int, state: TrainState, between_batches: Callable[[], object] = lambda: None) -> Row:
        """The metrics, with the keys of `metrics.jsonl`. All processes must call it. Raises `Diverged`, naming `step`.

        `between_batches` is called before each batch, equally often on all processes. It may raise to end the
        evaluation; no thread is left then.
        """
        rows = local_rows(self.sharding, self.batch_size)
        local = data.eval_batches(self.dataset, batch_size=self.batch_size, rows=rows, num_threads=self.num_threads)

        def placed() -> Iterator[PyTree]:
            for batch in local:
                between_batches()
                yield self._place(batch)

        with contextlib.closing(local):
            return _with_bits_per_byte(_evaluate(self.stages, step, state, placed()), self.dataset)

    def compile(self, state: TrainState) -> Stages:
        """Compile for a state of these shapes and shardings, as `abstract_copies` gives them. Reads no example.

        Later calls run the compiled programs, which are also returned. Call it once at most.
        """
        batch = self.batch_shapes()
        jitted = self.stages
        models = jitted.models.lower(state).compile()
        own = models.out_info
        average = jitted.average.lower(own).compile()
        distances = jitted.distances.lower(own[0]).compile()
        of_mean = jitted.of_mean.lower(average.out_info, batch).compile()
        of_workers = None
        if jitted.of_workers is not None:
            of_workers = jitted.of_workers.lower(own, batch).compile()
        self.stages = Stages(models, average, distances, of_mean, of_workers)
        return self.stages

    def batch_shapes(self) -> dict[str, jax.ShapeDtypeStruct]:
        """Shapes, dtypes and shardings of one batch."""
        shapes = data.batch_shapes(self.dataset, self.batch_size)
        shapes["mask"] = jax.ShapeDtypeStruct((self.batch_size,), np.bool_)
        return {name: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=self.sharding) for name, x in shapes.items()}

    def _place(self, batch: PyTree) -> PyTree:
        if self.sharding is None:
            return jax.device_put(batch)
        placed = {}
        with jax.transfer_guard_host_to_device("allow"):  # these transfers are intended
            for name, x in batch.items():
                placed[name] = jax.make_array_from_process_local_data(self.sharding, x, (self.batch_size, *x.shape[1:]))
        return placed


def make_evaluator(
    config: ml_collections.ConfigDict,
    program: Evaluable,
    workers: Mesh | int,
    dataset: data.Dataset,
    *,
    each: bool = True,
) -> Evaluator:
    """The evaluation of a run on `dataset`. `each=False` evaluates only the averaged model."""
    stages = _stages(program.predict, program.algorithm, workers, program.specs, each)
    return Evaluator(stages, workers, dataset, config.eval_batch_size, config.dataset.num_threads)


def make_evaluate(
    predict: Predict, algorithm: Algorithm, workers: Mesh | int, specs: TrainState | None = None, *, each: bool = True
) -> Callable[[int, TrainState, Iterable[PyTree]], Row]:
    """A function `(step, state, batches) -> metrics`, with the keys of `metrics.jsonl`.

    Batches are numpy arrays `image`, `label` and `mask` (which examples count), `[rows, ...]`, the same for all
    workers. The averaged model has the averages of the workers' parameters and of their BatchNorm statistics. On a
    mesh, the number of rows must be a multiple of the devices that share them; `specs` says how the state is sharded
    inside a worker. `each=False` evaluates only the averaged model, which is faster by a factor of the number of
    workers. The function raises `Diverged`, naming `step`.
    """
    stages = _stages(predict, algorithm, workers, specs, each)
    sharding = _batch_sharding(workers)
    place = jax.device_put if sharding is None else partial(processes.place, sharding=sharding)

    def evaluate(step: int, state: TrainState, batches: Iterable[PyTree]) -> Row:
        return _evaluate(stages, step, state, map(place, batches))

    return evaluate


def on_split(evaluate: Callable, dataset: data.Dataset, batch_size: int) -> Callable[[int, TrainState], Row]:
    """What `make_evaluate` returns, on all of `dataset`. For text, rows also have `bits_per_byte`."""

    def evaluate_all(step: int, state: TrainState) -> Row:
        return _with_bits_per_byte(evaluate(step, state, data.eval_batches(dataset, batch_size=batch_size)), dataset)

    return evaluate_all


def batch_axes(mesh: Mesh) -> tuple[str, ...]:
    """The axes inside a worker whose devices split its examples. Devices along "tensor" work on the same ones."""
    return tuple(name for name in mesh.axis_names if name not in ("worker", "tensor"))


def local_rows(sharding: NamedSharding | None, batch_size: int) -> np.ndarray:
    """The rows of a batch that the devices of this process hold, in ascending order."""
    rows = np.arange(batch_size)
    if sharding is None:
        return rows
    held = sharding.addressable_devices_indices_map((batch_size,)).values()
    return np.unique(np.concatenate([rows[index] for index in held]))


def _batch_sharding(workers: Mesh | int) -> NamedSharding | None:
    """All workers share a batch's examples. None where one device simulates them."""
    if isinstance(workers, int):
        return None
    return NamedSharding(workers, P(("worker", *batch_axes(workers))))


def _stages(
    predict: Predict, algorithm: Algorithm, workers: Mesh | int, specs: TrainState | None, each: bool
) -> Stages:
    totals = partial(_totals, predict)
    models = per_worker(
        lambda s: (algorithm.model(s.params, s.algorithm), s.model_state),
        workers,
        out_specs=None if specs is None else (specs.params, specs.model_state),
        donate=False,
    )
    if not each:
        of_workers = None
    elif isinstance(workers, int):
        of_workers = jax.jit(lambda models, batch: lax.map(lambda own: totals(own, batch), models))
    else:
        of_workers = jax.jit(partial(_around_the_ring, totals, workers))
    return Stages(models, jax.jit(mean_over_workers), _distances, jax.jit(totals), of_workers)


def _around_the_ring(totals: Callable, mesh: Mesh, models: PyTree, batch: PyTree) -> PyTree:
    """Every worker's totals on the whole batch. Each starts with its part, and the parts go round in a ring.

    A device therefore holds as many examples at a time as for the averaged model, however many workers there are.
    """
    num_workers = mesh.shape["worker"]
    ring = [(worker, (worker + 1) % num_workers) for worker in range(num_workers)]

    def of_one(model: PyTree, part: PyTree) -> PyTree:
        def turn(part: PyTree, _: None) -> tuple[PyTree, PyTree]:
            return lax.ppermute(part, "worker", ring), totals(model, part)

        _, of_parts = lax.scan(turn, part, length=num_workers)
        return jax.tree.map(lambda x: x.sum(0), of_parts)

    parts = deal_out(batch, num_workers)
    parts = lax.with_sharding_constraint(parts, NamedSharding(mesh, P("worker", batch_axes(mesh))))
    return per_worker(of_one, mesh, donate=False)(models, parts)


def _evaluate(stages: Stages, step: int, state: TrainState, batches: Iterable[PyTree]) -> Row:
    """The metrics of `state` on batches that are on the devices."""
    own = stages.models(state)
    averaged = stages.average(own)
    sums = None
    for batch in batches:
        # Wait one batch late. Some of XLA:CPU's devices wait for the others in a sum. With dozens of programs
        # queued, the last device never starts, and after 40 s the process aborts.
        jax.block_until_ready(sums)
        of_each = None if stages.of_workers is None else stages.of_workers(own, batch)
        totals = (stages.of_mean(averaged, batch), of_each)
        sums = totals if sums is None else _add(sums, totals)
    distances = stages.distances(own[0])
    (right, loss, count), of_each = processes.fetch(sums)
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


def _with_bits_per_byte(row: Row, dataset: data.Dataset) -> Row:
    if dataset.name == "text":  # whose classes are bytes
        return row | {"bits_per_byte": row["eval/mean/loss"] / math.log(2)}
    return row


@jax.jit
def _distances(params: PyTree) -> dict[str, jax.Array]:
    """The consensus distance of the model, and of each of the paper's segments: these are the same for any cut."""
    names, leaves, _ = flatten(params)
    parts = {"consensus_distance": leaves}
    for name, leaf in zip(names, leaves, strict=True):
        parts.setdefault(OF_SEGMENT + fine(name), []).append(leaf)
    return {name: consensus_distance(part) for name, part in parts.items()}


@jax.jit
def _add(sums: PyTree, more: PyTree) -> PyTree:
    return jax.tree.map(jnp.add, sums, more)


def _totals(predict: Predict, model: tuple[PyTree, PyTree], batch: PyTree):
    """Correct answers, summed loss and number of labels of one batch, over the examples that count."""
    logits = predict(*model, batch["image"])
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch["label"])
    counts = jnp.broadcast_to(jnp.expand_dims(batch["mask"], range(1, losses.ndim)), losses.shape)
    right = (logits.argmax(-1) == batch["label"]) & counts
    return right.sum(), jnp.where(counts, losses, 0).sum(), counts.sum()
