"""Loss and metrics of the averaged model and of the workers' own models.

Only the mean crosses the links between workers. They share the examples for the averaged model, and each reads all of
them for its own, or a sample.
"""

import contextlib
import math
from collections.abc import Callable, Generator, Iterable, Mapping
from functools import partial
from typing import Any, NamedTuple, Protocol

import jax
import jax.numpy as jnp
import ml_collections
import numpy as np
from jax import lax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax import Algorithm, per_worker
from crossover_jax.algorithms.algorithm import params_as_they_are
from crossover_jax.trainer import data, processes, user_code
from crossover_jax.trainer.core.algorithms import narrow_wire
from crossover_jax.trainer.core.averaging import Model, by_segment, mean_and_distances, shared_reference
from crossover_jax.trainer.core.step import Diverged, TrainState, fetch
from crossover_jax.trainer.core.worker_sample import SAMPLE_SIZE, Sample, estimated_totals, sample_for_workers
from crossover_jax.trainer.files.workdir import OF_SEGMENT
from crossover_jax.trainer.hardware.memory import bytes_per_chip
from crossover_jax.trainer.task import LossFunction, Task, Variables
from crossover_jax.trainer.tasks import builtin
from crossover_jax.trainer.tasks.loss import Totals, totals
from crossover_jax.workers.mesh import shardings_of
from crossover_jax.workers.state import deal_out

PyTree = Any
Row = dict[str, float]
# (params, model_state, images) -> logits
Predict = Callable[[PyTree, PyTree, jax.Array], jax.Array]
Scores = Callable[[Mapping[str, float]], Mapping[str, float]]
# Yields batches on the devices, `(examples, mask)`, by the names of the stages that take them. With the argument k,
# those for "of_workers" consist of k equal parts, one for each of the workers that share a batch.
Batches = Callable[[int], Generator[dict[str, PyTree], None, None]]
CPU_BATCH_ELEMENTS = 256 * 28 * 28  # of its images: the activations of a larger batch leave the processor's cache
MIN_CPU_BATCH = 8


class Evaluable(Protocol):
    """What evaluation needs of a `program.Program`."""

    @property
    def algorithm(self) -> Algorithm: ...

    @property
    def shapes(self) -> TrainState: ...

    @property
    def specs(self) -> TrainState | None: ...

    @property
    def task(self) -> Task: ...


class Stages(NamedTuple):
    """The programs of an evaluation, jitted or compiled; None for one that is not needed."""

    models: Any  # state -> the workers' models, if these are not its parameters
    average: Any  # (models, None) -> the averaged model and the distances to it, if there are several workers
    rounded_average: Any  # the same of (models, reference), in a run that sends differences on a narrow wire
    of_mean: Any  # (averaged model, frozen, (examples, mask)) -> totals, with a leading axis
    of_workers: Any  # the same for the workers' models, if they are evaluated; on a mesh the same program


class _WeightlessSample(Exception):
    """Nothing in the workers' sample counts, so they need all examples."""


