"""Checks steps of overlapped Crossover-SGD on sharded workers against a numpy reference.

A step should give x + u + (W y − y), where x are the weights, u is the update, and W is the mixing matrix. The message
y is x plus a multiple of the previous update (see `algorithms.sending_ahead`).
"""

import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import Mesh

from crossover_jax.algorithms.algorithm import Algorithm, mix_after
from crossover_jax.algorithms.presets import crossover, crossover_sgd
from crossover_jax.algorithms.sending_ahead import choose_lead
from crossover_jax.backends import tpus
from crossover_jax.backends.gpus import beside_gradient
from crossover_jax.commands.checks import hosts
from crossover_jax.commands.checks.outcome import REPORT_IT, Outcome
from crossover_jax.commands.checks.sharded_model import Model, compute_gradient_in_numpy, count_shards
from crossover_jax.costs.plan import default_gossip
from crossover_jax.exchange.intervals import Step
from crossover_jax.exchange.rounds import Rounds
from crossover_jax.topology.dense import MAX_ALL_PAIRS_WORKERS
from crossover_jax.topology.graphs import exponential
from crossover_jax.topology.tables import rotate
from crossover_jax.workers.state import copies

WIDTH, ROWS, NUM_STEPS = 64, 4, 3
LEARNING_RATE, CORRELATION = 0.5, 0.5  # so large that a lost update or prediction exceeds the tolerance
TOLERANCE = 0.05  # the tolerance, relative to the largest weight; it allows for int8 messages and bfloat16 matmuls


def make_algorithm(optimizer: optax.GradientTransformation, model: Model) -> Algorithm:
    """Make overlapped gossip that sends the bytes of `--algorithm=crossover_overlap`, without its all-reduce."""
    return crossover_sgd(optimizer, overlap=True, **_exchange_arguments(model))


def make_blocking_algorithm(optimizer: optax.GradientTransformation, model: Model) -> Algorithm:
    """Make an algorithm that sends the same messages as overlapped Crossover, but after the update."""
    mix = crossover(**_exchange_arguments(model))

    def exchange(weights: jax.Array, step: Step) -> jax.Array:
        # Inside `beside_gradient`, the mix uses the same collective as with overlap, so the times are comparable.
        return beside_gradient(lambda weights: mix(weights, step), weights, updates=weights)

    return mix_after(optimizer, exchange)


def _exchange_arguments(model: Model) -> dict[str, Any]:
    """Return the arguments with which `crossover_sgd` and `crossover` make the same exchange."""
    n, peers = model.num_workers, default_gossip(model.num_workers).peers
    all_pairs = n <= MAX_ALL_PAIRS_WORKERS and not tpus.are_in_use()
    hops = {"pool": exponential(n), "table": rotate} if peers == 1 and not all_pairs else {}
    return {"num_workers": n, "peers": peers, "wire": "int8", "all_pairs": all_pairs, "specs": model.weight_spec} | hops


def make_model(workers: Mesh | int) -> Model:
    """Make a small MLP whose width the devices of a worker divide."""
    shards = count_shards(workers)
    return Model(workers, shards * math.ceil(WIDTH / shards), ROWS)


def check(workers: Mesh | int) -> Outcome:
    """Check that steps of overlapped Crossover give numpy's weights, up to rounding."""
    model = make_model(workers)
    errors = measure_errors(model)
    error, worker = errors.max(), errors.argmax()  # both select a NaN if there is one
    found = f"weights {error:.2%} off numpy's, on {model.num_workers} workers of {model.num_shards} device(s)"
    if error <= TOLERANCE:
        return Outcome("ok", found)
    cause = f"a weight of worker {worker} is {error:.1%} off numpy's, where rounding explains {TOLERANCE:.0%}"
    return Outcome("FAILED", found, f"{cause}: {REPORT_IT}")


def measure_errors(model: Model) -> np.ndarray:
    """Run steps of overlapped Crossover, and return each worker's largest deviation from numpy.

    The deviation is relative to the largest weight.

    Each step starts from new random weights, because workers that have come to agree would hide a wrong peer.
    """
    algorithm = make_algorithm(optax.sgd(LEARNING_RATE), model)
    mix = crossover(**_exchange_arguments(model))
    exchange = mix.function
    assert isinstance(exchange, Rounds)
    step, (_, state) = model.make_step(algorithm), model.make_state(algorithm)
    rng, largest, n = np.random.default_rng(0), math.sqrt(3 / model.width), model.num_workers
    errors = np.zeros(n)
    for t in range(NUM_STEPS):
        weights, last_update = rng.uniform(-largest, largest, (2, n, *model.shape)).astype(np.float32)
        batch = rng.standard_normal((n, model.num_shards * model.rows, model.width), np.float32)
        state = state._replace(
            last_update=model.place(last_update.astype(jnp.bfloat16), model.weight_spec),
            correlation=copies(np.float32(CORRELATION), model.workers),
        )
        before = model.place(weights, model.weight_spec), state
        actual, state = jax.block_until_ready(step(before, model.place(batch, model.batch_spec), np.int32(t)))

        update = -LEARNING_RATE * np.stack(list(map(compute_gradient_in_numpy, weights, batch)))
        predicted = weights + choose_lead(mix) * CORRELATION * last_update
        mixed = [_mix_in_numpy(exchange, shard, t) for shard in np.split(predicted, model.num_shards, axis=2)]
        expected = weights + update + np.concatenate(mixed, axis=2) - predicted
        errors = np.maximum(errors, np.abs(hosts.on_host(actual) - expected).reshape(n, -1).max(1))
    return errors / largest


def _mix_in_numpy(exchange: Rounds, shard: np.ndarray, step: int) -> np.ndarray:
    """Apply the mixing matrices to one shard of all workers, `[workers, ...]`. Each device cuts its own shard."""
    segments, mixed = exchange.cut.segment_of(shard[0]), shard.copy()
    for segment, round_ in enumerate(exchange.table[step % len(exchange.table)]):
        mixed[:, segments == segment] = exchange.pool.matrix(round_) @ shard[:, segments == segment]
    return mixed
