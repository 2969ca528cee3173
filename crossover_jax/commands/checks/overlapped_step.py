"""Compares steps of overlapped Crossover between sharded workers with numpy's: x + u + (W y − y), for y = x + a u'."""

import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import Mesh

from crossover_jax.algorithms.algorithm import Algorithm
from crossover_jax.algorithms.presets import crossover, crossover_sgd
from crossover_jax.algorithms.sending_ahead import LEAD
from crossover_jax.commands.checks import hosts
from crossover_jax.commands.checks.outcome import REPORT_IT, Outcome
from crossover_jax.commands.checks.sharded_model import Model, compute_gradient_in_numpy, count_shards
from crossover_jax.costs.plan import OVERLAP_PEERS
from crossover_jax.exchange.mixing import Mix
from crossover_jax.exchange.rounds import Rounds
from crossover_jax.topology.dense import MAX_ALL_PAIRS_WORKERS
from crossover_jax.workers.state import copies

WIDTH, ROWS, NUM_STEPS = 64, 4, 3
LEARNING_RATE, CORRELATION = 0.5, 0.5  # so large that a lost update or prediction exceeds the tolerance
ALLOWED = 0.05  # as a share of the largest weight, for messages in int8 and matmuls in bfloat16


def make_algorithm(optimizer: optax.GradientTransformation, model: Model) -> Algorithm:
    """Make the algorithm of `--algorithm=crossover_overlap`."""
    n, specs = model.num_workers, model.weight_spec
    return crossover_sgd(optimizer, n, peers=OVERLAP_PEERS, wire="int8", overlap=True, specs=specs)


def make_exchange(model: Model) -> Mix:
    """Make the exchange of that algorithm. It keeps its collective without overlap, so that their times compare."""
    n, specs = model.num_workers, model.weight_spec
    all_pairs = n <= MAX_ALL_PAIRS_WORKERS
    is_on_gpus = isinstance(model.workers, Mesh) and model.workers.devices.flat[0].platform == "gpu"
    collective = "all_to_all" if all_pairs and is_on_gpus and model.num_shards > 1 and n > 2 else None
    return crossover(n, peers=OVERLAP_PEERS, wire="int8", all_pairs=all_pairs, collective=collective, specs=specs)


def make_model(workers: Mesh | int) -> Model:
    shards = count_shards(workers)
    return Model(workers, shards * math.ceil(WIDTH / shards), ROWS)


def check(workers: Mesh | int) -> Outcome:
    model = make_model(workers)
    errors = measure_errors(model)
    error, worker = errors.max(), errors.argmax()  # NaN is the largest
    found = f"weights {error:.2%} off numpy's, on {model.num_workers} workers of {model.num_shards} device(s)"
    if error <= ALLOWED:
        return Outcome("ok", found)
    cause = f"a weight of worker {worker} is {error:.1%} off numpy's, where rounding explains {ALLOWED:.0%}"
    return Outcome("FAILED", found, f"{cause}: {REPORT_IT}")


def measure_errors(model: Model) -> np.ndarray:
    """Return each worker's largest error, as a share of the largest weight.

    Each step starts from new random weights, because workers that have come to agree would hide a wrong peer.
    """
    algorithm, exchange = make_algorithm(optax.sgd(LEARNING_RATE), model), make_exchange(model).function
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
        predicted = weights + LEAD * CORRELATION * last_update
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
