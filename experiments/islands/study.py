"""Islands compared with SPMD gossip at equal delivered examples, calm and in a storm: what not waiting costs.

    python -m experiments.islands.study fashion_mnist --out experiments/results/islands_fashion_mnist.csv --seeds 10
    python -m experiments.islands.study lm --out experiments/results/islands_lm.csv --seeds 5

Eight islands, or eight workers of `crossover_sgd`, with the same model, data, batch and learning rate, which was tuned
for the workers. Islands run in virtual time (`virtual.py`): a step takes a second, and a message 50 ms each way. The
storm: one island is five times slower throughout, one is killed and one stopped for 20 steps, one link is cut, all
islands are split in two halves for 30 steps, 1 % of messages are lost for 40, and all but one are killed for 20.
"""

import argparse
import pathlib
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any

import jax
import ml_collections
import numpy as np

import crossover_jax as cj
from crossover_jax.islands.trainer.program import make_island_program
from crossover_jax.trainer import processes
from crossover_jax.trainer.configs import lm
from crossover_jax.trainer.configs.config import freeze
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.classifier import make_evaluate, on_split
from crossover_jax.trainer.core.program import count_steps, make_program, train_batches
from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.tasks.builtin import load_data
from experiments.islands.virtual import Event, World, distances, train
from experiments.studies import lm_frontier, workers

DISTANCES = ("consensus_distance", "first_moments", "second_moments")
COLUMNS = ("arm", "seed", "accuracy", "loss", "bits_per_byte", *DISTANCES, "participation", "seconds", "code")
STORM = (
    Event(0.1, "slow", (0,), size=5.0),
    Event(0.2, "kill", (1,), 20.0),
    Event(0.3, "stop", (2,), 20.0),
    Event(0.4, "cut", (3,), 20.0),
    Event(0.5, "cut", (4, 5, 6, 7), 30.0),
    Event(0.6, "loss", (), 40.0, 0.01),
    Event(0.75, "kill", (1, 2, 3, 4, 5, 6, 7), 20.0),
)
SPMD = {"spmd": False, "spmd, each draws": True}  # whether each worker draws its own examples
MAIN = ("spmd", "islands, three rounds", "islands, three rounds, storm")
ARMS: dict[str, tuple[int, int, World]] = {  # steps per publication, rounds of each, and faults
    "islands": (1, 1, World()),
    "islands, every 2": (2, 1, World()),
    "islands, three rounds": (1, 3, World()),
    "islands, storm": (1, 1, World(events=STORM)),
    "islands, three rounds, storm": (1, 3, World(events=STORM)),
}


def fashion_mnist() -> ml_collections.ConfigDict:
    """The perceptron of `studies/workers.py` with 8 workers, at the learning rate that was tuned for them there."""
    config = workers.get_config()
    config.num_workers, config.schedule.learning_rate = 8, 0.2
    return config


def adamw() -> ml_collections.ConfigDict:
    """The decoder of `configs/lm.py`; messages hold whole models, as on a mesh with one round."""
    config = lm.get_config()
    config.crossover.rounds, config.crossover.wire = 1, None
    return config


def gossip_adamw() -> ml_collections.ConfigDict:
    """As `adamw`, with the second moment of the average gradient, which each island estimates by itself."""
    config = adamw()
    config.update_from_flattened_dict(lm_frontier.CORRECTED)
    return config


PROBLEMS: dict[str, Callable[[], ml_collections.ConfigDict]] = {
    "fashion_mnist": fashion_mnist,
    "lm": gossip_adamw,
    "lm_adamw": adamw,
}


def spmd(config: Plan, each_draws: bool) -> dict[str, float]:
    """The run of `train.py`, with simulated workers; with `each_draws`, every worker draws its own examples."""
    train_set, eval_set = load_data(config)
    num_steps = count_steps(config, train_set)
    program = make_program(config, train_set, config.num_workers, num_steps)
    state = cj.copies(program.init, config.num_workers)
    batches = train_batches(config, train_set, program.batch_part)
    if each_draws:
        own = [make_island_program(config).batches(f"another@{i}", 0.0) for i in range(config.num_workers)]
        batches = (jax.tree.map(lambda *parts: np.concatenate(parts), *parts) for parts in zip(*own, strict=True))
    for step, batch in zip(range(num_steps), batches, strict=False):
        state, metrics = program.step(state, program.place_batch([batch]), program.place_step(step))
        jax.block_until_ready(metrics)
    evaluate = make_evaluate(program.predict, program.algorithm, config.num_workers, each=False)
    return on_split(evaluate, eval_set, config.eval_batch_size)(num_steps, state) | distances(state)


def main(argv: Sequence[str]) -> int:
    """Run all cells that the CSV does not have yet."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("problem", choices=PROBLEMS)
    parser.add_argument("--out", type=pathlib.Path, required=True, help="CSV")
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--arms", nargs="+", default=MAIN, choices=[*SPMD, *ARMS], help="which of %(choices)s to run")
    args = parser.parse_args(argv)
    done = {(row["arm"], int(row["seed"])) for row in csv_rows.read(args.out)}
    for seed in range(args.seeds):
        for arm in args.arms:
            if (arm, seed) in done:
                continue
            config, began = PROBLEMS[args.problem](), time.perf_counter()
            config.seed = seed
            if arm in SPMD:
                found = spmd(freeze(config), SPMD[arm])
            else:
                every, rounds, world = ARMS[arm]
                config.crossover.local_steps, config.crossover.rounds = every, rounds
                found = train(make_island_program(freeze(config)), world, seed)
            row: dict[str, Any] = {
                "arm": arm,
                "seed": seed,
                "accuracy": round(100 * found["eval/mean/accuracy"], 3),
                "loss": round(found["eval/mean/loss"], 5),
                **{name: f"{found[name]:.3g}" for name in DISTANCES if name in found},
                "seconds": round(time.perf_counter() - began, 1),
                "code": processes.code_version(),
            }
            if "bits_per_byte" in found:
                row["bits_per_byte"] = round(found["bits_per_byte"], 5)
            if "participation" in found:
                row["participation"] = round(found["participation"], 3)
            csv_rows.append(args.out, [row], COLUMNS)
            print(row, flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
