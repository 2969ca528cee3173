"""Evaluates the loss and metrics of the averaged model and of the workers' own models.

`make_stages` builds the jitted programs, `Evaluator` reads the batches, and `evaluate_state` runs the programs and
returns a row, which is a dict of metrics.

Workers communicate to average their models, and never send examples. They split each batch to evaluate the averaged
model. Each worker then evaluates its own model on all examples, or on a sample. If an example's loss depends on the
rest of its batch (`is_whole`), batches are neither split nor padded: each worker gets different, complete batches.
"""

import contextlib
import math
from collections.abc import Callable, Generator, Mapping
from functools import partial
from typing import Any, NamedTuple, Protocol

import jax
import numpy as np
from jax import lax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax import Algorithm, per_worker
from crossover_jax.algorithms.algorithm import identity_model
from crossover_jax.trainer import data, processes, tasks, user_code
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.algorithms import algorithm_definition, algorithm_keys, quantized_wire
from crossover_jax.trainer.core.averaging import (
    Model,
    get_shared_weights,
    mean_and_distances,
    shared_reference,
    sum_by_segment,
)
from crossover_jax.trainer.core.metric_sums import MetricSums, merge_sums, reduce_sums, sum_metrics
from crossover_jax.trainer.core.step import Diverged, TrainState, get_platform, require_finite
from crossover_jax.trainer.core.worker_sample import SAMPLE_SIZE, Sample, extrapolate_sums, sample_for_workers
from crossover_jax.trainer.data.batches import split_off_last_batch, whole_batches
from crossover_jax.trainer.files.workdir import SEGMENT_METRIC_PREFIX
from crossover_jax.trainer.hardware.memory import bytes_per_chip
from crossover_jax.trainer.task import LossFunction, Task, Variables
from crossover_jax.workers.mesh import Workers, axis_sizes, get_mesh, stacked_shardings
from crossover_jax.workers.state import split_among_workers

PyTree = Any
Row = dict[str, float]
Scores = Callable[[Mapping[str, float]], Mapping[str, float]]
# Yields batches on the devices, as `sum_metrics` takes them, keyed by the names of their stages. The argument is the
# number of workers that split a batch. Batches for "of_workers" repeat their examples that many times, so that every
# worker sees the same ones.
Batches = Callable[[int], Generator[dict[str, PyTree], None, None]]
# Elements in a batch's largest array. With more, the activations no longer fit in the CPU cache.
CPU_BATCH_ELEMENTS = 200_704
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

    models: Any  # state -> the workers' models, if these differ from `state.params`, as in push-sum
    average: Any  # (models, None) -> the averaged model and the distances to it, if there are several workers
    rounded_average: Any  # the same for (models, reference), in a run that sends quantized weight deltas
    of_mean: Any  # (averaged model, frozen, (examples, mask)) -> totals, with a leading axis
    of_workers: Any  # the same for the workers' models, if they are evaluated; on a mesh the same program
    agreed_average: Any = None  # `average` of (models, get_shared_weights(state)), which sends no parameters


class _WeightlessSample(Exception):
    """All examples in the workers' sample have the weight zero, so the workers need the whole data set."""


