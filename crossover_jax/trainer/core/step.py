"""Defines one worker's training step (`train_step`), and jits it for all workers (`make_train_step`).

A step accumulates gradients over micro-batches, and passes them to the algorithm, which runs the optimizer and
communicates. Throughout, `written` holds what the forward pass has updated: the model state, such as BatchNorm
statistics, and any parameters that the loss overwrites directly.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax
from jax.sharding import PartitionSpec as P

from crossover_jax import Algorithm, per_worker
from crossover_jax import period as make_period
from crossover_jax._jaxpr.chunks import PLANNED_DEVICE
from crossover_jax._jaxpr.convolutions import with_channels_last
from crossover_jax.algorithms.algorithm import identity_model
from crossover_jax.algorithms.optimizers import is_track_finite_state
from crossover_jax.backends.cpu_forms import concatenate
from crossover_jax.trainer import processes
from crossover_jax.trainer.core.overlapped_allreduce import (
    MAX_LATE_SHARE,
    OverlappedAllReduce,
    average_during_backward_pass,
    find_obstacle,
    measure_late_share,
)
from crossover_jax.trainer.task import Variables, by_name, replace_leaves
from crossover_jax.workers.mesh import Workers, get_mesh

PyTree = Any
# (params, model_state, batch, key) -> (loss, (model_state, metrics)); with frozen variables, also `frozen=`.
# A loss that also writes parameters returns `Variables` of these and the model state, as `Loss.state` may be.
LossFn = Callable[..., tuple[jax.Array, tuple[PyTree, PyTree]]]
# (written variables, micro-batch, its index) -> (gradient, (written variables, metrics))
GradientFn = Callable[..., tuple[PyTree, tuple[Variables, PyTree]]]
MUST_BE_FINITE = ("loss", "grad_norm", "update")  # a run cannot go on unless these metrics are finite


class TrainState(NamedTuple):
    """A worker's parameters, its model state such as BatchNorm statistics, and the state of its algorithm."""

    params: PyTree
    model_state: PyTree
    algorithm: PyTree


def init_state(params: PyTree, model_state: PyTree, algorithm: Algorithm) -> TrainState:
    """Return one worker's state before the first step."""
    return TrainState(params, model_state, algorithm.init(params))


def train_step(
    state: TrainState,
    batch: PyTree,
    step: jax.Array,
    *,
    loss_fn: LossFn,
    algorithm: Algorithm,
    seed: int | jax.Array,
    micro_batches: int = 1,
    specs: TrainState | None = None,
    is_cpu: bool = False,
    overlap: OverlappedAllReduce | None = None,
) -> tuple[TrainState, PyTree]:
    """Run one worker's step, the gradient and then the algorithm's update, and return its state and metrics.

    `micro_batches` is the paper's communication interval: the batch is processed in this many equal parts, whose
    gradients are averaged before a single optimizer step and round. Dropout keys differ between workers, steps and
    micro-batches. `specs.params` gives the sharding of gradients inside the worker. `is_cpu` says that the step is
    compiled for CPUs. JAX's gradient of a complex parameter is the conjugate of the direction of ascent, so the step
    conjugates it. Raises `ValueError` if the batch cannot be divided.
    With `overlap`, the backward pass averages the gradients in place of `algorithm`, if the model allows it.
    """
    params = algorithm.model(state.params, state.algorithm)
    key = jax.random.fold_in(jax.random.fold_in(jax.random.key(seed), step), lax.axis_index("worker"))
    param_specs = None if specs is None else specs.params

    def gradient(written: Variables, micro_batch: PyTree, index: jax.Array | int) -> tuple[PyTree, tuple]:
        current = replace_leaves(params, written.params)
        arguments = (current, written.state, micro_batch, jax.random.fold_in(key, index))
        (_, (new, metrics)), grads = jax.value_and_grad(loss_fn, has_aux=True)(*arguments)
        new = new if isinstance(new, Variables) else Variables({}, new)
        return grads, (Variables(by_name(new.params), new.state), metrics)

    written = Variables({}, state.model_state)
    if overlap is not None and _can_overlap(gradient, written, batch, micro_batches):
        algorithm = overlap.local_algorithm
        written, grads, squared_norms, metrics = _average_over_workers(
            gradient, params, written, batch, micro_batches, param_specs, is_cpu, overlap.wire
        )
    else:
        written, (grads, metrics) = _average_locally(
            gradient, params, written, batch, micro_batches, param_specs, is_cpu
        )
        grads = jax.tree.map(lambda leaf: leaf.conj() if jnp.iscomplexobj(leaf) else leaf, grads)
        squared_norms = concatenate([_squared_norm(leaf) for leaf in jax.tree.leaves(grads)])
    bad = ~jnp.isfinite(squared_norms)
    metrics = {
        **metrics,
        "grad_norm": jnp.sqrt(squared_norms.sum()),
        "bad_leaves": bad.sum(),
        "first_bad": bad.argmax(),
    }
    params, algorithm_state = algorithm.update(
        grads, state.algorithm, _apply_writes(algorithm, state, written.params), step
    )
    finite_flags = [
        node.last_finite
        for node in jax.tree.leaves(algorithm_state, is_leaf=is_track_finite_state)
        if is_track_finite_state(node)
    ]
    if finite_flags:  # no other metric shows a skipped update, so report NaN, which `fetch` detects
        metrics["update"] = jnp.where(jnp.stack(finite_flags).all(), 0.0, jnp.nan)
    return TrainState(params, written.state, algorithm_state), metrics


