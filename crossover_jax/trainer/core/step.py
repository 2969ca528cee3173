"""One training step of one worker, and the same step for all workers."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax
from jax.sharding import Mesh

from crossover_jax import Algorithm, per_worker
from crossover_jax import period as period_of
from crossover_jax._jaxpr.convolutions import with_channels_last
from crossover_jax.algorithms.optimizers import is_tracker
from crossover_jax.backends.cpu_forms import concatenate
from crossover_jax.trainer import processes
from crossover_jax.trainer.models.language import sharding

PyTree = Any
# (params, model_state, batch, key) -> (loss, (model_state, metrics)); with frozen variables, also `frozen=`
LossFn = Callable[..., tuple[jax.Array, tuple[PyTree, PyTree]]]


class TrainState(NamedTuple):
    params: PyTree
    model_state: PyTree
    algorithm: PyTree


def init_state(params: PyTree, model_state: PyTree, algorithm: Algorithm) -> TrainState:
    """One worker's state before the first step."""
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
) -> tuple[TrainState, PyTree]:
    """One worker's step: gradients without communication, then the algorithm's update. Returns this worker's metrics.

    `micro_batches` is the paper's communication interval: the batch is processed in this many equal parts, whose
    gradients are averaged before a single optimizer step and round. Dropout keys differ between workers, steps and
    micro-batches. `specs.params` gives the sharding of gradients inside the worker. `is_cpu` says that the step is
    compiled for CPUs. Raises `ValueError` if the batch cannot be divided.
    """
    params = algorithm.model(state.params, state.algorithm)
    key = jax.random.fold_in(jax.random.fold_in(jax.random.key(seed), step), lax.axis_index("worker"))
    gradients = jax.value_and_grad(loss_fn, has_aux=True)

    def one(model_state, micro_batch, i):
        (_, (model_state, metrics)), grads = gradients(params, model_state, micro_batch, jax.random.fold_in(key, i))
        if specs is not None:  # each device then reduces only its own part
            grads = jax.tree.map(lax.with_sharding_constraint, grads, specs.params)
        return model_state, (grads, metrics)

    if micro_batches == 1:
        model_state, (grads, metrics) = one(state.model_state, batch, 0)
    else:
        model_state, (grads, metrics) = _accumulate(one, state.model_state, batch, micro_batches, is_cpu)
    squares = concatenate([_squared_norm(leaf) for leaf in jax.tree.leaves(grads)])
    bad = ~jnp.isfinite(squares)
    metrics = {**metrics, "grad_norm": jnp.sqrt(squares.sum()), "bad_leaves": bad.sum(), "first_bad": bad.argmax()}
    params, own = algorithm.update(grads, state.algorithm, state.params, step)
    applied = [node.last_finite for node in jax.tree.leaves(own, is_leaf=is_tracker) if is_tracker(node)]
    if applied:  # no other metric shows a skipped update, so report NaN, which `fetch` detects
        metrics["update"] = jnp.where(jnp.stack(applied).all(), 0.0, jnp.nan)
    return TrainState(params, model_state, own), metrics


@partial(jax.jit, inline=True)  # traced once for each shape
def _squared_norm(leaf: jax.Array) -> jax.Array:
    return optax.tree.norm(leaf, squared=True).astype(jnp.result_type(float))[None]