class Evaluator:
    """Evaluates a run's state on all of a data set."""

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
        self.sample: Sample | None = None

    def __call__(
        self, step: int, state: TrainState, between_batches: Callable[[], object] = lambda: None, exact: bool = True
    ) -> Row:
        """The metrics, with the keys of `metrics.jsonl`. All processes must call it. Raises `Diverged`, naming `step`.

        `between_batches` is called before each batch, equally often on all processes. It may raise to end the
        evaluation; no thread is left then. Unless `exact`, a run that sends differences on a narrow wire takes the mean
        from rounded differences, for a quarter of the bytes, and the workers' own metrics are estimated from `sample`.
        """
        stages = self.stages._replace(rounded_average=None) if exact else self.stages
        evaluate = partial(_evaluate, stages, step, state, frozen=self.frozen, scores=self.scores)
        if not exact and self.sample is not None:
            with contextlib.suppress(_WeightlessSample):
                return evaluate(partial(self._batches, between_batches, self.sample)) | {SAMPLE_SIZE: len(self.sample)}
        return evaluate(partial(self._batches, between_batches, None))

    def at_start(self, state: TrainState, between_batches: Callable[[], object] = lambda: None) -> Row:
        """The metrics "eval/mean/..." of workers that are still equal, so that no mean is sent."""
        models = _models_of(self.stages, state)
        if self.sharding is None and _count(models) > 1:
            models = _first_worker(models)
        batches = self._read(between_batches, self.dataset, 1, "of_mean")
        sums = _summed({"of_mean": partial(self.stages.of_mean, models, self.frozen)}, batches)
        of_mean = jax.tree.map(np.sum, sums["of_mean"])
        _check_finite(0, of_mean, None)
        return _mean_row(of_mean, None)

    def compile(self, state: TrainState) -> Stages:
        """Compile for a state of these shapes and shardings, as `abstract_copies` gives them. Reads no example.

        Later calls run the compiled programs, which are also returned. Call it once at most.
        """

        def compiled(stage: Any, *arguments: PyTree) -> Any:
            return None if stage is None else stage.lower(*arguments).compile()

        jitted = self.stages
        batch = self.batch_shapes()
        to_models = compiled(jitted.models, state)
        models = (state.params, state.model_state) if to_models is None else to_models.out_info
        average = compiled(jitted.average, models, None)
        rounded_average = compiled(jitted.rounded_average, models, shared_reference(state))
        mean = models if average is None else average.out_info[0]
        of_mean = of_workers = compiled(jitted.of_mean, mean, self.frozen, batch)
        if jitted.of_workers is not jitted.of_mean:
            of_workers = compiled(jitted.of_workers, models, self.frozen, batch)
        self.stages = Stages(to_models, average, rounded_average, of_mean, of_workers)
        return self.stages

    def memory(self, state: TrainState) -> tuple[int, int]:
        """`compile`, and return a device's bytes at the peak: temporary ones, and all, with the state of the run."""
        stages = self.compile(state)
        held = bytes_per_chip((state, self.frozen, self.batch_shapes()))
        held += bytes_per_chip([stage.out_info for stage in (stages.models, stages.average) if stage is not None])
        temporary = max(stage.memory_analysis().temp_size_in_bytes for stage in stages if stage is not None)
        return temporary, held + temporary

    def batch_shapes(self) -> PyTree:
        """Shapes, dtypes and shardings of one batch and its mask."""
        shapes = self.dataset.shapes(self.batch_size), jax.ShapeDtypeStruct((self.batch_size,), np.bool_)
        return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=self.sharding), shapes)

    def _batches(
        self, between_batches: Callable[[], object], sample: Sample | None, repeats: int
    ) -> Generator[dict[str, PyTree], None, None]:
        read = partial(self._read, between_batches)
        examples = self.dataset
        of_mean = "of_mean"
        if sample is not None:
            yield from read(self.dataset, 1, "of_mean")
            examples = sample
            of_mean = "of_mean_on_sample"
        if repeats == 1:
            yield from read(examples, 1, of_mean, "of_workers")
        else:
            yield from read(examples, 1, of_mean)
            yield from read(examples, repeats, "of_workers")

    def _read(
        self, between_batches: Callable[[], object], examples: data.Split, repeats: int, *stages: str
    ) -> Generator[dict[str, PyTree], None, None]:
        size = self.batch_size // repeats
        rows, places = np.unique(local_rows(self.sharding, self.batch_size) % size, return_inverse=True)
        local = data.masked_batches(examples, batch_size=size, rows=rows, num_threads=self.num_threads)
        with contextlib.closing(local):
            for batch in local:
                between_batches()
                yield dict.fromkeys(stages, self._place(batch if repeats == 1 else _rows_of(batch, places)))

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
    stages = _stages(task.loss, program.algorithm, workers, program.specs, each and config.eval_workers)
    # We do not know the wire of a user's algorithm, but a reference serves only a narrow one.
    is_narrow = narrow_wire(config) is not None or user_code.is_user_code(config.algorithm)
    if is_narrow and stages.average is not None and shared_reference(program.shapes) is not None:
        stages = stages._replace(rounded_average=stages.average)
    return Evaluator(stages, workers, dataset, config.eval_batch_size, config.dataset.num_threads, frozen, task.scores)