def _apply_writes(algorithm: Algorithm, state: TrainState, written: Mapping[str, jax.Array]) -> PyTree:
    """Return the state's parameters, updated with the leaves that the loss has overwritten."""
    if not written or algorithm.model is identity_model:
        return replace_leaves(state.params, written)
    # Push-sum stores the model times a weight, so a change to the model must be multiplied by that weight too.
    ones = jax.tree.map(jnp.ones_like, state.params)
    model, slopes = map(by_name, jax.jvp(lambda x: algorithm.model(x, state.algorithm), (state.params,), (ones,)))
    stored = by_name(state.params)
    return replace_leaves(
        state.params, {name: stored[name] + (x - model[name]) / slopes[name] for name, x in written.items()}
    )


@partial(jax.jit, inline=True)  # traced once for each shape
def _squared_norm(leaf: jax.Array) -> jax.Array:
    return optax.tree.norm(leaf, squared=True).astype(jnp.result_type(float))[None]


def _average_locally(
    gradient: GradientFn,
    params: PyTree,
    written: Variables,
    batch: PyTree,
    micro_batches: int,
    specs: PyTree,
    is_cpu: bool,
) -> tuple[Variables, PyTree]:
    """Return the variables that the loss wrote, and this worker's mean `(gradient, metrics)` over its micro-batches."""
    if micro_batches == 1:
        return _run_micro_batch(gradient, specs, written, batch, 0)
    written, totals = _accumulate(gradient, params, written, _split_batch(batch, micro_batches), specs, is_cpu)
    return written, jax.tree.map(lambda x: x / micro_batches, totals)


def _can_overlap(gradient: GradientFn, written: Variables, batch: PyTree, micro_batches: int) -> bool:
    """Whether AllReduce can overlap with this gradient. If not, tell the user why."""

    def first_gradient() -> tuple[PyTree, PyTree]:
        return gradient(written, jax.tree.map(lambda x: x[0], _split_batch(batch, micro_batches)), 0)

    obstacle = find_obstacle(first_gradient)
    if obstacle is None and (late := measure_late_share(first_gradient)) > MAX_LATE_SHARE:
        processes.say(
            f"WARNING: `config.allreduce.overlap` hides little: {late:.0%} of the gradient is complete only after the "
            "backward pass. If the layers are scanned, stack their parameters along the first axis."
        )
    if obstacle is not None:
        processes.say(
            f"WARNING: `config.allreduce.overlap` has no effect, and AllReduce blocks: {obstacle}. If --link chose "
            "it, begin a new run with --config.allreduce.overlap=False, so that --link counts on no such overlap."
        )
    return obstacle is None


