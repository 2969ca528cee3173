"""What holds for every pool, table and wire, on sizes and values that hypothesis draws."""

import functools
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from crossover_jax import topology
from crossover_jax.exchange.wire import BLOCK, MAX_INTEGER, Wire

WORKERS = st.integers(2, 40)
SIZES = st.integers(1, 12)
PEERS = st.integers(1, 4)
SEEDS = st.integers(0, 2**32)

# Pools


def calls(function, *arguments):
    """Calls that a test makes itself: beartype's checks draw random numbers, which a strategy must not."""
    return st.builds(functools.partial, st.just(function), *arguments)


SHIFTS = WORKERS.flatmap(lambda n: calls(topology.latin, st.just(n), st.integers(1, n - 1), SEEDS))
RANDOM = st.one_of(
    SHIFTS,
    calls(topology.balanced, WORKERS, SIZES, SEEDS),
    calls(topology.derangements, WORKERS, SIZES, SEEDS),
    calls(lambda n, size, k, seed: topology.symmetric(n * k, size, k, seed=seed), WORKERS, SIZES, PEERS, SEEDS),
)
BALANCED = st.one_of(
    RANDOM,
    calls(topology.ring, WORKERS, st.booleans()),
    calls(topology.exponential, WORKERS, PEERS),
    calls(topology.base, WORKERS, PEERS),
    calls(topology.complete, WORKERS),
)


def matrices(pool):
    """`[rounds, workers, workers]`, from the definition of a round."""
    identity = np.eye(pool.num_workers)
    received = pool.share[:, 1:, :, None] * identity[pool.receive_from]
    return pool.share[:, 0, :, None] * identity + received.sum(1)


@given(BALANCED)
def test_balanced_pools_are_doubly_stochastic(make):
    pool = make()
    np.testing.assert_allclose(matrices(pool).sum(1), 1)
    np.testing.assert_allclose(matrices(pool).sum(2), 1)


@given(st.one_of(BALANCED, calls(topology.pull, WORKERS, SIZES, SEEDS)))
def test_all_views_of_a_pool_agree(make):
    pool = make()
    expected = matrices(pool)
    np.testing.assert_allclose(matrices(pool.transpose()), expected.swapaxes(1, 2))
    assert pool.keeps_agreement
    assert pool.keeps_mass == np.allclose(expected.sum(1), 1)
    for number, matrix in enumerate(expected):
        np.testing.assert_allclose(pool.matrix(number), matrix)
        np.testing.assert_allclose(pool.apply(number, np.eye(pool.num_workers)), matrix)


@given(RANDOM)
def test_in_a_random_round_each_worker_takes_half_from_another(make):
    pool = make()
    assert set(np.unique(matrices(pool))) <= {0, 0.5}