def evaluator_for_training(
    config: ml_collections.ConfigDict, program: Evaluable, workers: Mesh | int, frozen: PyTree
) -> Evaluator:
    """`make_evaluator` with the savings that a plan cannot know, since it has neither the examples nor the devices."""
    task = program.task
    evaluator = make_evaluator(config, program, workers, task.eval_data, frozen=frozen)
    if config.eval_workers and config.sample_eval_workers:
        evaluator.sample = sample_for_workers(task.eval_data, config.num_workers, task.mean_weight or 1)
    # A user's loss may depend on its batch, as a contrastive one does.
    if isinstance(workers, int) and jax.default_backend() == "cpu" and isinstance(task.loss, builtin.Classification):
        num_images = CPU_BATCH_ELEMENTS // task.eval_data.shapes(1)["image"].size
        evaluator.batch_size = min(evaluator.batch_size, max(num_images, MIN_CPU_BATCH))
    if task.language_model is not None and config.task is None:
        num_shards = 1 if isinstance(workers, int) else workers.size // workers.shape.get("tensor", 1)
        evaluator.batch_size = _even_batch_size(len(task.eval_data), evaluator.batch_size, num_shards)
    return evaluator


def _even_batch_size(num_examples: int, limit: int, multiple: int) -> int:
    """The smallest batch that needs no more steps than `limit` does. Padding costs as much as examples do.

    >>> _even_batch_size(2, 32, 1), _even_batch_size(33, 32, 1), _even_batch_size(33, 32, 8)
    (2, 17, 24)
    """
    num_batches = math.ceil(num_examples / limit)
    return multiple * math.ceil(num_examples / (num_batches * multiple))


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
        def placed(repeats: int) -> Generator[dict[str, PyTree], None, None]:
            for batch in batches:
                masked = (batch, batch["mask"])
                if repeats == 1:
                    yield dict.fromkeys(("of_mean", "of_workers"), place(masked))
                    continue
                yield {"of_mean": place(masked)}
                for rows in np.arange(len(batch["mask"])).reshape(repeats, -1):
                    yield {"of_workers": place(_rows_of(masked, np.tile(rows, repeats)))}

        return _evaluate(stages, step, state, placed)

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


def _rows_of(batch: PyTree, rows: np.ndarray) -> PyTree:
    return jax.tree.map(lambda x: x[rows], batch)


def _stages(
    loss: LossFunction, algorithm: Algorithm, workers: Mesh | int, specs: TrainState | None, each: bool
) -> Stages:
    def model_of(state: TrainState) -> Model:
        return algorithm.model(state.params, state.algorithm), state.model_state

    def of_model(model: Model, frozen: PyTree, batch: tuple[PyTree, jax.Array]) -> Totals:
        return totals(loss, Variables(*model, frozen), *batch)

    model_specs = None if specs is None else (specs.params, specs.model_state)
    models = None
    if algorithm.model is not params_as_they_are:
        models = per_worker(model_of, workers, out_specs=model_specs, donate=False)
    average = partial(mean_and_distances, workers=workers, specs=specs)
    if isinstance(workers, Mesh):
        num_workers = workers.shape["worker"]
        average = jax.jit(average, out_shardings=shardings_of(workers, (model_specs, None), "worker"))
        of_mean = of_workers = jax.jit(partial(_on_parts, of_model, workers))
    else:
        num_workers = workers
        average = jax.jit(average)
        of_mean = jax.jit(partial(_in_turn, of_model))
        of_workers = of_mean if workers == 1 else jax.jit(partial(_in_turn, of_model))
    return Stages(models, average if num_workers > 1 else None, None, of_mean, of_workers if each else None)