def _average_over_workers(
    gradient: GradientFn,
    params: PyTree,
    written: Variables,
    batch: PyTree,
    micro_batches: int,
    specs: PyTree,
    is_cpu: bool,
    wire: str | None,
) -> tuple[Variables, PyTree, jax.Array, PyTree]:
    """Compute all micro-batches, and average the workers' gradients during the last backward pass.

    Returns the variables that the loss wrote, the mean gradient over workers, the squared norm of each leaf of this
    worker's own gradient, and this worker's metrics.
    """
    earlier_grads = earlier_metrics = None
    if micro_batches > 1:
        parts = _split_batch(batch, micro_batches)
        written, totals = _accumulate(gradient, params, written, jax.tree.map(lambda x: x[:-1], parts), specs, is_cpu)
        # Otherwise XLA may begin the last micro-batch first, and hold its activations during all others.
        totals, batch = lax.optimization_barrier((totals, jax.tree.map(lambda x: x[-1], parts)))
        earlier_grads, earlier_metrics = totals
    last_gradient = partial(gradient, written, batch, micro_batches - 1)
    grads, squared_norms, (written, metrics) = average_during_backward_pass(
        last_gradient, earlier_grads, micro_batches=micro_batches, specs=specs, wire=wire
    )
    if micro_batches > 1:
        metrics = jax.tree.map(lambda total, last: (total + last) / micro_batches, earlier_metrics, metrics)
    return written, grads, squared_norms, metrics


def _run_micro_batch(
    gradient: GradientFn, specs: PyTree, written: Variables, micro_batch: PyTree, index: jax.Array | int
) -> tuple[Variables, PyTree]:
    """Return the variables that the loss wrote, and one micro-batch's `(gradient, metrics)`."""
    grads, (written, metrics) = gradient(written, micro_batch, index)
    if specs is not None:  # each device then reduces only its own part
        grads = jax.tree.map(lax.with_sharding_constraint, grads, specs)
    return written, (grads, metrics)


def _accumulate(
    gradient: GradientFn, params: PyTree, written: Variables, parts: PyTree, specs: PyTree, is_cpu: bool
) -> tuple[Variables, PyTree]:
    """Sum `(gradient, metrics)` over the micro-batches in `parts`, passing on the variables that the loss writes."""
    # The sum starts from zeros, so the model is compiled only once, in the loop's body. `jit` lets `eval_shape` and the
    # loop share one trace.
    run = jax.jit(partial(_run_micro_batch, gradient, specs), inline=True)
    indices = jnp.arange(len(jax.tree.leaves(parts)[0]))
    changed, shapes = jax.eval_shape(run, written, jax.tree.map(lambda x: x[0], parts), indices[0])
    written = written._replace(params={name: leaf for name, leaf in by_name(params).items() if name in changed.params})
    total = jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), shapes)
    if is_cpu:
        run = with_channels_last(run)

    def add_micro_batch(carry, part):
        written, total = carry
        written, result = run(written, *part)
        return (written, jax.tree.map(jnp.add, total, result)), None

    return lax.scan(add_micro_batch, (written, total), (parts, indices))[0]


def _split_batch(batch: PyTree, micro_batches: int) -> PyTree:
    """Reshape a worker's batch to `[micro-batches, examples, ...]`."""
    size = len(jax.tree.leaves(batch)[0])
    if size % micro_batches:
        raise ValueError(f"`micro_batches` must divide each worker's batch of {size}, got {micro_batches}.")
    parts = jax.tree.map(lambda x: x.reshape(micro_batches, -1, *x.shape[1:]), batch)
    return jax.tree.map(_shard_examples, parts)  # once, before the loop


def _shard_examples(parts: jax.Array) -> jax.Array:
    """Shard the examples of `[micro-batches, examples, ...]` over all axes of a worker but "tensor"."""
    mesh = jax.sharding.get_abstract_mesh()
    if not mesh.auto_axes:
        return parts
    axes = tuple(name for name in mesh.auto_axes if name != "tensor")
    is_even = parts.shape[1] % math.prod(mesh.shape[name] for name in axes) == 0
    return lax.with_sharding_constraint(parts, P((), axes if is_even else ()))


