"""Differences to a reference, on a narrow wire."""

import asyncio

import jax.numpy as jnp
import numpy as np
import pytest

from crossover_jax import whole
from crossover_jax.exchange.wire import Wire
from crossover_jax.islands import NoState, static
from crossover_jax.islands.gossip.ledger import Arrival
from crossover_jax.islands.gossip.payload import Payload
from crossover_jax.islands.gossip.reference import max_magnitude
from crossover_jax.islands.simulated import Network, SimulatedIsland
from tests.islands.helpers import run

FIRST = jnp.asarray(np.random.default_rng(0).standard_normal(512), jnp.bfloat16)
ROSTER = static({"a": "a:1", "b": "b:1"})


def exchanged(payload, x, y):
    mine, theirs = ([tuple(map(np.asarray, bits)) for bits in payload.pack(tree)] for tree in (x, y))
    return payload.add(x, [Arrival(k, *sides) for k, sides in enumerate(zip(mine, theirs, strict=True))])[0]


def test_what_is_sent_is_the_rounded_difference_to_a_reference_of_a_narrower_dtype():
    first = np.asarray(FIRST, np.float32)
    x, y = ({"w": first + 1e-3 * np.random.default_rng(seed).standard_normal(512, np.float32)} for seed in (1, 2))
    moved = exchanged(Payload(x, whole(), "int4", {"w": FIRST}), x, y)
    ours, theirs = (np.asarray(Wire("int4").quantize(jnp.asarray(tree["w"] - first))) for tree in (x, y))
    np.testing.assert_allclose(moved["w"], x["w"] + (theirs - ours) / 2, atol=3e-7)


@pytest.mark.parametrize("wire", ["int8", "int4"])
def test_a_leaf_that_is_equal_on_all_islands_stays_equal(wire):
    x, y = ({"frozen": jnp.linspace(-1, 1, 100), "trained": jnp.full(20, value)} for value in (2.0, 3.0))
    moved = exchanged(Payload(x, whole(), wire), x, y)
    np.testing.assert_array_equal(moved["frozen"], x["frozen"])
    np.testing.assert_allclose(moved["trained"], 2.5, rtol=1e-6)


def spread(reference, steps):
    async def scene():
        network, rng = Network(latency=0.01), np.random.default_rng(1)
        values = [np.asarray(FIRST, np.float32)] * 2
        keys = {"like": values[0], "cut": whole(), "wire": "int4", "reference": reference}
        islands = [SimulatedIsland(network, ROSTER, name, **keys) for name in "ab"]
        await asyncio.gather(*(island.joined(values[0], clock={}) for island in islands))
        for _ in range(steps):
            for i, island in enumerate(islands):
                stepped = np.asarray(values[i]) + np.float32(0.01 / steps) + 1e-4 * rng.standard_normal(512, np.float32)
                values[i] = island.exchange(stepped, stepped)
            await asyncio.sleep(1.0)
        assert np.mean(np.mean(values, 0) - np.asarray(FIRST, np.float32)) == pytest.approx(0.01, rel=0.05)
        return np.sqrt(np.var(values, 0).sum())  # the consensus distance

    return run(scene())


@pytest.mark.slow
def test_int4_of_the_differences_keeps_islands_ten_times_closer_than_int4_of_the_weights():
    differences, weights = spread(FIRST, 2000), spread(None, 2000)
    print(f"consensus distance: {differences:.3g} with differences, {weights:.3g} with weights")
    assert 10 * differences < weights


@pytest.mark.parametrize("other", [{"reference": FIRST.at[5].add(1)}, {"reference": FIRST, "base": "other"}, {}])
def test_another_reference_or_base_is_refused_by_name(other):
    async def scene():
        network, like = Network(latency=0.01), FIRST.astype(jnp.float32)
        keys = {"like": like, "cut": whole(), "patience": 1.0}
        a = SimulatedIsland(network, ROSTER, "a", reference=FIRST, **keys)
        assert a._node.layout.base == Payload(like, whole(), None, like).layout.base  # the dtype does not matter
        await a.joined(like, found=True)
        with pytest.raises(NoState, match="a: it has another model: its frozen base, or the reference of its diff"):
            await SimulatedIsland(network, ROSTER, "b", **keys, **other).joined(like)

    run(scene())


def test_a_reference_of_other_shapes_is_one_sentence():
    with pytest.raises(
        ValueError, match=r"^`reference` must have .* got 'w' of shape \(512,\), where `like` has \(3,\)"
    ):
        Payload({"w": jnp.ones(3)}, whole(), None, {"w": FIRST})


def test_a_seeded_reference_may_differ_in_its_last_bits_but_not_in_its_seed_or_scale():
    first = np.random.default_rng(0).standard_normal(512, np.float32)
    others = np.nextafter(first, np.inf), np.random.default_rng(1).permutation(first), 2 * first
    own, *bases = (Payload(first, whole(), "int8", x, is_seeded=True).layout.base for x in (first, *others))
    assert [base == own for base in bases] == [True, False, False]


@pytest.mark.full_compilation
def test_a_nan_in_a_large_leaf_is_seen():
    values = np.ones((2, 30_000), np.float32)
    values[1, 777] = np.nan
    assert np.isnan(max_magnitude([values]))
