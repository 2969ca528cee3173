"""No two leaves share the scale of a block of integers."""

import jax
import numpy as np
import pytest

import crossover_jax as cj
from crossover_jax.costs.traced import wire_bytes
from crossover_jax.exchange.wire import MAX_INTEGER, Wire
from tests.oracles import quantize_in_blocks

WORKERS = 4
LATIN = cj.topology.latin(WORKERS, 2)
SHAPES = {"a": (20,), "b_frozen": (100,), "c": (3,), "d_frozen": (4, 300), "e": (4, 290), "f_frozen": (1,), "g": (7,)}
MIXES = {
    "channels": lambda wire: cj.crossover(WORKERS, wire=wire),
    "two segments in a channel": lambda wire: cj.gossip(LATIN, cj.by_size(4), wire=wire),
    "a fixed table": lambda wire: cj.gossip(LATIN, cj.by_size(4), np.array([[0, 0, 1, 0]]), wire=wire),
    "switch": lambda wire: cj.gossip(LATIN, cj.by_size(3), cj.topology.sample, wire=wire),
    "rows": lambda wire: cj.gossip(LATIN, cj.by_rows(4, align=8), wire=wire, in_flight=1),
    "stream": lambda wire: cj.crossover(WORKERS, wire=wire, stream=2),
    "two peers": lambda wire: cj.gossip(cj.topology.ring(WORKERS), cj.whole(), wire=wire),
    "average": lambda wire: cj.average(wire=wire),
}


@pytest.mark.parametrize("name", MAX_INTEGER)
@pytest.mark.parametrize("starts", [(), (256, 512), (1, 2, 255, 256, 300, 699)])
def test_each_leaf_in_a_block_has_its_own_scale_for_four_bytes(name, starts):
    sizes = 10.0 ** np.searchsorted(starts, np.arange(700), side="right")
    x = (np.random.default_rng(0).normal(size=700) * sizes).astype(np.float32)
    wire = Wire(name).with_seams(starts)
    expected = quantize_in_blocks(x[None], MAX_INTEGER[name], starts)[0]
    np.testing.assert_allclose(jax.jit(wire.quantize)(x), expected, rtol=1e-6)
    num_scales = 3 + np.count_nonzero(np.mod(starts, 256))
    assert jax.eval_shape(wire.encode, x).size == {"int8": 700, "int4": 350}[name] + 4 * num_scales


def place(name):
    if name == "simulated":
        return WORKERS
    inner = {"device": 2} if name == "workers of two devices" else {}
    return cj.make_mesh(WORKERS, inner, devices=jax.devices()[: WORKERS * (1 + len(inner))])


@pytest.mark.each_value_once
@pytest.mark.parametrize("form", MIXES)
@pytest.mark.parametrize("wire", MAX_INTEGER)
@pytest.mark.parametrize("where", ["mesh", "simulated", "workers of two devices"])
def test_a_leaf_that_is_equal_on_all_workers_stays_so_beside_leaves_that_differ(form, wire, where):
    rng = np.random.default_rng(0)
    tree = {name: 5 * rng.normal(size=(WORKERS, *shape)).astype(np.float32) for name, shape in SHAPES.items()}
    frozen = {name: np.broadcast_to(x[0] / 5, x.shape) for name, x in tree.items() if "frozen" in name}
    tree = mixed = tree | frozen
    mix = cj.per_worker(MIXES[form](wire), place(where), replicated=(1,), donate=False)
    for step in range(4):
        mixed = jax.device_get(mix(mixed, np.int32(step)))
    for name, x in tree.items():
        np.testing.assert_allclose(mixed[name].sum(0), x.sum(0), atol=1e-4)
        if name in frozen:
            np.testing.assert_allclose(mixed[name], x, rtol=0, atol=1e-5)  # float32 rounds; a shared scale: 1e-2
        else:
            assert np.std(mixed[name], 0).mean() < 0.7 * np.std(x, 0).mean()


def test_a_channel_has_room_for_the_seams_of_the_segment_with_most():
    tree = {name: np.zeros(size, np.float32) for name, size in {"a": 10, "b": 20, "c": 738, "d": 256}.items()}
    mix = cj.gossip(LATIN, cj.by_size(2), wire="int8")
    assert wire_bytes(mix, tree, np.int32(0), num_workers=WORKERS) == 2 * (512 + 4 * (2 + 2))
    assert wire_bytes(lambda x: mix(x, 0), tree, num_workers=WORKERS) == 2 * (512 + 4 * 2) + 4 * 2