class Evaluator:
    """Evaluates a run's state on all of a data set.

    Workers split each batch of `batch_size`, and the last one is padded. With `is_whole`, each call of the loss gets a
    batch of that size, or the shorter last one, in any layout. After every `agrees_every` steps, all workers have the
    same parameters. In streaming DiLoCo they never do: `exact` evaluations then average the workers, and other
    evaluations use the shared slow weights.
    """

    def __init__(
        self,
        stages: Stages,
        workers: Workers,
        dataset: data.Split,
        batch_size: int,
        num_threads: int | None,
        frozen: PyTree = None,
        scores: Scores | None = None,
        is_whole: bool = False,
        agrees_every: int | None = None,
    ):
        self.stages = stages
        self.sharding = batch_sharding(workers, is_whole)
        self.num_parts = _num_parts(workers)
        self.is_whole = is_whole
        self.dataset = dataset
        self.batch_size = batch_size
        self.num_threads = num_threads
        self.frozen = frozen
        self.scores = scores
        self.agrees_every = agrees_every
        self.sample: Sample | None = None

    def __call__(
        self,
        step: int,
        state: TrainState,
        between_batches: Callable[[], object] = lambda: None,
        exact: bool = True,
        on_mean: Callable[[Model], object] | None = None,
    ) -> Row:
        """Evaluate `state`, and return the metrics with the keys of `metrics.jsonl`.

        All processes must call it. Raises `Diverged`, naming `step`.

        `between_batches` is called before each batch, equally often on all processes. It may raise to end the
        evaluation; no thread is left then. Unless `exact`, a run that sends quantized weight deltas takes the mean
        from such deltas too, for a quarter of the bytes, or half in the default gossip, and the workers' own metrics
        are estimated from `sample`. `on_mean` is given the averaged model.
        """
        stages = self.stages._replace(rounded_average=None) if exact else self.stages
        needs_mean = exact if self.agrees_every is None else step % self.agrees_every
        if needs_mean:
            stages = stages._replace(agreed_average=None)
        evaluate = partial(evaluate_state, stages, step, state, frozen=self.frozen, scores=self.scores, on_mean=on_mean)
        if not exact and self.sample is not None:
            with contextlib.suppress(_WeightlessSample):
                return evaluate(partial(self._batches, between_batches, self.sample)) | {SAMPLE_SIZE: len(self.sample)}
        return evaluate(partial(self._batches, between_batches, None))

    def round_down_to_sync(self, progress: float) -> float:
        """Round `progress` down to a step after which all workers are equal, if the algorithm has such steps."""
        return progress if self.agrees_every is None else progress - progress % self.agrees_every

    def at_start(self, state: TrainState, between_batches: Callable[[], object] = lambda: None) -> Row:
        """Evaluate the initial model. The workers are still equal, so no mean is sent."""
        models = _get_models(self.stages, state)
        if self.sharding is None and _count_models(models) > 1:
            models = _take_first_worker(models)
        batches = self._read(between_batches, self.dataset, 1, "of_mean")
        sums = _sum_over_batches({"of_mean": partial(self.stages.of_mean, models, self.frozen)}, batches)
        mean_totals = reduce_sums(sums["of_mean"])
        _check_finite(0, mean_totals, None)
        return _mean_model_metrics(mean_totals, None)

    def compile(self, state: TrainState, compiler_options: dict[str, Any] | None = None) -> Stages:
        """Compile for a state of these shapes and shardings, as `abstract_copies` gives them. Reads no example.

        Later calls run the compiled programs, which are also returned. Call it once at most.
        """

        def compile_stage(stage: Any, *arguments: PyTree) -> Any:
            return None if stage is None else stage.lower(*arguments).compile(compiler_options)

        jitted = self.stages
        batch = self.batch_shapes()
        to_models = compile_stage(jitted.models, state)
        models = (state.params, state.model_state) if to_models is None else to_models.out_info
        average = compile_stage(jitted.average, models, None)
        rounded_average = compile_stage(jitted.rounded_average, models, shared_reference(state))
        agreed_average = compile_stage(jitted.agreed_average, models, get_shared_weights(state))
        mean = models if average is None else average.out_info[0]
        of_mean = of_workers = compile_stage(jitted.of_mean, mean, self.frozen, batch)
        if jitted.of_workers is not jitted.of_mean:
            of_workers = compile_stage(jitted.of_workers, models, self.frozen, batch)
        stages = Stages(to_models, average, rounded_average, of_mean, of_workers, agreed_average)
        # A shorter last batch needs programs of its own. For the full ones, `jit` finds those that were just compiled.
        self.stages = stages._replace(of_mean=jitted.of_mean, of_workers=jitted.of_workers) if self.is_whole else stages
        return stages

    def memory(self, state: TrainState, compiler_options: dict[str, Any] | None = None) -> tuple[int, int]:
        """Compile the evaluation, and return a device's peak bytes: the temporaries, and the total with the state."""
        stages = self.compile(state, compiler_options)
        held = bytes_per_chip((state, self.frozen, self.batch_shapes()))
        held += bytes_per_chip([stage.out_info for stage in (stages.models, stages.average) if stage is not None])
        temporary = max(stage.memory_analysis().temp_size_in_bytes for stage in stages if stage is not None)
        return temporary, held + temporary

    def batch_shapes(self) -> PyTree:
        """Return an abstract batch with its mask and, if `is_whole`, the indices of its examples."""
        size = self._whole_spans(self.dataset)[0][1] if self.is_whole else self.batch_size
        shapes = [self.dataset.shapes(size), jax.ShapeDtypeStruct((size,), np.bool_)]
        if self.is_whole:
            shapes.append(jax.ShapeDtypeStruct((size,), np.int32))
        return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=self.sharding), tuple(shapes))

    def _whole_spans(self, examples: data.Split) -> list[tuple[range, int]]:
        """Return `(example indices, rows per program call)` for the full batches, and for a shorter last batch.

        In a call, every worker of a mesh has a batch of its own.
        """
        return [(span, self.num_parts * size) for span, size in split_off_last_batch(len(examples), self.batch_size)]

    def _batches(
        self, between_batches: Callable[[], object], sample: Sample | None, repeats: int
    ) -> Generator[dict[str, PyTree], None, None]:
        """Yield all batches of one evaluation, each keyed by the names of the programs that take it."""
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
        """Yield the batches of one pass over `examples` on the devices, with their rows tiled `repeats` times."""
        for span, num_rows in self._whole_spans(examples) if self.is_whole else [(None, self.batch_size)]:
            size = num_rows // repeats
            rows, tiling = np.unique(local_rows(self.sharding, num_rows) % size, return_inverse=True)
            read = data.masked_batches if span is None else partial(whole_batches, span=span)
            with contextlib.closing(read(examples, batch_size=size, rows=rows, num_threads=self.num_threads)) as local:
                for batch in local:
                    between_batches()
                    yield dict.fromkeys(
                        stages, self._place(batch if repeats == 1 else take_rows(batch, tiling), num_rows)
                    )

    def _place(self, batch: PyTree, num_rows: int) -> PyTree:
        """Turn this process's rows of a batch into global arrays on the devices."""
        sharding = self.sharding
        if sharding is None:
            return jax.device_put(batch)

        def place(x: np.ndarray) -> jax.Array:
            return jax.make_array_from_process_local_data(sharding, x, (num_rows, *x.shape[1:]))

        with jax.transfer_guard_host_to_device("allow"):  # these transfers are intended
            return jax.tree.map(place, batch)


