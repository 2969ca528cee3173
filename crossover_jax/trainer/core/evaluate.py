"""Loss and metrics of the averaged model and of the workers' own models."""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple, Protocol

import jax
import jax.numpy as jnp
import ml_collections
import numpy as np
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
from crossover_jax.trainer.task import LossFunction, Task, Variables
from crossover_jax.trainer.tasks import builtin
from crossover_jax.trainer.tasks.loss import Totals, totals

PyTree = Any
Row = dict[str, float]
# (params, model_state, images) -> logits
Predict = Callable[[PyTree, PyTree, jax.Array], jax.Array]
Scores = Callable[[Mapping[str, float]], Mapping[str, float]]


class Evaluable(Protocol):
    """What evaluation needs of a `program.Program`."""

    @property
    def algorithm(self) -> Algorithm: ...

    @property
    def specs(self) -> TrainState | None: ...

    @property
    def task(self) -> Task: ...


class Stages(NamedTuple):
    """The programs of an evaluation, jitted or compiled. A model is `(params, model_state)`."""

    models: Any  # state -> the workers' models
    average: Any  # models -> the averaged model
    distances: Any  # the workers' parameters -> consensus distances
    of_mean: Any  # (averaged model, frozen, (examples, mask)) -> totals
    of_workers: Any  # the same for the workers' models, `[workers]`; None if only the averaged model is evaluated


class Evaluator:
    """Evaluates a run's state on all of a data set. Each process reads only the examples that its devices hold."""

    def __init__(
        self,
        stages: Stages,
        workers: Mesh | int,
        dataset: data.Split,
        batch_size: int,
        num_threads: int | None,
        frozen: PyTree = None,
        scores: Scores | None = None,
    ):
        self.stages = stages
        self.sharding = _batch_sharding(workers)
        self.dataset = dataset
        self.batch_size = batch_size
        self.num_threads = num_threads
        self.frozen = frozen
        self.scores = scores

    def __call__(self, step: int, state: TrainState, between_batches: Callable[[], object] = lambda: None) -> Row:
        """The metrics, with the keys of `metrics.jsonl`. All processes must call it. Raises `Diverged`, naming `step`.

        `between_batches` is called before each batch, equally often on all processes. It may raise to end the
        evaluation; no thread is left then.
        """
        rows = local_rows(self.sharding, self.batch_size)
        local = data.masked_batches(self.dataset, batch_size=self.batch_size, rows=rows, num_threads=self.num_threads)

        def placed() -> Iterator[PyTree]:
            for batch in local:
                between_batches()
                yield self._place(batch)

        with contextlib.closing(local):
            return _evaluate(self.stages, step, state, placed(), self.frozen, self.scores)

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
        of_mean = jitted.of_mean.lower(average.out_info, self.frozen, batch).compile()
        of_workers = None
        if jitted.of_workers is not None:
            of_workers = jitted.of_workers.lower(own, self.frozen, batch).compile()
        self.stages = Stages(models, average, distances, of_mean, of_workers)
        return self.stages

    def batch_shapes(self) -> PyTree:
        """Shapes, dtypes and shardings of one batch and its mask."""
        shapes = self.dataset.shapes(self.batch_size), jax.ShapeDtypeStruct((self.batch_size,), np.bool_)
        return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=self.sharding), shapes)

    def _place(self, batch: PyTree) -> PyTree:
        sharding = self.sharding
        if sharding is None:
            return jax.device_put(batch)

        def place(x: np.ndarray) -> jax.Array:
            return jax.make_array_from_process_local_data(sharding, x, (self.batch_size, *x.shape[1:]))

        with jax.transfer_guard_host_to_device("allow"):  # these transfers are intended
            return jax.tree.map(place, batch)


def make_evaluator(
    config: ml_collections.ConfigDict,
    program: Evaluable,
    workers: Mesh | int,
    dataset: data.Split,
    *,
    frozen: PyTree = None,
    each: bool = True,
) -> Evaluator:
    """The evaluation of a run on `dataset`. `each=False` evaluates only the averaged model.

    `frozen` are the task's frozen variables on the devices, or their shapes if the evaluation is only compiled.
    """
    task = program.task
    stages = _stages(task.loss, program.algorithm, workers, program.specs, each)
    return Evaluator(stages, workers, dataset, config.eval_batch_size, config.dataset.num_threads, frozen, task.scores)


def make_evaluate(
    predict: Predict, algorithm: Algorithm, workers: Mesh | int, specs: TrainState | None = None, *, each: bool = True
) -> Callable[[int, TrainState, Iterable[PyTree]], Row]:
    """For a classifier, a function `(step, state, batches) -> metrics`, with the keys of `metrics.jsonl`.

    Batches are numpy arrays `image`, `label` and `mask` (which examples count), `[rows, ...]`, the same for all
    workers. The averaged model has the averages of the workers' parameters and of their BatchNorm statistics. On a
    mesh, the number of rows must be a multiple of the devices that share them; `specs` says how the state is sharded
    inside a worker. `each=False` evaluates only the averaged model, which is faster by a factor of the number of
    workers. The function raises `Diverged`, naming `step`.
    """

    def apply(params: PyTree, model_state: PyTree, image: jax.Array, **_: Any) -> tuple[jax.Array, PyTree]:
        return predict(params, model_state, image), model_state

    stages = _stages(builtin.Classification(apply), algorithm, workers, specs, each)
    sharding = _batch_sharding(workers)
    place = jax.device_put if sharding is None else partial(processes.place, sharding=sharding)

    def evaluate(step: int, state: TrainState, batches: Iterable[PyTree]) -> Row:
        return _evaluate(stages, step, state, ((batch, batch["mask"]) for batch in map(place, batches)))

    return evaluate