def _accumulate(
    one: Callable, model_state: PyTree, batch: PyTree, micro_batches: int, is_cpu: bool
) -> tuple[PyTree, PyTree]:
    size = len(jax.tree.leaves(batch)[0])
    if size % micro_batches:
        raise ValueError(f"`micro_batches` must divide each worker's batch of {size}, got {micro_batches}.")
    parts = jax.tree.map(lambda x: x.reshape(micro_batches, -1, *x.shape[1:]), batch)
    # Examples go to their devices once, before the loop.
    parts = jax.tree.map(lambda x: sharding.constrained(x, (), sharding.row_axes(x.shape[1])), parts)
    # Summing from zeros keeps the model out of the program but for the loop. `jit` lets both uses share one trace.
    one = jax.jit(one, inline=True)
    numbers = jnp.arange(micro_batches)
    _, shapes = jax.eval_shape(one, model_state, jax.tree.map(lambda x: x[0], parts), numbers[0])
    total = jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), shapes)
    if is_cpu:
        one = with_channels_last(one)

    def add(carry, part):
        model_state, total = carry
        model_state, more = one(model_state, *part)
        return (model_state, jax.tree.map(jnp.add, total, more)), None

    (model_state, total), _ = lax.scan(add, (model_state, total), (parts, numbers))
    return model_state, jax.tree.map(lambda x: x / micro_batches, total)


def make_train_step(
    loss_fn: LossFn,
    algorithm: Algorithm,
    workers: Mesh | int,
    *,
    seed: int | jax.Array = 0,
    micro_batches: int = 1,
    specs: TrainState | None = None,
    period: int = 1,
) -> jax.stages.Wrapped:
    """All workers' `(state, batch, step) -> (state, metrics)`, jitted; metrics stay per worker, `[workers]`.

    With a `period`, one call makes that many steps, starting at `step`; metrics are `[workers, period, ...]`.

    `state` and `batch` have a leading axis of workers; `step` is one replicated integer; `state` is donated. `workers`
    is a mesh, or the number of workers to simulate on one device. `specs` is the state's sharding inside a worker.
    A fourth argument, `frozen`, goes to `loss_fn`. It has no axis of workers, so a device holds it once.
    """
    platform = workers.devices.flat[0].platform if isinstance(workers, Mesh) else jax.default_backend()

    def steps(state: TrainState, batch: PyTree, step: jax.Array, frozen: PyTree = None) -> tuple[TrainState, PyTree]:
        loss = loss_fn if frozen is None else partial(loss_fn, frozen=frozen)
        one = partial(
            train_step,
            loss_fn=loss,
            algorithm=algorithm,
            seed=seed,
            micro_batches=micro_batches,
            specs=specs,
            is_cpu=platform == "cpu",
        )
        whole = one if period == 1 else period_of(one, period)
        return whole(state, batch, step)

    return per_worker(steps, workers, replicated=("step", "frozen"), out_specs=(specs, None))


class Diverged(Exception):
    """A metric of some worker is not finite."""


def fetch(
    first_step: int, metrics: list[dict[str, jax.Array]], leaves: Sequence[str] | None = None
) -> dict[str, np.ndarray]:
    """Metrics of consecutive steps as numpy arrays `[steps, workers]`, on every process.

    Raises `Diverged`, naming the first step and worker with a metric that is not finite. If `leaves` gives the names of
    a gradient's leaves, the error also names the first bad leaf.
    """
    fetched = processes.fetch(metrics)
    # `[workers]` for a step, `[workers, steps]` for a period.
    by_step = [{name: x.reshape(len(x), -1).T for name, x in row.items()} for row in fetched]
    stacked = {name: np.concatenate([row[name] for row in by_step]) for name in by_step[0]}
    for i in range(len(next(iter(stacked.values())))):
        for name, values in stacked.items():
            wrong = np.flatnonzero(~np.isfinite(values[i]))
            if wrong.size:
                worker, detail = wrong[0], ""
                if leaves and (count := stacked["bad_leaves"][i, worker]):
                    detail = (
                        f"; its gradient is not finite in {count} of {len(leaves)} parameters, first in "
                        f"{leaves[stacked['first_bad'][i, worker]]}"
                    )
                raise Diverged(
                    f"{name} of worker {worker} is {values[i, worker]} at step {first_step + i} ({wrong.size} of "
                    f"{values.shape[1]} workers){detail}: lower `config.schedule.learning_rate`, or look at the data."
                )
    return stacked