def make_evaluator(
    config: Plan,
    program: Evaluable,
    workers: Workers,
    dataset: data.Split,
    *,
    frozen: PyTree = None,
    each: bool = True,
) -> Evaluator:
    """Build the evaluator of a run on `dataset`. `each=False` evaluates only the averaged model.

    `frozen` are the task's frozen variables on the devices, or their shapes if the evaluation is only compiled.
    """
    task = program.task
    stages = make_stages(task.loss, program.algorithm, workers, program.specs, each and config.eval_workers)
    # We do not know the wire of a user's algorithm, but a reference serves only quantized messages.
    is_quantized = quantized_wire(config) is not None or user_code.is_user_code(config.algorithm)
    if is_quantized and stages.average is not None and shared_reference(program.shapes) is not None:
        stages = stages._replace(rounded_average=stages.average)
    definition = algorithm_definition(config)
    agrees_every = definition.agrees_every(algorithm_keys(config))
    if definition.sends_gradients and task.writes_params:
        agrees_every = None
    if agrees_every is not None:
        agrees_every = math.lcm(agrees_every, config.period)  # the loop sees no step inside a period
    if agrees_every is not None or definition.streams(algorithm_keys(config)):
        stages = stages._replace(agreed_average=stages.average)
    is_whole = bool(task.couples_examples)
    multiple = 1 if is_whole else _num_parts(workers)  # workers that share a device need not divide the config's size
    batch_size = multiple * math.ceil(config.eval_batch_size / multiple)
    num_threads = config.dataset.num_threads
    return Evaluator(stages, workers, dataset, batch_size, num_threads, frozen, task.scores, is_whole, agrees_every)


