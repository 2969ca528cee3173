"""Builds a run's `Program`: its algorithm, jitted training step, state shapes and shardings.

A run calls `place_workers`, `build_program` and `first_state`, in that order. A period is the `config.period` training
steps that one call of the jitted step performs.
"""

import math
from collections.abc import Callable, Mapping, Sequence, Sized
from functools import partial
from typing import Any, NamedTuple

import grain
import jax
import numpy as np
import optax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax._base.leaves import broadcast_specs, flatten
from crossover_jax.trainer import data, processes
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.algorithms import make_algorithm, make_overlapped_allreduce
from crossover_jax.trainer.core.evaluate import batch_axes
from crossover_jax.trainer.core.initialization import initialize_if_small
from crossover_jax.trainer.core.optimizers import make_optimizer
from crossover_jax.trainer.core.step import TrainState, init_state, make_train_step
from crossover_jax.trainer.data.partition import Partition
from crossover_jax.trainer.task import Task, Variables
from crossover_jax.trainer.tasks import builtin, variables
from crossover_jax.trainer.tasks.loss import training_loss
from crossover_jax.trainer.tasks.roles import with_roles
from crossover_jax.workers.mesh import SharedDevices, Workers, get_mesh
from crossover_jax.workers.specs import on_mesh

PyTree = Any


class Program(NamedTuple):
    """Everything built from a config, a task and a mesh. Training and the preflight share it."""

    algorithm: cj.Algorithm
    task: Task
    leaves: list[str]  # names of the parameters, and so of a gradient's leaves
    init: Callable[..., TrainState]  # creates one worker's initial state, from optional pretrained leaves by name
    shapes: TrainState  # of one worker's state
    specs: TrainState | None  # the state's sharding inside a worker; None if workers have no devices of their own
    frozen: PyTree  # shapes and shardings of the task's frozen variables
    step: jax.stages.Wrapped  # all workers' (state, batch, step, frozen) -> (state, metrics), of `config.period` steps
    batch_part: Callable[[tuple[int, int]], tuple[slice, slice]]  # the part of [workers, per worker] for this process
    place_batch: Callable[[Sequence[PyTree]], PyTree]  # takes the batches of all steps in a period
    place_step: Callable[[int], jax.Array]

    def place_frozen(self) -> PyTree:
        """Read the task's frozen variables onto the devices; None if it has none."""
        return jax.tree.map(variables.place, self.task.frozen, self.frozen)

    @property
    def apply(self) -> Callable:
        """The forward pass of a built-in task's model."""
        assert isinstance(self.task.loss, builtin.Classification)
        return self.task.loss.apply

    def predict(self, params: PyTree, model_state: PyTree, image: jax.Array) -> jax.Array:
        """Compute the logits of a built-in task, as evaluation does."""
        return self.apply(params, model_state, image, train=False)[0]


def make_program(config: Plan, dataset: data.Dataset, workers: Workers, num_steps: int, **overrides: Any) -> Program:
    """Build the training program for the config's built-in model on `dataset`, which need not hold its examples."""
    task = with_roles(builtin.task_on(config, dataset, dataset), config)
    return build_program(config, task, workers, num_steps, **overrides)


def build_program(
    config: Plan,
    task: Task,
    workers: Workers,
    num_steps: int,
    *,
    seed: int | jax.Array | None = None,
    learning_rate: jax.Array | None = None,
    optimizer: optax.GradientTransformation | None = None,
) -> Program:
    """Build a task's algorithm, training step and shardings from a config, without computing anything.

    Raises `ValueError` for settings that do not fit together.

    `task` is as `tasks.make_task` returns it. `seed` and `learning_rate` override the config's. They may be traced, so
    that one compiled program serves many runs. `optimizer` replaces the config's, with its schedule.
    """
    init_variables = partial(variables.first_variables, task, config.seed if seed is None else seed)
    params, model_state, _ = jax.eval_shape(init_variables)
    frozen = jax.tree.map(variables.to_shape_dtype, task.frozen)
    param_specs = None
    if isinstance(workers, Mesh):
        param_specs, _, frozen_specs = variable_specs(config, task, workers, Variables(params, frozen=frozen))
        frozen = jax.tree.map(
            lambda x, spec: variables.to_shape_dtype(x, NamedSharding(workers, spec)), frozen, frozen_specs
        )
    elif isinstance(workers, SharedDevices):
        frozen = jax.tree.map(partial(variables.to_shape_dtype, sharding=NamedSharding(workers.mesh, P())), frozen)
    if optimizer is None:
        optimizer = make_optimizer(config, num_steps, learning_rate, task.roles)
    algorithm = make_algorithm(config, optimizer, params, param_specs, task)
    shapes = jax.eval_shape(partial(init_state, algorithm=algorithm), params, model_state)
    specs = None
    if param_specs is not None:
        specs = TrainState(param_specs, P(), cj.state_specs(shapes.algorithm, params, param_specs))
    step = make_train_step(
        partial(training_loss, task),
        algorithm,
        workers,
        seed=config.seed if seed is None else seed,
        micro_batches=config.micro_batches,
        specs=specs,
        period=config.period,
        overlap=None if get_mesh(workers) is None else make_overlapped_allreduce(config, optimizer),
    )
    names, _, _ = flatten(params)

    def init(pretrained: Mapping[str, jax.Array] | None = None) -> TrainState:
        params, model_state, _ = init_variables(pretrained)
        return init_state(params, model_state, algorithm)

    batch_part, place_batch, place_step = placements(workers, config.period)
    return Program(
        algorithm=algorithm,
        task=task,
        leaves=names,
        init=init,
        shapes=shapes,
        specs=specs,
        frozen=frozen,
        step=step,
        batch_part=batch_part,
        place_batch=place_batch,
        place_step=place_step,
    )


