"""An exchange between all pairs of workers is one all-to-all, with the values of the permutes and of numpy."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax import topology
from crossover_jax.costs.traced import wire_bytes


def make_mesh(num_workers, fsdp=1):
    return cj.make_mesh(num_workers, {"fsdp": fsdp}, devices=jax.devices()[: num_workers * fsdp])


def exchange(mix, workers, tree, step=5):
    return jax.device_get(cj.per_worker(mix, workers, replicated=[1], donate=False)(tree, np.int32(step)))


def draw_tree(num_workers):
    rng = np.random.default_rng(0)
    shapes = {"bias": (5,), "empty": (0,), "kernel": (30, 70), "scale": ()}
    return {name: rng.normal(size=(num_workers, *shape)).astype(np.float32) for name, shape in shapes.items()}


@pytest.mark.parametrize(
    ("num_workers", "options"),
    [(2, {}), (5, {"stream": 2}), (6, {"peers": 3, "all_pairs": True}), (4, {"peers": 3})],
    ids=str,
)
def test_leaves_of_all_dtypes_travel_in_one_collective_and_are_mixed_as_by_numpy(num_workers, options):
    tree = draw_tree(num_workers)
    tree |= {"complex": 1j * tree["bias"], "narrow": tree["bias"].astype(np.float16), "count": np.arange(num_workers)}
    mix = cj.crossover(num_workers, collective="all_to_all", **options)
    step = cj.per_worker(mix, make_mesh(num_workers), replicated=[1], donate=False)
    text = step.lower(tree, np.int32(5)).as_text()
    assert (text.count("stablehlo.all_to_all"), text.count("collective_permute")) == (1, 0)

    pool, cut, table = mix.function.pool, mix.function.cut, mix.function.table
    segments = cut.segment_of(jax.tree.map(lambda x: x[0], tree))
    for name, result in jax.device_get(step(tree, np.int32(5))).items():
        expected = tree[name]
        for segment, round_ in enumerate(table[5 % len(table)]):
            if round_ >= 0:
                expected = np.where(
                    segments[name] == segment, np.tensordot(pool.matrix(round_), tree[name], 1), expected
                )
        np.testing.assert_allclose(result, expected, atol=1e-3 if name == "narrow" else 1e-6, err_msg=name)


@pytest.mark.parametrize(
    ("options", "fsdp"),
    [({"wire": "int8", "peers": 2}, 1), ({"wire": "int4", "stream": 2}, 2), ({"wire": "bfloat16"}, 1)],
    ids=str,
)
def test_quantized_messages_give_the_values_and_the_bytes_of_separate_permutes(options, fsdp):
    tree, mesh = draw_tree(4), make_mesh(4, fsdp)
    specs = dict.fromkeys(tree, P()) | {"kernel": P("fsdp")}
    mixes = [cj.crossover(4, all_pairs=True, collective=c, specs=specs, **options) for c in ("all_to_all", "ppermute")]
    rounds = mixes[0].function
    separate = cj.gossip(rounds.pool, rounds.cut, rounds.table, wire=options["wire"], specs=specs)
    expected = exchange(separate, mesh, tree)
    results = [exchange(mix, mesh, tree) for mix in mixes] + ([exchange(mixes[0], 4, tree)] if fsdp == 1 else [])
    for result in results:
        jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-6), result, expected)
    sent = [wire_bytes(mix, cj.one_worker(tree, 0), jnp.int32(0), num_workers=4) for mix in (separate, *mixes)]
    assert sent[1] == sent[2] == pytest.approx(sent[0], rel=0.05)  # channels reserve a scale for their first value


def variance_under_unit_noise(pool):
    total = 0.0
    for first in range(pool.num_rounds):
        noise = np.eye(pool.num_workers) - 1 / pool.num_workers
        for step in range(12):
            noise = pool.apply((first + step) % pool.num_rounds, noise)
            total += np.square(noise).sum()
    return total / pool.num_workers / pool.num_rounds


@pytest.mark.parametrize("peers", [1, 3])
def test_the_pool_loads_all_links_equally_and_mixes_as_fast_as_the_exponential_graph(peers):
    for n in (5, 6, 7, 8, 12, 16, 24, 32, 64):
        pool = topology.all_pairs(n, peers)
        messages = (pool.receive_from[..., None] == np.arange(n)).sum((0, 1))
        np.testing.assert_array_equal(messages, peers * (1 - np.eye(n)))
        sparse = topology.exponential(n) if peers == 1 else topology.strided(n, peers)
        assert variance_under_unit_noise(pool) < 1.01 * variance_under_unit_noise(sparse), n


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"collective": "all_to_all"}, "pass `all_pairs=True`"),
        ({"collective": "all_to_all", "all_pairs": True, "in_flight": 1}, "leave out `in_flight`"),
        ({"collective": "all_gather"}, "one of ppermute, all_to_all"),
        ({"all_pairs": True, "cut": cj.by_size(8)}, "`all_pairs` cannot be combined with"),
    ],
)
def test_what_cannot_be_an_all_to_all_is_refused(options, message):
    with pytest.raises(ValueError, match=message):
        cj.crossover(16, **options)