def evaluator_for_training(config: Plan, program: Evaluable, workers: Workers, frozen: PyTree) -> Evaluator:
    """Build the training loop's evaluator, with a sample and a batch size that suit the actual data and devices.

    `crossover-jax plan` has no real data or devices, so it uses `make_evaluator`.
    """
    task = program.task
    evaluator = make_evaluator(config, program, workers, task.eval_data, frozen=frozen)
    if config.eval_workers and config.sample_eval_workers:
        unit = evaluator.batch_size if evaluator.is_whole else 1
        evaluator.sample = sample_for_workers(task.eval_data, config.num_workers, task.mean_weight or 1, unit)
    if not tasks.get_task_kind(config).is_user_code:  # our own losses give the same in batches of any size
        num_shards = _num_parts(workers)
        if isinstance(workers, Mesh):
            num_shards = workers.size // workers.shape.get("tensor", 1)
        elif get_platform(workers) == "cpu":
            example_size = max(leaf.size for leaf in jax.tree.leaves(task.eval_data.shapes(1)))
            in_cache = max(CPU_BATCH_ELEMENTS // example_size, MIN_CPU_BATCH)
            # Workers on one CPU device run one after another, so each may fill the cache.
            evaluator.batch_size = num_shards * min(config.eval_batch_size, in_cache)
        evaluator.batch_size = _even_batch_size(len(task.eval_data), evaluator.batch_size, num_shards)
    return evaluator


def _num_parts(workers: Workers) -> int:
    """Return into how many parts a batch is split: one per worker, or one if a single device simulates them."""
    return 1 if get_mesh(workers) is None else axis_sizes(workers, "worker")[0]


def _even_batch_size(num_examples: int, limit: int, multiple: int) -> int:
    """Shrink the batch size `limit` as far as possible without adding a batch, to waste less compute on padding.

    >>> _even_batch_size(2, 32, 1), _even_batch_size(33, 32, 1), _even_batch_size(33, 32, 8)
    (2, 17, 24)
    """
    num_batches = math.ceil(num_examples / limit)
    return multiple * math.ceil(num_examples / (num_batches * multiple))


def batch_axes(mesh: Mesh) -> tuple[str, ...]:
    """Return the mesh axes that split a worker's batch. Devices along "tensor" work on the same examples."""
    return tuple(name for name in mesh.axis_names if name not in ("worker", "tensor"))


def local_rows(sharding: NamedSharding | None, batch_size: int) -> np.ndarray:
    """Return the indices of a batch's rows that the devices of this process hold, in ascending order."""
    rows = np.arange(batch_size)
    if sharding is None:
        return rows
    held = sharding.addressable_devices_indices_map((batch_size,)).values()
    return np.unique(np.concatenate([rows[index] for index in held]))


def batch_sharding(workers: Workers, is_whole: bool = False) -> NamedSharding | None:
    """Return the sharding that splits an evaluation batch among all workers, or None if one device simulates them.

    With `is_whole`, the batch size may not be divisible by a worker's number of devices. Each device then receives the
    worker's entire batch, and the jitted program shards it.
    """
    mesh = get_mesh(workers)
    if mesh is None:
        return None
    return NamedSharding(mesh, P("worker") if is_whole else P(("worker", *batch_axes(mesh))))


def take_rows(batch: PyTree, rows: np.ndarray) -> PyTree:
    return jax.tree.map(lambda x: x[rows], batch)


def make_stages(
    loss: LossFunction, algorithm: Algorithm, workers: Workers, specs: TrainState | None, each: bool
) -> Stages:
    """Build the jitted programs that average the workers and evaluate a batch; with `each`, on every worker's model."""

    def get_model(state: TrainState) -> Model:
        return algorithm.model(state.params, state.algorithm), state.model_state

    def evaluate_batch(model: Model, frozen: PyTree, batch: tuple[PyTree, ...]) -> MetricSums:
        return sum_metrics(loss, Variables(*model, frozen), *batch)

    model_specs = None if specs is None else (specs.params, specs.model_state)
    models = None
    if algorithm.model is not identity_model:
        models = per_worker(get_model, workers, out_specs=model_specs, donate=False)
    average = partial(mean_and_distances, workers=workers, specs=specs)
    (num_workers,) = axis_sizes(workers, "worker")
    if get_mesh(workers) is not None:
        average = jax.jit(average, out_shardings=stacked_shardings(workers, (model_specs, None), "worker"))
        of_mean = of_workers = jax.jit(partial(_evaluate_on_mesh, evaluate_batch, workers))
    else:
        average = jax.jit(average)
        of_mean = jax.jit(partial(_evaluate_sequentially, evaluate_batch))
        of_workers = of_mean if workers == 1 else jax.jit(partial(_evaluate_sequentially, evaluate_batch))
    return Stages(models, average if num_workers > 1 else None, None, of_mean, of_workers if each else None)


def _evaluate_on_mesh(
    evaluate_batch: Callable, workers: Workers, models: Model, frozen: PyTree, batch: PyTree
) -> MetricSums:
    """Evaluate each worker's model on its own part of the batch, without communication between workers."""
    mesh = get_mesh(workers)
    assert mesh is not None
    parts = split_among_workers(batch, _num_parts(workers))
    parts = lax.with_sharding_constraint(parts, NamedSharding(mesh, P("worker", batch_axes(mesh))))
    return per_worker(evaluate_batch, workers, replicated="frozen", donate=False)(models, frozen, parts)


def _evaluate_sequentially(evaluate_batch: Callable, models: Model, frozen: PyTree, batch: PyTree) -> MetricSums:
    """Evaluate one model after another on the whole batch, on one device."""
    if _count_models(models) == 1:  # a loop would copy the model
        return jax.tree.map(lambda x: x[None], evaluate_batch(jax.tree.map(lambda x: x[0], models), frozen, batch))
    return lax.map(lambda model: evaluate_batch(model, frozen, batch), models)


def _count_models(models: Model) -> int:
    return len(jax.tree.leaves(models)[0])


def _sum_over_batches(
    programs: Mapping[str, Callable], batches: Generator[dict[str, PyTree], None, None]
) -> dict[str, MetricSums]:
    """Run each evaluation program on its batches, and return the summed metrics on the host."""
    sums = {}
    with contextlib.closing(batches):
        for batch in batches:
            # Wait for the previous batch, to keep the queue short. On XLA:CPU, devices block each other in a reduction.
            # With dozens of programs queued, the last device never starts, and after 40 s the process aborts.
            jax.block_until_ready(sums)
            for name, program in programs.items():
                if name in batch:
                    batch_sums = program(batch[name])
                    sums[name] = merge_sums(sums[name], batch_sums) if name in sums else batch_sums
    return processes.fetch(sums)


def evaluate_state(
    stages: Stages,
    step: int,
    state: TrainState,
    batches: Batches,
    frozen: PyTree = None,
    scores: Scores | None = None,
    on_mean: Callable[[Model], object] | None = None,
) -> Row:
    """Return the metrics of the averaged model and of the workers' models, and their consensus distance."""
    mean = models = _get_models(stages, state)
    squares = np.zeros(len(jax.tree.leaves(models[0])))
    if stages.average is not None:
        if stages.agreed_average is not None:
            mean, distances = stages.agreed_average(models, get_shared_weights(state))
        elif stages.rounded_average is None:
            mean, distances = stages.average(models, None)
        else:
            mean, distances = stages.rounded_average(models, shared_reference(state))
        squares = processes.fetch(distances).mean(0, dtype=np.float64)
    if on_mean is not None:
        on_mean(mean)
    programs = {"of_mean": partial(stages.of_mean, mean, frozen)}
    programs["of_mean_on_sample"] = programs["of_mean"]
    repeats = 1
    if stages.of_workers is not None and stages.average is not None:  # a single worker is the averaged model
        programs["of_workers"] = partial(stages.of_workers, models, frozen)
        repeats = _count_models(mean)
    sums = _sum_over_batches(programs, batches(repeats))
    mean_totals = reduce_sums(sums["of_mean"])
    worker_totals = None if stages.of_workers is None else sums.get("of_workers", sums["of_mean"])
    _check_finite(step, mean_totals, worker_totals)
    if "of_mean_on_sample" in sums and worker_totals is not None:
        on_sample = reduce_sums(sums["of_mean_on_sample"])
        if not on_sample.weight > 0:
            raise _WeightlessSample
        worker_totals = extrapolate_sums(worker_totals, on_sample, mean_totals)
    row = _mean_model_metrics(mean_totals, scores)
    if worker_totals is not None:
        for name, worker_sums in worker_totals.sums.items():
            row[f"eval/workers/{name}"] = float(worker_sums.mean() / mean_totals.weight)
            row[f"eval/workers/{name}_min"] = float(worker_sums.min() / mean_totals.weight)
            row[f"eval/workers/{name}_max"] = float(worker_sums.max() / mean_totals.weight)
    row["consensus_distance"] = math.sqrt(squares.sum())
    return row | {
        SEGMENT_METRIC_PREFIX + name: math.sqrt(square) for name, square in sum_by_segment(models[0], squares).items()
    }


def _get_models(stages: Stages, state: TrainState) -> Model:
    """Return all workers' parameters, as `algorithm.model` gives them, and their model states."""
    return (state.params, state.model_state) if stages.models is None else stages.models(state)


def _mean_model_metrics(mean_totals: MetricSums, scores: Scores | None) -> Row:
    """Turn the averaged model's sums into the metrics "eval/mean/...", and add the task's scores."""
    means = mean_totals.means()
    row = {f"eval/mean/{name}": mean for name, mean in means.items()}
    if scores is not None:
        row |= {name: float(score) for name, score in scores(means).items()}
    return row


def _check_finite(step: int, mean_totals: MetricSums, worker_totals: MetricSums | None) -> None:
    """Raise `Diverged` if an evaluation loss is not finite, and `ValueError` if no example has any weight."""
    if not mean_totals.weight > 0:
        raise ValueError(
            f"the held-out data must have a positive weight, got {mean_totals.weight}: nothing in them counts."
        )
    losses = {"evaluation loss": np.reshape((worker_totals or mean_totals).sums["loss"], (1, -1)) / mean_totals.weight}
    require_finite(step, losses, list(losses))
    if not np.isfinite(loss := mean_totals.sums["loss"]):
        raise Diverged(
            f"evaluation loss of the averaged model is {loss} at step {step}, but that of each worker is "
            "finite: the workers are too far apart; exchange more often, or lower `config.schedule.learning_rate`."
        )


@jax.jit
def _take_first_worker(models: Model) -> Model:
    return jax.tree.map(lambda x: x[:1], models)
