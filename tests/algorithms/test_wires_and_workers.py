"""Every algorithm with every wire that it takes, on one to four workers, simulated and on a mesh."""

import jax
import numpy as np
import optax
import pytest

import crossover_jax as cj
from crossover_jax.exchange.wire import FEEDBACK_WIRES, GRADIENT_WIRES, WIRES
from tests.algorithms.test_algorithms import ALGORITHMS

SGD = optax.sgd(0.5, momentum=0.0)
PARAMS = {"w": np.linspace(-1, 1, 7 * 13, dtype=np.float32).reshape(7, 13)}


def push_sum(n, wire):
    pool = cj.topology.latin(n, 1)
    return cj.push_sum(SGD, pool, cj.whole(), cj.topology.shuffle(1, 1), wire=wire)


WITH_WIRES = {
    "allreduce": (GRADIENT_WIRES, lambda n, wire: cj.allreduce_sgd(SGD, wire=wire)),
    "average": (WIRES, lambda n, wire: cj.mix_after(SGD, cj.average(wire=wire))),
    "average_of_deltas": (WIRES, lambda n, wire: cj.mix_relative(SGD, cj.average(wire=wire))),
    "average_twice": (WIRES, lambda n, wire: cj.mix_after(SGD, cj.chain(cj.average(), cj.average(wire=wire)))),
    "crossover": (WIRES, lambda n, wire: cj.crossover_sgd(SGD, n, wire=wire)),
    "overlap": (WIRES, lambda n, wire: cj.crossover_sgd(SGD, n, wire=wire, overlap=True, relative=True)),
    "stream": (WIRES, lambda n, wire: cj.crossover_sgd(SGD, n, wire=wire, stream=2)),
    "all_to_all": (WIRES, lambda n, wire: cj.crossover_sgd(SGD, n, wire=wire, collective="all_to_all")),
    "multi_gossip": (WIRES, lambda n, wire: cj.mix_after(SGD, cj.multi_gossip(n, wire=wire))),
    "momentum": (WIRES, lambda n, wire: cj.mix_with_momentum(SGD, cj.crossover(n, wire=wire))),
    "outer": (WIRES, lambda n, wire: cj.outer(SGD, None, cj.crossover(n, wire=wire), 2)),
    "push_sum": (WIRES, push_sum),
    "diloco": (FEEDBACK_WIRES, lambda n, wire: cj.diloco(SGD, optax.sgd(1.0), 2, wire=wire)),
    "streamed": (FEEDBACK_WIRES, lambda n, wire: cj.diloco(SGD, optax.sgd(1.0), 2, stream=True, delay=0, wire=wire)),
    "delayed": (FEEDBACK_WIRES, lambda n, wire: cj.diloco(SGD, optax.sgd(1.0), 2, stream=True, delay=1, wire=wire)),
}
WITHOUT = ("average_params", "local_sgd", "sgp", "d_psgd", "crossover_paper", "neither", "phases")
TABLE = WITH_WIRES | {x: ([None], lambda n, _, x=x: ALGORITHMS[x].make(SGD, n, PARAMS)) for x in WITHOUT}
IN_CI = {
    ("allreduce", "bfloat16", 1),
    ("average_of_deltas", "int4", 1),
    ("average_twice", "int8", 2),
    ("overlap", "int8", 3),
    ("diloco", "int2", 1),
}
CASES = [(name, wire, n) for name, (wires, _) in TABLE.items() for wire in wires for n in (1, 2, 3, 4)]
# The share of the change by which the workers' mean may miss plain SGD. Exchanges of parameters keep that mean.
ROUNDING = {"bfloat16": 0.01, "float16": 0.002, "int8": 0.02, "int4": 0.2, "int2": 0.5, "int1": 1}


def train(algorithm, workers, grads):
    def step(state, grads, t):
        return algorithm.update(grads, state[1], state[0], t)

    state, run = cj.copies((PARAMS, algorithm.init(PARAMS)), workers), cj.per_worker(step, workers, replicated=["t"])
    for t in range(4):
        state = run(state, {"w": grads}, t)
    return np.asarray(state[0]["w"])


@pytest.mark.parametrize(
    ("name", "wire", "n"), [pytest.param(*case, marks=() if case in IN_CI else pytest.mark.slow) for case in CASES]
)
def test_the_mesh_is_the_simulation_and_their_mean_is_plain_sgd(name, wire, n):
    algorithm, grads = TABLE[name][1](n, wire), np.random.default_rng(n).normal(size=(n, 7, 13)).astype(np.float32)
    simulated = train(algorithm, n, grads)
    on_mesh = train(algorithm, cj.make_mesh(n, devices=jax.devices()[:n]), grads)
    change = -2 * grads.mean(0)
    assert np.mean(np.abs(on_mesh - simulated) > 1e-5) < 0.03  # a last bit can tip the rounding of a value
    if name not in ("neither", "delayed"):  # the mean needs load balancing, and a delay overwrites a step's work
        error = np.linalg.norm(simulated.mean(0) - PARAMS["w"] - change) / np.linalg.norm(change)
        assert error < (ROUNDING.get(wire, 1e-5) if name in ("allreduce", "diloco", "streamed") else 1e-5)


def test_a_sole_worker_may_call_all_to_all_itself():
    exchange = cj.per_worker(lambda x: jax.lax.all_to_all(x, "worker", 0, 0), 1, donate=False)
    np.testing.assert_array_equal(exchange(PARAMS["w"][None, :1]), PARAMS["w"][None, :1])
