"""Builds what a config describes: mesh, model, algorithm, step and placements."""

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import grain
import jax
import jax.numpy as jnp
import ml_collections
import numpy as np
import optax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax.leaves import flatten
from crossover_jax.traced import wire_bytes
from crossover_jax.trainer import data, models, processes
from crossover_jax.trainer.core.algorithms import make_algorithm, own_keys
from crossover_jax.trainer.core.evaluate import batch_axes
from crossover_jax.trainer.core.optimizers import make_optimizer
from crossover_jax.trainer.core.step import TrainState, init_state, make_train_step

PyTree = Any


class Program(NamedTuple):
    """Everything built from a config, a data set's shapes and a mesh. Training and the preflight share it."""

    algorithm: cj.Algorithm
    apply: Callable
    leaves: list[str]  # names of the parameters, and so of a gradient's leaves
    init: Callable[[], TrainState]  # the first state of one worker
    shapes: TrainState  # of one worker's state
    specs: TrainState | None  # how it is sharded inside a worker; None if workers are simulated
    step: jax.stages.Wrapped  # all workers' (state, batch, step) -> (state, metrics), of `config.period` steps
    batch_part: Callable[[tuple[int, int]], tuple[slice, slice]]  # the part of [workers, per worker] for this process
    place_batch: Callable[[Sequence[PyTree]], PyTree]  # takes the batches of all steps in a period
    place_step: Callable[[int], jax.Array]

    def predict(self, params: PyTree, model_state: PyTree, image: jax.Array) -> jax.Array:
        """The logits, as computed in evaluation."""
        return self.apply(params, model_state, image, train=False)[0]


def make_program(
    config: ml_collections.ConfigDict,
    dataset: data.Dataset,
    workers: Mesh | int,
    num_steps: int,
    *,
    seed: int | jax.Array | None = None,
    learning_rate: jax.Array | None = None,
    optimizer: optax.GradientTransformation | None = None,
) -> Program:
    """Builds the program without computing anything. Raises `ValueError` for settings that do not fit together.

    `seed` and `learning_rate` override the config's. They may be traced, so that one compiled program serves many runs.
    `optimizer` replaces the config's, with its schedule.
    """
    seed = config.seed if seed is None else seed
    shape = {"num_classes": dataset.num_classes, "image_shape": dataset.image_shape}
    build = partial(models.build, config.model.name, seed=seed, **shape, **config.model.options)
    graphdef, params, model_state = jax.eval_shape(build)
    of_params = None if isinstance(workers, int) else param_specs(config, workers, graphdef, params, model_state)
    if optimizer is None:
        optimizer = make_optimizer(config, num_steps, learning_rate)
    algorithm = make_algorithm(config, optimizer, params, of_params)
    shapes = jax.eval_shape(partial(init_state, algorithm=algorithm), params, model_state)
    specs = None
    if of_params is not None:
        specs = TrainState(of_params, P(), cj.state_specs(shapes.algorithm, params, of_params))
    apply = make_apply(graphdef, dataset)
    loss = partial(loss_fn, apply, label_smoothing=config.label_smoothing)
    step = make_train_step(
        loss,
        algorithm,
        workers,
        seed=seed,
        micro_batches=config.micro_batches,
        specs=specs,
        period=config.period,
    )
    names, _, _ = flatten(params)

    def init() -> TrainState:
        _, params, model_state = build()
        return init_state(params, model_state, algorithm)

    return Program(algorithm, apply, names, init, shapes, specs, step, *placements(workers, config.period))


def param_specs(
    config: ml_collections.ConfigDict, mesh: Mesh, graphdef: Any, params: PyTree, model_state: PyTree
) -> PyTree:
    """Sharding of parameters inside a worker: by the model's annotations, or large leaves over the axis "fsdp"."""
    annotated = models.annotations(graphdef, params, model_state)
    if annotated is not None:
        return cj.on_mesh(annotated, mesh)
    if config.inner.tensor > 1:
        raise ValueError(
            f"`config.inner.tensor` must be 1 for {config.model.name}, which does not say how to split its layers, "
            f"got {config.inner.tensor}."
        )
    return cj.fsdp_specs(params, mesh)


