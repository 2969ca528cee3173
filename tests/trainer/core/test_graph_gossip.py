"""`--algorithm=gossip`, against numpy."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from crossover_jax import topology, trainer
from crossover_jax.topology.names import TOPOLOGIES
from crossover_jax.trainer.core.algorithms import make_algorithm
from crossover_jax.trainer.core.graph_gossip import describe_graph
from tests.trainer import line
from tests.trainer.helpers import assert_same_bits


def config_of(**keys):
    return trainer.load_config(algorithm="gossip", num_workers=8, **{f"gossip.{key}": keys[key] for key in keys})


def stepped(config, x, grads, step):
    algorithm = make_algorithm(config, optax.sgd(1.0), x[0])
    return jax.vmap(lambda g, x: algorithm.update(g, algorithm.init(x), x, step)[0], axis_name="worker")(grads, x)


@pytest.mark.parametrize("during", [False, True])
def test_the_order_is_a_key_of_its_own(during):
    x, grads = np.random.default_rng(0).normal(size=(2, 8, 3)).astype(np.float32)
    W = topology.torus(8).matrix(0)
    expected = W @ x - grads if during else W @ (x - grads)
    np.testing.assert_allclose(stepped(config_of(topology="torus", during=during), x, grads, 0), expected, atol=1e-6)


@pytest.mark.parametrize("name", TOPOLOGIES)
def test_every_name_mixes_and_only_pull_is_said_to_lose_the_mean(name):
    config = config_of(topology=name)
    W = stepped(config, jnp.eye(8), jnp.zeros((8, 8)), 1)
    np.testing.assert_allclose(W.sum(1), 1, atol=1e-6)
    assert W.trace() < 7
    assert np.allclose(W.sum(0), 1) == (name != "pull") != ("lose the workers' mean" in "".join(describe_graph(config)))


def test_a_run_says_how_its_file_was_read(tmp_path):
    (tmp_path / "ring.edges").write_text("".join(f"{i} {(i + 1) % 8} {{}}\n" for i in range(8)))
    first, _ = describe_graph(config_of(topology=str(tmp_path / "ring.edges")))
    assert first.endswith("ring.edges: read as an undirected edge list, 8 links, no header; Metropolis weights")


def test_weights_for_push_sum_are_refused(tmp_path):
    np.save(tmp_path / "pushed.npy", topology.pull(8, 6).transpose().matrix(0) / 2 + topology.ring(8).matrix(0) / 2)
    with pytest.raises(ValueError, match=r"each row must sum to 1.*push-sum"):
        make_algorithm(config_of(topology=str(tmp_path / "pushed.npy")), optax.sgd(1.0), jnp.zeros(3))


def test_a_file_trains_as_its_name_does_and_reports_the_busiest_worker(tmp_path):
    def train(name, graph, **hooks):
        keys = {"task": line.__file__, "algorithm": "gossip", "num_workers": 4, "steps": 6, "checkpoint.every": 2}
        config = trainer.load_config(**keys, **{"gossip.topology": graph, "gossip.drop": 0.3})
        return trainer.train(config, tmp_path / name, devices=jax.devices()[:1], **hooks)

    (tmp_path / "star.edges").write_text("0 1 {}\n0 2 {}\n0 3 {}\n")
    expected, rows = train("name", "star")
    assert (rows[-1]["wire_bytes_per_step"], rows[-1]["busiest_wire_bytes_per_step"]) == (1.5 * 96, 3 * 96)
    steps = []
    with pytest.raises(trainer.Preempted):
        train("file", str(tmp_path / "star.edges"), on_step=steps.append, should_stop=lambda: len(steps) == 3)
    assert_same_bits(train("file", str(tmp_path / "star.edges"))[0], expected)