def _on_parts(of_model: Callable, mesh: Mesh, models: Model, frozen: PyTree, batch: PyTree) -> Totals:
    """Every worker's totals on its part of the batch. Nothing leaves a worker."""
    parts = deal_out(batch, mesh.shape["worker"])
    parts = lax.with_sharding_constraint(parts, NamedSharding(mesh, P("worker", batch_axes(mesh))))
    return per_worker(of_model, mesh, replicated="frozen", donate=False)(models, frozen, parts)


def _in_turn(of_model: Callable, models: Model, frozen: PyTree, batch: PyTree) -> Totals:
    """Every model's totals on the whole batch, on one device."""
    if _count(models) == 1:  # a loop would copy the model
        return jax.tree.map(lambda x: x[None], of_model(jax.tree.map(lambda x: x[0], models), frozen, batch))
    return lax.map(lambda model: of_model(model, frozen, batch), models)


def _count(models: Model) -> int:
    return len(jax.tree.leaves(models)[0])


def _summed(programs: Mapping[str, Callable], batches: Generator[dict[str, PyTree], None, None]) -> dict[str, Totals]:
    sums = {}
    with contextlib.closing(batches):
        for batch in batches:
            # Wait one batch late. Some of XLA:CPU's devices wait for the others in a sum. With dozens of programs
            # queued, the last device never starts, and after 40 s the process aborts.
            jax.block_until_ready(sums)
            for name, program in programs.items():
                if name in batch:
                    more = program(batch[name])
                    sums[name] = _add(sums[name], more) if name in sums else more
    return processes.fetch(sums)


def _evaluate(
    stages: Stages, step: int, state: TrainState, batches: Batches, frozen: PyTree = None, scores: Scores | None = None
) -> Row:
    """The metrics of `state`."""
    mean = models = _models_of(stages, state)
    squares = np.zeros(len(jax.tree.leaves(models[0])))
    if stages.average is not None:
        if stages.rounded_average is None:
            mean, distances = stages.average(models, None)
        else:
            mean, distances = stages.rounded_average(models, shared_reference(state))
        squares = processes.fetch(distances).mean(0, dtype=np.float64)
    programs = {"of_mean": partial(stages.of_mean, mean, frozen)}
    programs["of_mean_on_sample"] = programs["of_mean"]
    repeats = 1
    if stages.of_workers is not None and stages.average is not None:  # a single worker is the averaged model
        programs["of_workers"] = partial(stages.of_workers, models, frozen)
        repeats = _count(mean)
    sums = _summed(programs, batches(repeats))
    of_mean = jax.tree.map(np.sum, sums["of_mean"])
    of_each = None if stages.of_workers is None else sums.get("of_workers", sums["of_mean"])
    _check_finite(step, of_mean, of_each)
    if "of_mean_on_sample" in sums and of_each is not None:
        on_sample = jax.tree.map(np.sum, sums["of_mean_on_sample"])
        if not on_sample.weight > 0:
            raise _WeightlessSample
        of_each = estimated_totals(of_each, on_sample, of_mean)
    row = _mean_row(of_mean, scores)
    if of_each is not None:
        for name, each in _by_name(of_each).items():
            row[f"eval/workers/{name}"] = float(each.mean() / of_mean.weight)
            row[f"eval/workers/{name}_min"] = float(each.min() / of_mean.weight)
            row[f"eval/workers/{name}_max"] = float(each.max() / of_mean.weight)
    row["consensus_distance"] = math.sqrt(squares.sum())
    return row | {OF_SEGMENT + name: math.sqrt(square) for name, square in by_segment(models[0], squares).items()}


def _models_of(stages: Stages, state: TrainState) -> Model:
    return (state.params, state.model_state) if stages.models is None else stages.models(state)


def _mean_row(of_mean: Totals, scores: Scores | None) -> Row:
    means = {name: float(total / of_mean.weight) for name, total in _by_name(of_mean).items()}
    row = {f"eval/mean/{name}": mean for name, mean in means.items()}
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
def _add(sums: PyTree, more: PyTree) -> PyTree:
    return jax.tree.map(jnp.add, sums, more)


@jax.jit
def _first_worker(models: Model) -> Model:
    return jax.tree.map(lambda x: x[:1], models)
