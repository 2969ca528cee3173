"""Trains a tiny decoder on the devices, and compares the result with the same run simulated on the CPU.

Each device is one worker, whatever `--workers` says. A single device simulates four.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from crossover_jax.algorithms.algorithm import Algorithm, mix_during
from crossover_jax.algorithms.diloco import diloco, is_diloco_state
from crossover_jax.algorithms.muon import muon
from crossover_jax.algorithms.presets import allreduce_sgd, crossover
from crossover_jax.commands.checks import decoder, hosts
from crossover_jax.commands.checks.outcome import REPORT_IT, Outcome
from crossover_jax.workers.mesh import Workers, axis_sizes
from crossover_jax.workers.state import copies, split
from crossover_jax.workers.step import per_worker

WIDTH, ROWS, NUM_STEPS, PERIOD = 32, 16, 18, 8
MAX_LOSS_RATIO = 0.9  # the last loss must be at most this fraction of the first


class Method(NamedTuple):
    """An algorithm and optimizer to check, with the tolerance for its weights."""

    name: str
    make_algorithm: Callable[[optax.GradientTransformation, int], Algorithm]  # (optimizer, num_workers)
    optimizer: optax.GradientTransformation
    # The tolerated distance from the CPU's weights, relative to how far training has moved them. It allows for bfloat16
    # matmuls, as on TPUs, which round some of DiLoCo's two-bit values to another quantization level.
    allowed: float


SGD = optax.sgd(0.1, momentum=0.5)  # Adam would turn the rounding of a small gradient into a whole step
METHODS = (
    Method("AllReduce", lambda optimizer, n: allreduce_sgd(optimizer), SGD, 0.03),
    Method("Crossover", lambda optimizer, n: mix_during(optimizer, crossover(n)), SGD, 0.03),
    Method(
        "streamed diloco",
        lambda optimizer, n: diloco(optimizer, every=PERIOD, stream=True),
        muon(0.02, decoder.ROLES),
        0.3,
    ),
)


class Trained(NamedTuple):
    """The weights and losses of a short training run."""

    initial: np.ndarray  # `[workers, parameters]`
    weights: np.ndarray  # the final weights, in the same shape
    slow: np.ndarray | None  # DiLoCo's final shared weights, in the same shape
    losses: np.ndarray  # `[steps, workers]`


def _make_worker_step(algorithm: Algorithm) -> Callable:
    """Make the decoder's training step for one worker."""

    def step(state: Any, tokens: jax.Array, t: jax.Array) -> tuple[Any, jax.Array]:
        params, algorithm_state = state
        value, grads = jax.value_and_grad(decoder.loss)(params, tokens)
        return algorithm.update(grads, algorithm_state, params, t), value

    return step


def make_step(algorithm: Algorithm, workers: Workers) -> jax.stages.Wrapped:
    """Make the jitted training step `(state, tokens, t) -> (state, losses)` of all workers."""
    return per_worker(_make_worker_step(algorithm), workers, replicated=["t"])


def initial_state(algorithm: Algorithm, workers: Workers) -> Any:
    """Make the decoder's initial weights and the algorithm's state, equal on all workers."""

    def make() -> tuple[decoder.Params, Any]:
        params = decoder.initial_params(WIDTH)
        return params, algorithm.init(params)

    return copies(make, workers)


def train(method: Method, workers: Workers) -> Trained:
    """Train the decoder for a few steps on the devices under test."""
    (n,) = axis_sizes(workers, "worker")
    algorithm = method.make_algorithm(method.optimizer, n)
    return _run_training(make_step(algorithm, workers), algorithm, workers)


def reference(method: Method, num_workers: int) -> Trained:
    """Train the decoder on workers that the CPU simulates, as the reference for the devices.

    It uses a plain `vmap`, since `per_worker` refuses to simulate workers in one of several processes.
    """
    algorithm = method.make_algorithm(method.optimizer, num_workers)
    step = jax.jit(jax.vmap(_make_worker_step(algorithm), in_axes=(0, 0, None), axis_name="worker"))
    with jax.default_device(hosts.cpu()), jax.default_matmul_precision("highest"):
        return _run_training(step, algorithm, num_workers)


def _run_training(step: Callable, algorithm: Algorithm, workers: Workers) -> Trained:
    """Run the training loop with `step`, and collect its weights and losses on the host."""
    (n,) = axis_sizes(workers, "worker")
    state, losses = initial_state(algorithm, workers), []
    initial = _flatten_per_worker(hosts.on_host(state[0]), n)
    for t in range(NUM_STEPS):
        state, loss = jax.block_until_ready(step(state, split(decoder.tokens(t, n, ROWS), workers), np.int32(t)))
        losses.append(loss)
    params, algorithm_state = state
    slow = _flatten_per_worker(hosts.on_host(algorithm_state.slow), n) if is_diloco_state(algorithm_state) else None
    return Trained(initial, _flatten_per_worker(hosts.on_host(params), n), slow, np.stack(hosts.on_host(losses)))


def check(method: Method, workers: Workers) -> Outcome:
    """Check that a short training run on the devices matches the same run on the CPU."""
    trained = train(method, workers)
    return compare(trained, reference(method, len(trained.weights)), method.allowed)


def compare(trained: Trained, expected: Trained, allowed: float) -> Outcome:
    """Check that a run's weights match the reference's, its workers share DiLoCo's weights, and its loss falls."""
    distance_moved = np.linalg.norm(expected.weights - expected.initial, axis=1)
    errors = np.linalg.norm(trained.weights - expected.weights, axis=1) / distance_moved
    first, last = trained.losses[[0, -1]].mean(1)
    error, worker = errors.max(), errors.argmax()  # both select a NaN if there is one
    summary = f"loss {first:.3f} to {last:.3f} (CPU {expected.losses[-1].mean():.3f}), weights {error:.2%} off"
    if not error <= allowed:
        cause = f"the weights of worker {worker} are {error:.1%} off the CPU's, where rounding explains {allowed:.0%}"
    elif trained.slow is not None and (others := np.flatnonzero((trained.slow != trained.slow[0]).any(1))).size:
        cause = f"workers 0 and {others[0]} have decoded different means, so their shared weights differ"
    elif not last <= MAX_LOSS_RATIO * first:
        cause = f"the loss went from {first:.3f} to {last:.3f}, and should fall by over {1 - MAX_LOSS_RATIO:.0%}"
    else:
        return Outcome("ok", summary)
    return Outcome("FAILED", summary, f"{cause}: {REPORT_IT}")


def _flatten_per_worker(tree: Any, num_workers: int) -> np.ndarray:
    """Flatten a tree of all workers' arrays into one matrix, `[workers, parameters]`."""
    return np.concatenate([leaf.reshape(num_workers, -1) for leaf in jax.tree.leaves(tree)], axis=1)