def on_split(evaluate: Callable, dataset: data.Dataset, batch_size: int) -> Callable[[int, TrainState], Row]:
    """What `make_evaluate` returns, on all of `dataset`. For text, rows also have `bits_per_byte`."""

    def evaluate_all(step: int, state: TrainState) -> Row:
        row = evaluate(step, state, data.eval_batches(dataset, batch_size=batch_size))
        if dataset.name == "text":
            row |= builtin.bits_per_byte({"loss": row["eval/mean/loss"]})
        return row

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
    loss: LossFunction, algorithm: Algorithm, workers: Mesh | int, specs: TrainState | None, each: bool
) -> Stages:
    def of_model(model: tuple[PyTree, PyTree], frozen: PyTree, batch: tuple[PyTree, jax.Array]) -> Totals:
        return totals(loss, Variables(*model, frozen), *batch)

    models = per_worker(
        lambda s: (algorithm.model(s.params, s.algorithm), s.model_state),
        workers,
        out_specs=None if specs is None else (specs.params, specs.model_state),
        donate=False,
    )
    if not each:
        of_workers = None
    elif isinstance(workers, int):
        of_workers = jax.jit(lambda models, frozen, batch: lax.map(lambda own: of_model(own, frozen, batch), models))
    else:
        of_workers = jax.jit(partial(_around_the_ring, of_model, workers))
    return Stages(models, jax.jit(mean_over_workers), _distances, jax.jit(of_model), of_workers)


def _around_the_ring(of_model: Callable, mesh: Mesh, models: PyTree, frozen: PyTree, batch: PyTree) -> Totals:
    """Every worker's totals on the whole batch. Each starts with its part, and the parts go round in a ring.

    A device therefore holds as many examples at a time as for the averaged model, however many workers there are.
    """
    num_workers = mesh.shape["worker"]
    ring = [(worker, (worker + 1) % num_workers) for worker in range(num_workers)]

    def of_one(model: PyTree, frozen: PyTree, part: PyTree) -> PyTree:
        def turn(part: PyTree, _: None) -> tuple[PyTree, PyTree]:
            return lax.ppermute(part, "worker", ring), of_model(model, frozen, part)

        _, of_parts = lax.scan(turn, part, length=num_workers)
        return jax.tree.map(lambda x: x.sum(0), of_parts)

    parts = deal_out(batch, num_workers)
    parts = lax.with_sharding_constraint(parts, NamedSharding(mesh, P("worker", batch_axes(mesh))))
    return per_worker(of_one, mesh, replicated="frozen", donate=False)(models, frozen, parts)


def _evaluate(
    stages: Stages,
    step: int,
    state: TrainState,
    batches: Iterable[PyTree],
    frozen: PyTree = None,
    scores: Scores | None = None,
) -> Row:
    """The metrics of `state` on batches that are on the devices."""
    own = stages.models(state)
    averaged = stages.average(own)
    sums = None
    for batch in batches:
        # Wait one batch late. Some of XLA:CPU's devices wait for the others in a sum. With dozens of programs
        # queued, the last device never starts, and after 40 s the process aborts.
        jax.block_until_ready(sums)
        of_each = None if stages.of_workers is None else stages.of_workers(own, frozen, batch)
        more = (stages.of_mean(averaged, frozen, batch), of_each)
        sums = more if sums is None else _add(sums, more)
    distances = stages.distances(own[0])
    of_mean, of_each = processes.fetch(sums)
    _check_finite(step, of_mean, of_each)
    means = {name: float(total / of_mean.weight) for name, total in _by_name(of_mean).items()}
    row = {f"eval/mean/{name}": mean for name, mean in means.items()}
    if of_each is not None:
        for name, each in _by_name(of_each).items():
            row[f"eval/workers/{name}"] = float(each.mean() / of_mean.weight)
            row[f"eval/workers/{name}_min"] = float(each.min() / of_mean.weight)
            row[f"eval/workers/{name}_max"] = float(each.max() / of_mean.weight)
    row |= {name: float(distance) for name, distance in jax.device_get(distances).items()}
    if scores is not None:
        row |= {name: float(score) for name, score in scores(means).items()}
    return row


def _by_name(sums: Totals) -> dict[str, Any]:
    return {**sums.metrics, "loss": sums.loss}


def _check_finite(step: int, of_mean: Totals, of_each: Totals | None) -> None:
    if not of_mean.weight > 0:
        raise ValueError(
            f"the held-out data must have a positive weight, got {of_mean.weight}: nothing in them counts."
        )
    of_workers = of_mean if of_each is None else of_each
    means: Any = {f"evaluation {name}": np.ravel(x) / of_mean.weight for name, x in _by_name(of_workers).items()}
    fetch(step, [means])
    if not np.isfinite(of_mean.loss):
        raise Diverged(
            f"evaluation loss of the averaged model is {of_mean.loss} at step {step}, but that of each worker is "
            "finite: the workers are too far apart; exchange more often, or lower `config.schedule.learning_rate`."
        )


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