@given(SHIFTS)
def test_shifts_use_no_link_twice_and_load_all_hosts_alike(make):
    pool = make()
    workers = np.arange(pool.num_workers)
    sources = pool.receive_from[:, 0]
    assert all(len(set(column)) == pool.num_rounds for column in sources.T)
    for per_host in range(1, pool.num_workers):
        if pool.num_workers % per_host == 0:
            from_outside = (sources // per_host != workers // per_host).reshape(pool.num_rounds, -1, per_host).sum(2)
            assert not np.ptp(from_outside, axis=1).any()


@given(st.integers(1, 100), PEERS)
def test_a_pass_of_the_base_graph_averages_any_number_of_workers(num_workers, peers):
    pool = topology.base(num_workers, peers)
    np.testing.assert_allclose(functools.reduce(np.matmul, matrices(pool)[::-1]), 1 / num_workers)
    assert pool.num_rounds <= 2 * np.log(num_workers) / np.log(peers + 1) + 2


# Tables


def spread(rounds, pool_size):
    """How much more often the commonest round is taken than the rarest."""
    return np.ptp(np.bincount(rounds, minlength=pool_size))


@given(st.integers(1, 40), SIZES, SIZES, SEEDS)
def test_every_step_of_a_shuffled_table_loads_the_rounds_evenly(num_segments, pool_size, period, seed):
    table = topology.shuffle(num_segments, pool_size, period, seed=seed)
    np.testing.assert_array_equal(table, topology.shuffle(num_segments, pool_size, period, seed=seed))
    assert table.shape == (period, num_segments)
    assert table.max() < pool_size
    assert all(spread(row, pool_size) <= 1 for row in table)


@given(st.integers(1, 40), SIZES, SIZES, SIZES, SEEDS)
def test_a_stream_sends_each_segment_once_in_any_window(num_segments, pool_size, every, period, seed):
    table = topology.stream(num_segments, pool_size, every, period=period, seed=seed)
    for step, row in enumerate(table):
        window = table.take(range(step, step + every), axis=0, mode="wrap")
        np.testing.assert_array_equal((window >= 0).sum(0), 1)
        assert spread(row[row >= 0], pool_size) <= 1


@given(st.sampled_from([topology.rotate, topology.cycle]), SIZES, SIZES)
def test_ordered_tables_walk_through_the_pool(make, num_segments, pool_size):
    table = make(num_segments, pool_size)
    np.testing.assert_array_equal(np.roll(table, -1, axis=0), (table + 1) % pool_size)


# Wires. One length, odd and of more than two blocks, so that each wire is compiled once.

LENGTH = 2 * BLOCK + 7
VECTORS = arrays(np.float32, LENGTH, elements=st.floats(width=32, allow_nan=False, allow_infinity=False))
STARTS = st.sets(st.integers(1, LENGTH - 1).filter(lambda start: start % BLOCK), min_size=3, max_size=3)
TINY = float(np.finfo(np.float32).tiny)  # XLA takes smaller numbers for zero


@functools.partial(jax.jit, static_argnums=(0, 1))
def sent(name, toward_zero, seams, vector):
    """The message, and what its receiver reads."""
    wire = Wire(name, toward_zero, seams)
    message = wire.encode(vector)
    return message, wire.decode(message, vector).astype(jnp.float32)


@pytest.mark.parametrize("toward_zero", [False, True])
@pytest.mark.parametrize("name", ["int8", "int4"])
@settings(max_examples=60)
@given(VECTORS, st.one_of(st.just(set()), STARTS))
def test_integers_err_by_a_step_of_their_own_leaf_and_block(name, toward_zero, vector, starts):
    message, received = jax.device_get(sent(name, toward_zero, Wire().with_seams(starts).seams, vector))
    edges = sorted({0, BLOCK, 2 * BLOCK, LENGTH, *starts})
    assert message.nbytes == {"int8": LENGTH, "int4": (LENGTH + 1) // 2}[name] + 4 * (len(edges) - 1)
    error = np.abs(received.astype(float) - vector)
    for start, end in itertools.pairwise(edges):
        step = float(np.abs(vector[start:end]).max()) / MAX_INTEGER[name]
        assert error[start:end].max() <= (1.001 if toward_zero else 0.501) * step + 128 * TINY
    if toward_zero:
        assert (np.abs(received) <= np.abs(vector)).all()


@pytest.mark.parametrize("name", ["bfloat16", "float16"])
@settings(max_examples=60)
@given(VECTORS)
def test_floats_are_rounded_as_numpy_rounds_them_and_stay_finite(name, vector):
    limits = jnp.finfo(name)
    clipped = vector.clip(float(limits.min), float(limits.max))
    message, nearest = jax.device_get(sent(name, False, None, vector))
    assert message.nbytes == 2 * LENGTH
    np.testing.assert_allclose(nearest, clipped.astype(name).astype(float), rtol=0, atol=float(limits.tiny))
    _, smaller = jax.device_get(sent(name, True, None, vector))
    assert (np.abs(smaller) <= np.abs(vector) + TINY).all()
    np.testing.assert_allclose(smaller, clipped, rtol=float(limits.eps), atol=float(limits.tiny))
