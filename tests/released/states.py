"""Prints the leaves of the state for each algorithm and optimizer of a released version. `make.py` runs it there."""

import json
import sys

import jax
import ml_collections

OF_BOTH = ["alone", "allreduce", "local_sgd", "d_psgd", "sgp", "crossover", "crossover_phases", "crossover_paper"]
CASES = {
    "0.1": [
        *({"algorithm.name": name} for name in OF_BOTH),
        *({"algorithm.name": f"crossover_{name}"} for name in ("no_balance", "no_segments", "neither")),
        *({"optimizer.name": name} for name in ("lars", "adamw")),
        {"algorithm.renew": 2},
        {"algorithm.momentum_rounds": 1},
    ],
    "0.2": [
        *({"algorithm": name} for name in (*OF_BOTH, "outer", "noloco")),
        *({"optimizer": name} for name in ("lars", "adamw", "gossip_adamw", "oracle_adamw", "muon")),
        {"algorithm": "des_loc", "optimizer": "adamw"},
        {"algorithm": "outer", "outer.stream": True, "outer.overlap": True},
        {"crossover.renew_every": 2},
        {"crossover.momentum_rounds": 1},
        {"clip_norm": 1.0},
    ],
}


def shapes_of(overrides):
    """One worker's state of a linear model, by the module paths of versions 0.1 and 0.2."""
    from experiments.program import make_program

    from experiments import data
    from experiments.configs import fashion_mnist

    config = fashion_mnist.get_config()
    config.model.name = "mlp"
    config.model.options = ml_collections.ConfigDict({"hidden": ()})
    config.update_from_flattened_dict(overrides)
    return make_program(config, data.describe("fashion_mnist"), config.num_workers, 10).shapes


def described(state):
    leaves = jax.tree.leaves_with_path(state)
    return [f"{jax.tree_util.keystr(path, simple=True, separator='/')} {x.dtype}{list(x.shape)}" for path, x in leaves]


if __name__ == "__main__":
    for overrides in CASES[sys.argv[1]]:
        print(json.dumps([overrides, described(shapes_of(overrides))]))
