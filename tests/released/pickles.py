"""Lets a release pickle the library's states and records, which name their classes by the paths of their modules.

PYTHONPATH=/tmp/0.5 python -P tests/released/pickles.py 0.5
"""

import pathlib
import pickle
import sys

import jax
import numpy as np
import optax

import crossover_jax as cj
from crossover_jax import compiled, islands, plan, topology

HERE = pathlib.Path(__file__).parent
WORKERS = 4
SGD = optax.sgd(0.1, momentum=0.9)
PARAMS = {"kernel": np.arange(6, dtype=np.float32).reshape(2, 3), "bias": np.ones(3, np.float32)}
ALGORITHMS = {
    "allreduce": lambda: cj.allreduce_sgd(optax.chain(SGD, cj.track_finite())),
    "gossip_adamw": lambda: cj.crossover_sgd(cj.gossip_adamw(0.1, WORKERS), WORKERS),
    "lars": lambda: cj.crossover_sgd_paper(cj.lars(0.1), WORKERS, cj.by_size(2)),
    "relative": lambda: cj.crossover_sgd(SGD, WORKERS, relative=True),
    "push_sum": lambda: cj.push_sum(SGD, topology.pull(WORKERS, 3, seed=1).transpose(), cj.by_size(3)),
    "outer": lambda: cj.outer(SGD, SGD, cj.crossover(WORKERS), every=2),
    "outer_relative": lambda: cj.outer(SGD, SGD, cj.crossover(WORKERS), every=2, relative=True),
    "diloco": lambda: cj.diloco(SGD, every=2),  # from version 0.6 on, as is the next
    "gossip_lars": lambda: cj.crossover_sgd(cj.gossip_lars(0.1, WORKERS), WORKERS),
    "diloco_stream": lambda: cj.diloco(SGD, every=4, stream=True),  # from version 0.7 on, as is the next
    "muon": lambda: cj.crossover_sgd(cj.muon(0.1, roles(), weight_decay=0.1), WORKERS),
    "overlap": lambda: cj.crossover_sgd(SGD, WORKERS, peers=3, overlap=True),  # from version 0.9 on
    "sketch": lambda: cj.crossover_sgd(cj.gossip_adamw(0.1, WORKERS), WORKERS),  # from version 0.10 on
    "crossover_adamw": lambda: from_optax(cj.crossover_adamw(0.1)),  # from version 0.11 on, as is the next
    # Versions 0.11 and 0.12 took pretrained=True.
    "with_crossover": lambda: from_optax(cj.with_crossover(optax.sgd(0.1, 0.9, nesterov=True))),
}


def from_optax(tx):
    """The transformation as an algorithm. It counts the steps itself."""

    def update(grads, state, params, step):
        updates, state = tx.update(grads, state, params)
        return optax.apply_updates(params, updates), state

    return cj.Algorithm(tx.init, update)


def roles():
    return {"kernel": cj.Role("matrix", (0,), (1,)), "bias": cj.Role("elementwise")}


def records():
    pool = topology.latin(WORKERS, 3)
    return {
        "pool": pool,
        "contraction": topology.contraction(pool),
        "messages": topology.messages(pool),
        "cut": cj.by_size(3),
        "cut_by_rows": cj.by_rows(2),
        "link": plan.Link(1e9, 1e-3),
        "traffic": compiled.Traffic("all-reduce", ("worker",), "DCN", 1, 2.0, 4.0),
        "ending": islands.Ending(PARAMS, None, ("a",), ("b",)),
        "optax_state": jax.device_get(cj.as_optax(cj.allreduce_sgd(SGD)).init(PARAMS)),
        "function": cj.crossover_sgd,
    }


def train(algorithm, steps, carry=None):
    """The parameters and the state of all workers after these steps, with a constant gradient for each worker."""

    def step(carry, gradient, count):
        params, state = carry
        return algorithm.update(jax.tree.map(lambda x: gradient + 0 * x, params), state, params, count)

    carry = carry or cj.copies((PARAMS, algorithm.init(PARAMS)), WORKERS)
    step_of_all = jax.jit(jax.vmap(step, in_axes=(0, 0, None), axis_name="worker"))
    for count in steps:
        carry = step_of_all(carry, np.arange(1, WORKERS + 1, dtype=np.float32), count)
    return jax.device_get(carry)


def main(version):
    states = {name: [train(make(), range(steps)) for steps in (3, 6)] for name, make in ALGORITHMS.items()}
    (HERE / f"{version}.pickle").write_bytes(pickle.dumps({"states": states, "records": records()}))


if __name__ == "__main__":
    main(sys.argv[1])