@processes.busy_with("initializing the weights")
def first_state(program: Program, workers: Workers) -> TrainState:
    """Create all workers' state before the first step, with the task's pretrained variables."""
    given = program.task.pretrained
    if given is None:
        given = initialize_if_small(lambda: Variables(*program.init()[:2]), Variables(*program.shapes[:2]))
    shapes = pretrained_shapes(program, workers, given)
    leaves = variables.by_name(given)
    load = state_loader(program, workers, cj.abstract_copies(program.shapes, workers, specs=program.specs))
    placed = {name: variables.place(leaves[name], shapes[name]) for name in leaves}
    processes.barrier()  # no collective may wait for a host that reads the weights from a slow mount
    return load(placed)


def pretrained_shapes(
    program: Program, workers: Workers, given: Variables | None = None
) -> dict[str, jax.ShapeDtypeStruct]:
    """Map the names of the initial weights (`given`, or else the pretrained ones) to their shapes and shardings."""
    specs = {} if program.specs is None else variables.by_name(Variables(program.specs.params))
    mesh, shapes = get_mesh(workers), {}
    for name, leaf in variables.by_name(given or program.task.pretrained).items():
        sharding = None if mesh is None else NamedSharding(mesh, specs.get(name, P()))
        shapes[name] = variables.to_shape_dtype(leaf, sharding)
    return shapes


def state_loader(program: Program, workers: Workers, like: TrainState) -> jax.stages.Wrapped:
    """Return the jitted function that makes all workers' first state, sharded as `like`, from pretrained leaves."""

    # The weights are an argument, because a closure would embed them in the compiled program.
    def copies(given: Mapping[str, jax.Array]) -> TrainState:
        return cj.copies(partial(program.init, given), workers, specs=program.specs)

    return jax.jit(copies, out_shardings=jax.tree.map(lambda x: x.sharding, like))


def variable_specs(config: Plan, task: Task, mesh: Mesh, shapes: Variables) -> Variables:
    """Return each variable's PartitionSpec inside a worker: the task's own, or large leaves over "fsdp"."""
    given = task.specs_for(fsdp=mesh.shape.get("fsdp", 1), tensor=mesh.shape.get("tensor", 1))
    if given is None and config.inner.tensor > 1:
        raise ValueError(
            f"`config.inner.tensor` must be 1 for {config.task or config.model.name}, which does not say how to split "
            f"its layers, got {config.inner.tensor}."
        )

    def complete_specs(specs: PyTree, part: PyTree) -> PyTree:
        if specs is None:
            return cj.fsdp_specs(part, mesh)
        leaf_specs = [spec or P() for spec in broadcast_specs(specs, part)]
        return on_mesh(jax.tree.structure(part).unflatten(leaf_specs), mesh)

    given = given or Variables(None)
    specs = Variables(complete_specs(given.params, shapes.params), frozen=complete_specs(given.frozen, shapes.frozen))
    for (name, leaf), spec in zip(variables.by_name(shapes).items(), jax.tree.leaves(specs), strict=True):
        for size, axes in zip(leaf.shape, spec, strict=False):
            shards = math.prod(mesh.shape[axis] for axis in jax.tree.leaves(axes))
            if size % shards:
                raise ValueError(
                    f"`config.inner` must divide the sizes that it shards, got {shards} devices along {axes} for the "
                    f"{size} of {name}, {list(leaf.shape)}: choose other axes."
                )
    return specs


def count_steps(config: Plan, dataset: Sized) -> int:
    """Return the number of steps of a run: `config.steps`, or `config.epochs` rounded to whole periods.

    Raises `ValueError` if `config.steps` is not a multiple of the period.
    """
    if config.steps is None:
        return config.period * round_steps(
            config.epochs * (len(dataset) / config.batch_size) / config.period, config.round_up_steps
        )
    if config.steps % config.period:
        raise ValueError(f"`config.steps` must be a multiple of `config.period` = {config.period}, got {config.steps}.")
    return config.steps


