"""Exchanges that cross no link, against those of a mesh; and `repeat`, against its rounds one by one."""

import jax
import numpy as np
import pytest

import crossover_jax as cj
from crossover_jax.costs.compiled import collectives
from crossover_jax.exchange import in_memory

WORKERS = 4
SHAPES = {"a": (20,), "b": (70, 130), "c": (3,), "d": (0,), "e": (9, 1024), "f": (700,)}
MIXES = {
    "floats": lambda: cj.crossover(WORKERS, cut=cj.by_size(9)),  # some segments lie wholly inside a leaf
    "bfloat16 in two rounds": lambda: cj.repeat(2, cj.crossover(WORKERS, wire="bfloat16")),
    "the paper's cut": lambda: cj.gossip(cj.topology.balanced(WORKERS, 2), cj.by_module(tree(), 1), cj.topology.sample),
    "multi_gossip": lambda: cj.multi_gossip(WORKERS),
    "a stream in int4": lambda: cj.crossover(WORKERS, wire="int4", stream=2),
    "two peers in int8": lambda: cj.gossip(cj.topology.ring(WORKERS), cj.whole(), wire="int8"),
    "unequal shares in int8": lambda: cj.gossip(cj.topology.pull(WORKERS, 2), cj.by_size(2), wire="int8"),
}


def tree():
    rng = np.random.default_rng(0)
    leaves = {name: 10**i * rng.normal(size=(WORKERS, *shape)) for i, (name, shape) in enumerate(SHAPES.items())}
    leaves["f"][2, 5] = -np.inf
    return leaves


def on_mesh():
    return cj.make_mesh(WORKERS, devices=jax.devices()[:WORKERS])


@pytest.mark.parametrize("name", MIXES)
def test_the_values_are_those_of_a_mesh(name, monkeypatch):
    calls = []
    monkeypatch.setattr(
        in_memory, "_find_runs", lambda *args, runs=in_memory._find_runs: calls.append(args) or runs(*args)
    )
    with jax.enable_x64(True):  # so that no tie is rounded in another direction
        expected = cj.per_worker(MIXES[name](), on_mesh(), 1, donate=False)(tree(), 3)
        assert not calls
        for workers in (WORKERS, cj.on_devices(WORKERS, jax.devices()[:2])):
            actual = cj.per_worker(MIXES[name](), workers, 1, donate=False)(tree(), 3)
            jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-9, atol=1e-9), actual, expected)
    assert len(calls) == (2 if name == "multi_gossip" or "int" in name else 1)


def test_repeat_packs_once_for_all_rounds():
    mesh = cj.make_mesh(4, {"device": 2}, devices=jax.devices()[:8])
    once = cj.crossover(4, pool=cj.topology.latin(4, 2), table=cj.topology.rotate, wire="int8")  # its rounds differ
    leaves = jax.tree.map(np.float32, tree())
    steps = [cj.per_worker(cj.repeat(2, mix), mesh, 1, donate=False) for mix in (once, lambda *args: once(*args))]
    traced = [step.trace(leaves, 3) for step in steps]
    compiled = [each.lower().compile() for each in traced]
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-5), *(step(leaves, 3) for step in compiled))
    assert [str(each.jaxpr).count("_concatenate_on_cpu") for each in traced] == [1, 2]
    assert [collectives(step.as_text())["all-gather"] for step in compiled] == [1, 2]
