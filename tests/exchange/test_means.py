"""An average with rounded messages, alone and beside a reference that follows it."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax.costs.traced import wire_bytes
from tests.oracles import quantize_in_blocks

WORKERS = 4
on_both = pytest.mark.parametrize("where", ["simulated", "mesh"], indirect=True)


@pytest.fixture
def where(request):
    return WORKERS if request.param == "simulated" else cj.make_mesh(WORKERS, devices=jax.devices()[:WORKERS])


def placed(tree, where):
    tree = jax.tree.map(jnp.asarray, tree)
    return tree if isinstance(where, int) else jax.device_put(tree, NamedSharding(where, P("worker")))


def run(function, tree, where):
    return cj.per_worker(lambda x: function(x, 0), where)(placed(tree, where))


def noise(*shape, seed=0):
    return np.random.default_rng(seed).normal(size=(WORKERS, *shape)).astype(np.float32)


def exchanged(x, most, starts=()):
    """The definition in numpy, for rows of up to 256 values and leaves at `starts`: the new values, and their mean."""

    def rounded(rows):
        length = rows.shape[-1]
        seams = {*range(length, WORKERS * length, length), *starts}
        parts = np.split(rows.reshape(*rows.shape[:-2], -1), sorted(seams), axis=-1)
        return np.hstack([quantize_in_blocks(np.atleast_2d(part), most) for part in parts]).reshape(rows.shape)

    rows = np.asarray(x, np.float64).reshape(WORKERS, WORKERS, -1)
    exact = rounded(rows).mean(0)
    after = rows - rounded(rows) + rounded(exact)
    for i in range(WORKERS):
        after[i, i] += WORKERS * (exact - rounded(exact))[i]
    return after.reshape(x.shape), np.tile(rounded(exact).reshape(-1), (WORKERS, 1))


@pytest.mark.each_value_once
@on_both
@pytest.mark.parametrize(("wire", "most"), [("int8", 127), ("int4", 7)])
def test_a_rounded_average_is_its_definition_and_all_workers_get_the_same_mean(wire, most, where):
    x = noise(400)
    tree = {"a": x[:, :150].reshape(WORKERS, 10, 15), "b": x[:, 150:]}  # one bucket
    found = run(cj.average(wire=wire).with_mean, tree, where)
    after, mean = (np.hstack([np.reshape(each[name], (WORKERS, -1)) for name in "ab"]) for each in found)
    np.testing.assert_allclose((after, mean), exchanged(x, most, starts=[150]), atol=1e-5)
    np.testing.assert_array_equal(mean, np.tile(mean[0], (WORKERS, 1)))


@pytest.mark.each_value_once
@on_both
@pytest.mark.parametrize("wire", ["float32", "bfloat16", "float16", "int8", "int4"])
def test_every_wire_keeps_the_sum_and_leaves_the_rest_at_home(wire, where):
    tree = {"long": noise(1301), "scalar": noise(), "empty": noise(0), "home": noise(3), "count": np.arange(WORKERS)}
    found = run(cj.average(wire=wire, leaves=lambda name: name != "home"), tree, where)
    for name in ("long", "scalar"):
        np.testing.assert_allclose(np.sum(found[name], 0), tree[name].sum(0), atol=1e-5)
    assert np.std(found["long"], 0).mean() < {"int4": 0.2, "float32": 1e-6}.get(wire, 0.02)
    for name in ("home", "count", "empty"):
        np.testing.assert_array_equal(found[name], tree[name])


@pytest.mark.parametrize("wire", ["bfloat16", "int4"])
def test_a_mask_of_infinities_stays_and_spoils_nothing(wire):
    x = noise(40)
    x[:, 3] = -np.inf
    found = np.asarray(run(cj.average(wire=wire), x, WORKERS))
    np.testing.assert_array_equal(found[:, 3], -np.inf)
    np.testing.assert_allclose(np.delete(found, 3, 1).sum(0), np.delete(x, 3, 1).sum(0), atol=1e-5)


def test_an_average_in_int4_sends_the_rounded_bytes_of_a_ring():
    sent = wire_bytes(lambda x: cj.average(wire="int4")(x, 0), jnp.zeros(8 * 512), num_workers=8)
    assert sent == 2 * 7 * (512 / 2 + 2 * 4)


@pytest.mark.each_value_once
@on_both
@pytest.mark.parametrize("overlap", [False, True])
def test_the_reference_follows_a_rounded_average(overlap, where):
    algorithm = cj.mix_relative(optax.sgd(1.0), cj.average(wire="int4"), renew_every=3, overlap=overlap)
    step = cj.per_worker(lambda x, state, g, t: algorithm.update(g, state, x, t), where, ["t"], donate=False)
    first = jnp.asarray(10 * noise(40)[0])
    now, state = cj.copies(lambda: (first, algorithm.init(first)), where)
    for t in range(4):
        x, reference, u = np.asarray(now), np.asarray(state.reference), noise(40, seed=t + 1)
        after, mean = exchanged((x if overlap else x + u) - reference, 7)
        expected = reference + after + (u if overlap else 0)
        now, state = step(now, state, placed(-u, where), jnp.int32(t))
        np.testing.assert_allclose(now, expected, atol=1e-4)
        followed = np.tile(expected.mean(0), (WORKERS, 1)) if t == 2 else reference + mean
        np.testing.assert_allclose(state.reference, followed, atol=1e-4)
        np.testing.assert_array_equal(state.reference, np.tile(state.reference[0], (WORKERS, 1)))


@pytest.mark.parametrize(("combine", "exchanges"), [(cj.every, 0), (cj.repeat, 2)])
def test_a_reference_does_not_skip_what_is_around_an_average(combine, exchanges):
    algorithm, x = cj.mix_relative(optax.sgd(1.0), combine(2, cj.average(wire="int4")), 100), noise(40)
    found = run(lambda x, t: algorithm.update(0 * x, algorithm.init(0 * x), x, t)[0], x, WORKERS)
    for _ in range(exchanges):
        x, _ = exchanged(x, 7)
    np.testing.assert_allclose(found, x, atol=1e-5)


def test_a_wire_must_be_known_and_on_one_level():
    with pytest.raises(ValueError, match="`wire` must be None or one of"):
        cj.average(wire="int3")
    both = cj.per_worker(lambda x: cj.average(wire="int8")(x, 0), (2, 2), axis=("worker", "fast"))
    with pytest.raises(ValueError, match=r"exchange along one of .* then along the other"):
        both(jnp.zeros((4, 3)))
    with pytest.raises(ValueError, match="The names are 'w'"):
        run(cj.average(wire="int8", leaves=lambda name: False), {"w": noise(3)}, WORKERS)


@on_both
def test_the_sum_of_float16_leaves_does_not_overflow(where):
    x = np.full((WORKERS, 3), 60_000, np.float16)
    np.testing.assert_array_equal(run(cj.average(), x, where), x, strict=True)