def round_steps(steps: float, round_up: bool) -> int:
    """Round a number of steps to an integer of at least one.

    >>> round_steps(2.4, False), round_steps(2.4, True), round_steps(1.1 * 50, True)
    (2, 3, 55)
    """
    return max(1, math.ceil(round(steps, 9)) if round_up else round(steps))


def train_batches(
    config: Plan,
    dataset: data.Split,
    part: Callable[[tuple[int, int]], tuple[slice, slice]],
    start_step: int = 0,
    rollbacks: int = 0,
    partition: Partition | None = None,
) -> grain.DatasetIterator:
    """Iterate over this process's part of each batch, as numpy arrays `[local workers, local examples, ...]`.

    After each rollback from a loss that was not finite, the examples come in another order.
    """
    return data.train_batches(
        dataset,
        batch_size=config.batch_size,
        num_workers=config.num_workers,
        seed=order_seed(config.seed, rollbacks),
        start_step=start_step,
        augment=config.dataset.augment,
        part=part((config.num_workers, config.batch_size // config.num_workers)),
        num_threads=config.dataset.num_threads,
        partition=partition,
    )


def order_seed(seed: int, rollbacks: int) -> int:
    """Return the seed that shuffles the examples, which changes with each rollback."""
    return int(np.random.SeedSequence((seed, rollbacks)).generate_state(1)[0]) if rollbacks else seed


def place_workers(config: Plan, devices: Sequence[jax.Device]) -> Workers:
    """Assign workers to devices: return a mesh, shared devices, or their number if one device simulates all.

    A worker has `config.inner.fsdp` × `config.inner.tensor` devices, times a remaining factor for data parallelism.
    Axes of size one are left out. Raises `ValueError` if neither of the numbers of workers and devices divides
    the other, the inner axes do not divide a worker's devices, or the devices that share a batch do not divide it.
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
    may_share = config.simulate == "auto" and fsdp * tensor == 1
    if may_share and config.num_workers > len(devices) and config.num_workers % len(devices) == 0:
        return cj.on_devices(config.num_workers, devices)
    each, remainder = divmod(len(devices), config.num_workers)
    if remainder:
        raise ValueError(
            f"`config.num_workers` must divide the number of devices, {len(devices)}, got {config.num_workers}. A "
            "multiple of it needs `config.simulate` = 'auto', and 1 for `config.inner.fsdp` and `config.inner.tensor`."
        )
    data_parallel, remainder = divmod(each, fsdp * tensor)
    if remainder:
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
    inner = {"data": data_parallel, "fsdp": fsdp, "tensor": tensor}
    return cj.make_mesh(config.num_workers, {k: v for k, v in inner.items() if v > 1}, devices=devices)


def placements(workers: Workers, period: int = 1) -> tuple[Callable, Callable, Callable]:
    """Return functions that select this process's part of a batch, and put batches and step numbers on devices."""

    def stack_period(batches: Sequence[PyTree]) -> PyTree:
        if period == 1:
            return batches[0]
        return jax.tree.map(lambda *x: np.stack(x, 1), *batches)  # [workers, period, per worker, ...]

    mesh = get_mesh(workers)
    if mesh is None:
        return (
            lambda shape: (slice(0, shape[0]), slice(0, shape[1])),
            lambda batches: jax.device_put(stack_period(batches)),
            lambda t: jax.device_put(np.int32(t)),
        )
    spec, everywhere = P(batch_axes(mesh)), NamedSharding(mesh, P())
    return (
        partial(cj.local_part, workers=mesh, spec=spec),
        lambda batches: cj.from_local(stack_period(batches), workers=mesh, spec=batch_spec(mesh, period)),
        lambda t: processes.place(np.int32(t), everywhere),
    )


def batch_spec(mesh: Mesh, period: int) -> P:
    """Return the sharding of a worker's batches `[period, examples, ...]`, or of one batch for a period of 1."""
    return P(batch_axes(mesh)) if period == 1 else P(None, batch_axes(mesh))


def abstract_batch(config: Plan, dataset: data.Split, workers: Workers) -> PyTree:
    """Return the shapes and shardings of a placed batch, to compile for without reading an example."""
    batch = data.batch_shapes(dataset, config.batch_size // config.num_workers)
    if config.period > 1:
        batch = jax.tree.map(lambda x: jax.ShapeDtypeStruct((config.period, *x.shape), x.dtype), batch)
    specs = batch_spec(workers, config.period) if isinstance(workers, Mesh) else None
    return cj.abstract_copies(batch, workers, specs=specs)