def make_train_step(
    loss_fn: LossFn,
    algorithm: Algorithm,
    workers: Workers,
    *,
    seed: int | jax.Array = 0,
    micro_batches: int = 1,
    specs: TrainState | None = None,
    period: int = 1,
    overlap: OverlappedAllReduce | None = None,
) -> jax.stages.Wrapped:
    """Build the jitted `(state, batch, step) -> (state, metrics)` of all workers; metrics are `[workers]`.

    With a `period`, one call makes that many steps, starting at `step`; metrics are `[workers, period, ...]`.

    `state` and `batch` have a leading axis of workers; `step` is one replicated integer; `state` is donated. `workers`
    is as in `per_worker`. `specs` is the state's sharding inside a worker.
    A fourth argument, `frozen`, goes to `loss_fn`. It has no axis of workers, so a device holds it once.
    """

    def steps(state: TrainState, batch: PyTree, step: jax.Array, frozen: PyTree = None) -> tuple[TrainState, PyTree]:
        loss = loss_fn if frozen is None else partial(loss_fn, frozen=frozen)
        one_step = partial(
            train_step,
            loss_fn=loss,
            algorithm=algorithm,
            seed=seed,
            micro_batches=micro_batches,
            specs=specs,
            is_cpu=get_platform(workers) == "cpu",
            overlap=overlap,
        )
        run_steps = one_step if period == 1 else make_period(one_step, period)
        return run_steps(state, batch, step)

    return per_worker(steps, workers, replicated=("step", "frozen"), out_specs=(specs, None))


def get_platform(workers: Workers) -> str:
    """Return the platform that the workers' step is compiled for: "cpu", "gpu" or "tpu"."""
    if planned := PLANNED_DEVICE.get():
        return planned.platform
    mesh = get_mesh(workers)
    return jax.default_backend() if mesh is None else mesh.devices.flat[0].platform


class Diverged(Exception):
    """The loss, gradient or state of some worker is not finite, or the workers oscillate at the end of a run."""


def fetch(
    first_step: int, metrics: list[dict[str, jax.Array]], leaves: Sequence[str] | None = None
) -> dict[str, np.ndarray]:
    """Copy the metrics of consecutive steps to every process, as numpy arrays `[steps, workers]`.

    Raises `Diverged` as `require_finite` does, for the metrics in `MUST_BE_FINITE`, but not for a task's own.
    """
    fetched = processes.fetch(metrics)
    # `[workers]` for a step, `[workers, steps]` for a period.
    by_step = [{name: x.reshape(len(x), -1).T for name, x in row.items()} for row in fetched]
    stacked = {name: np.concatenate([row[name] for row in by_step]) for name in by_step[0]}
    require_finite(first_step, stacked, [name for name in stacked if name in MUST_BE_FINITE], leaves)
    return stacked


def require_finite(
    first_step: int, metrics: Mapping[str, np.ndarray], names: Sequence[str], leaves: Sequence[str] | None = None
) -> None:
    """Raise `Diverged`, naming the first step and worker at which one of the named metrics is not finite.

    If `leaves` gives the names of a gradient's leaves, the error also names the first bad leaf.
    """
    for i in range(len(next(iter(metrics.values())))):
        for name in names:
            values = metrics[name]
            wrong = np.flatnonzero(~np.isfinite(values[i]))
            if wrong.size:
                worker, detail = wrong[0], ""
                if leaves and (count := metrics["bad_leaves"][i, worker]):
                    detail = (
                        f"; its gradient is not finite in {count} of {len(leaves)} parameters, first in "
                        f"{leaves[metrics['first_bad'][i, worker]]}"
                    )
                raise Diverged(
                    f"{name} of worker {worker} is {values[i, worker]} at step {first_step + i} ({wrong.size} of "
                    f"{values.shape[1]} workers){detail}: lower `config.schedule.learning_rate`, or look at the data."
                )