def load_data(config: ml_collections.ConfigDict) -> tuple[data.Dataset, data.Dataset]:
    """The training set and the evaluation set. Raises `data.DataMissing`."""
    own = config.dataset
    load = partial(data.load, own.name, data_dir=own.data_dir, sequence=own.sequence)
    return load(own.train_split), load(own.eval_split)


def steps_of(config: ml_collections.ConfigDict, dataset: data.Dataset) -> int:
    """The number of steps of a run: `config.steps`, or `config.epochs` rounded to whole periods.

    Raises `ValueError` if `config.steps` is not a multiple of the period.
    """
    if config.steps is None:
        return config.period * max(1, round(config.epochs * (len(dataset) / config.batch_size) / config.period))
    if config.steps % config.period:
        raise ValueError(f"`config.steps` must be a multiple of `config.period` = {config.period}, got {config.steps}.")
    return config.steps


def train_batches(
    config: ml_collections.ConfigDict,
    dataset: data.Dataset,
    part: Callable[[tuple[int, int]], tuple[slice, slice]],
    start_step: int = 0,
    rollbacks: int = 0,
) -> grain.DatasetIterator:
    """This process's part of each batch, as numpy arrays `[local workers, local examples of each, ...]`.

    After each rollback from a loss that was not finite, the examples come in another order.
    """
    seed = config.seed
    if rollbacks:
        seed = int(np.random.SeedSequence((config.seed, rollbacks)).generate_state(1)[0])
    return data.train_batches(
        dataset,
        batch_size=config.batch_size,
        num_workers=config.num_workers,
        seed=seed,
        start_step=start_step,
        augment=config.dataset.augment,
        part=part((config.num_workers, config.batch_size // config.num_workers)),
        num_threads=config.dataset.num_threads,
    )


def place_workers(config: ml_collections.ConfigDict, devices: Sequence[jax.Device]) -> Mesh | int:
    """A mesh of workers, or their number if one device simulates them all.

    A worker has `config.inner.fsdp` × `config.inner.tensor` devices, times a remaining factor for data parallelism.
    Axes of size one are left out. Raises `ValueError` if the workers do not divide the devices, the inner axes do not
    divide a worker's devices, or the devices that share a batch do not divide it.
    """
    fsdp, tensor = config.inner.fsdp, config.inner.tensor
    if config.simulate == "yes" or (config.simulate == "auto" and len(devices) == 1):
        if jax.process_count() > 1:
            raise ValueError(f"`config.simulate` must be 'auto' or 'no' for many processes, got {config.simulate!r}.")
        if fsdp * tensor > 1:
            raise ValueError(
                f"`config.inner.fsdp` and `config.inner.tensor` must be 1 where workers are simulated, got {fsdp} and "
                f"{tensor}."
            )
        return config.num_workers
    each, left = divmod(len(devices), config.num_workers)
    if left:
        raise ValueError(
            f"`config.num_workers` must divide the number of devices, {len(devices)}, got {config.num_workers}: pass "
            "--config.simulate=yes, or on CPU set JAX_NUM_CPU_DEVICES to the number of workers."
        )
    shared, left = divmod(each, fsdp * tensor)
    if left:
        raise ValueError(
            f"`config.inner.fsdp` times `config.inner.tensor` must divide the {each} devices of a worker, got {fsdp} "
            f"and {tensor}."
        )
    sharing = len(devices) // tensor
    for key in ("batch_size", "eval_batch_size"):
        if config[key] % sharing:
            raise ValueError(
                f"`config.{key}` must be a multiple of the {sharing} devices that share it, got {config[key]}."
            )
    inner = {"data": shared, "fsdp": fsdp, "tensor": tensor}
    return cj.make_mesh(config.num_workers, {k: v for k, v in inner.items() if v > 1}, devices=devices)


def placements(workers: Mesh | int, period: int = 1) -> tuple[Callable, Callable, Callable]:
    """The part of `[workers, per worker]` that this process reads, and functions that place batches and the step."""

    def together(batches: Sequence[PyTree]) -> PyTree:
        if period == 1:
            return batches[0]
        return jax.tree.map(lambda *x: np.stack(x, 1), *batches)  # [workers, period, per worker, ...]

    if isinstance(workers, int):
        return (
            lambda shape: (slice(0, shape[0]), slice(0, shape[1])),
            lambda batches: jax.device_put(together(batches)),
            lambda t: jax.device_put(np.int32(t)),
        )
    spec, everywhere = P(batch_axes(workers)), NamedSharding(workers, P())
    return (
        partial(cj.local_part, workers=workers, spec=spec),
        lambda batches: cj.from_local(together(batches), workers=workers, spec=batch_spec(workers, period)),
        lambda t: processes.place(np.int32(t), everywhere),
    )


def batch_spec(mesh: Mesh, period: int) -> P:
    """Sharding of one worker's batches `[period, per worker, ...]`, or of a single batch if the period is one step."""
    return P(batch_axes(mesh)) if period == 1 else P(None, batch_axes(mesh))


def abstract_batch(config: ml_collections.ConfigDict, dataset: data.Dataset, workers: Mesh | int) -> PyTree:
    """Shapes and sharding of what `Program.place_batch` gives, to compile for without reading an example."""
    batch = data.batch_shapes(dataset, config.batch_size // config.num_workers)
    if config.period > 1:
        batch = jax.tree.map(lambda x: jax.ShapeDtypeStruct((config.period, *x.shape), x.dtype), batch)
    specs = None if isinstance(workers, int) else batch_spec(workers, config.period)
    return cj.abstract_copies(batch, workers, specs=specs)


def make_apply(graphdef: Any, dataset: data.Dataset) -> Callable:
    """`(params, model_state, image, *, train, key=None) -> (logits, model_state)` on the data set's uint8 `image`.

    Text is not normalised: its bytes are the model's tokens.
    """

    def apply(params, model_state, image, *, train, key=None):
        image = normalised(image, dataset.mean, dataset.std) if dataset.mean else image
        return models.apply(graphdef, params, model_state, image, train=train, key=key)

    return apply


def normalised(image: jax.Array, mean: Sequence[float], std: Sequence[float]) -> jax.Array:
    """Convert uint8 pixels `[rows, height, width, channels]` to float32 with mean 0 and deviation 1 per channel."""
    centre, scale = (np.asarray(x, np.float32).reshape(1, 1, 1, -1) for x in (mean, std))
    return (image.astype(jnp.float32) / 255 - centre) / scale


def loss_fn(
    apply: Callable,
    params: PyTree,
    model_state: PyTree,
    batch: PyTree,
    key: jax.Array,
    *,
    label_smoothing: float = 0.0,
):
    """Cross-entropy of one worker's batch, averaged over all labels, with the new model state and metrics.

    `label_smoothing` is the probability that is spread evenly over the other classes.
    """
    logits, model_state = apply(params, model_state, batch["image"], train=True, key=key)
    if label_smoothing:
        classes = logits.shape[-1]
        labels = jax.nn.one_hot(batch["label"], classes)
        labels = optax.smooth_labels(labels, label_smoothing * classes / (classes - 1))  # spreads it over all classes
        loss = optax.softmax_cross_entropy(logits, labels).mean()
    else:
        loss = optax.softmax_cross_entropy_with_integer_labels(logits, batch["label"]).mean()
    accuracy = (logits.argmax(-1) == batch["label"]).mean(dtype=jnp.float32)
    return loss, (model_state, {"loss": loss, "accuracy": accuracy})


def wire_bytes_per_step(algorithm: cj.Algorithm, params: PyTree, config: ml_collections.ConfigDict) -> float:
    """Bytes that a worker sends per step, from the traced program, averaged over workers and the first rounds.

    Averages over at least eight rounds, and until a reference is renewed and every exchange period has ended.
    """
    state = jax.eval_shape(algorithm.init, params)
    own = own_keys(config)
    every, renew_every = own.get("local_steps") or own.get("every") or 1, own.get("renew_every")
    every = 1 if own.get("stream") is True else every  # of `outer`; that of `crossover` is a number
    turns = math.lcm(own.get("first_every", 1), own.get("second_every", 1))  # exchanges until all periods restart
    period = math.lcm(every * turns, renew_every or 1)
    num_steps = period * math.ceil(8 * every / period)
    # Nothing is sent between two exchanges, except that a reference may be renewed there, independent of `every`.
    sending = [t for t in range(num_steps) if not (t + 1) % every or (renew_every and not (t + 1) % renew_every)]

    def sent(step: int) -> float:
        def update(params, state):
            return algorithm.update(params, state, params, step)

        return wire_bytes(update, params, state, num_workers=config.num_workers)

    return sum(map(sent, sending)) / num_steps
