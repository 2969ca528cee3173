"""A small decoder on three sites with different texts of 10 : 3 : 1, beside `train` on the pooled text.

    python -m experiments.finetuning.texts texts
    python -m experiments.islands.unequal texts/dictionary.txt texts/python.txt texts/german.txt

The sites' steps take 1, 0.5 and 0.25 seconds of virtual time, so no result depends on the machine's load.
"""

import argparse
import contextlib
import dataclasses
import pathlib
import sys
import tempfile
from collections.abc import Sequence

import jax
import ml_collections
import numpy as np

from crossover_jax.islands.simulated import Network
from crossover_jax.islands.trainer.program import IslandProgram, Rows, make_island_program
from crossover_jax.islands.trainer.sites import Sites
from crossover_jax.trainer import tasks
from crossover_jax.trainer.configs import lm
from crossover_jax.trainer.configs.config import derive, freeze
from crossover_jax.trainer.task import Task
from crossover_jax.trainer.tasks.checks import complete_task
from crossover_jax.trainer.train import train
from experiments.islands import mechanisms, virtual_sites

SHARES = np.array([10, 3, 1]) / 14
STEP_SECONDS = (1.0, 0.5, 0.25)
HELD_OUT = 1400  # rows, in the same shares
KINDS = {
    "default": Sites,
    "speed": Sites,
    "weights_only": mechanisms.WeightsOnly,
    "scaled_updates": mechanisms.ScaledUpdates,
    "pacing_only": mechanisms.PacingOnly,
}
ARMS = ("train", "allreduce", "one_average", *KINDS)


def config_for(seed: int, learning_rate: float | None) -> ml_collections.ConfigDict:
    config = lm.get_config()
    config.update(seed=seed, num_workers=3, batch_size=24, steps=None, epochs=1.0, eval_every=1.0, simulate="yes")
    config.model.options.update(width=32, mlp_width=112)
    config.schedule.learning_rate = learning_rate or config.schedule.learning_rate
    config.crossover.update(wire=None, segments=2)  # encoding for each round would take longer than the steps
    config.dataset.sequence = 32
    config.checkpoint.every = None
    return config


def tasks_for(
    config: ml_collections.ConfigDict, texts: Sequence[pathlib.Path], steps: float, shares: np.ndarray = SHARES
) -> tuple[Task, list[Task]]:
    """The task of the pooled text, and those of the sites. All evaluate on the same held-out rows."""
    length = config.dataset.sequence + 1
    trained = []
    held_out = []
    for path, share in zip(texts, shares, strict=True):
        text = np.fromfile(path, np.uint8).astype(np.int32)
        rows = np.random.default_rng(0).permutation(text[: len(text) // length * length].reshape(-1, length))
        count = round(share * HELD_OUT)
        held_out.append(rows[:count])
        trained.append(rows[count:][: round(share * steps * config.batch_size)])
    decoder = tasks.make_task(freeze(config))

    def task_on(rows: np.ndarray) -> Task:
        splits = [{"image": part[:, :-1], "label": part[:, 1:]} for part in (rows, np.concatenate(held_out))]
        return dataclasses.replace(decoder, train_data=splits[0], eval_data=splits[1])

    return task_on(np.concatenate(trained)), list(map(task_on, trained))


def on_mesh(config: ml_collections.ConfigDict, task: Task, algorithm: str) -> tuple[float, float, int]:
    """Loss, seconds and the steps of all workers. Each step waits for the slowest."""
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(sys.stderr):
        _, rows = train(config, folder, task=task, algorithm=algorithm)
    return rows[-1]["eval/mean/loss"], rows[-1]["step"] * max(STEP_SECONDS), rows[-1]["step"] * len(SHARES)


def averaged_once(programs: Sequence[IslandProgram]) -> tuple[float, float, int]:
    """Each site trains one epoch alone, and their models are averaged by their data."""
    states = []
    counts = [made.total // made.examples for made in programs]
    for made, count in zip(programs, counts, strict=True):
        state = made.init()
        with contextlib.closing(made.batches("a@1", 0, Rows(0, made.examples))) as batches:
            for step in range(count):
                state, _ = made.step(state, next(batches), step, made.rate(step * made.examples), "a@1")
        states.append(state)
    mean = jax.tree.map(lambda *x: np.average(x, 0, SHARES).astype(np.float32), *(state.params for state in states))
    loss = programs[0].evaluate(0, states[0]._replace(params=mean))["eval/mean/loss"]
    return loss, max(np.multiply(counts, STEP_SECONDS)), sum(counts)


def on_islands(programs: Sequence[IslandProgram], arm: str, every: int) -> tuple[float, float, int]:
    config = derive(programs[0].config, {"weighting": "speed" if arm == "speed" else "data"})
    sites = {
        name: virtual_sites.Site(made._replace(config=config), seconds)
        for name, made, seconds in zip("abc", programs, STEP_SECONDS, strict=True)
    }
    results = virtual_sites.train(sites, Network(latency=0.02, seed=config.seed), kind=KINDS[arm], every=every)
    loss = programs[0].evaluate(0, results["a"].state)["eval/mean/loss"]
    return loss, results["a"].seconds, sum(result.steps for result in results.values())


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("texts", nargs=3, type=pathlib.Path, help="of the largest site first")
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=ARMS[:5])
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--steps", type=int, default=400, help="of `train`, in its one epoch")
    parser.add_argument("--every", type=int, default=1, help="steps of an island per exchange")
    parser.add_argument("--learning-rate", type=float)
    args = parser.parse_args(argv)
    print("arm,seed,every,loss,seconds,steps")
    for seed in args.seeds:
        config = config_for(seed, args.learning_rate)
        pooled, site_tasks = tasks_for(config, args.texts, args.steps)
        programs = [make_island_program(freeze(config), task=complete_task(task, rows=8)) for task in site_tasks]
        programs = [made._replace(step=programs[0].step, init=programs[0].init) for made in programs]  # compiled once
        for arm in args.arms:
            if arm in KINDS:
                loss, seconds, steps = on_islands(programs, arm, args.every)
            elif arm == "one_average":
                loss, seconds, steps = averaged_once(programs)
            else:
                loss, seconds, steps = on_mesh(config, pooled, "crossover" if arm == "train" else arm)
            print(f"{arm},{seed},{args.every},{loss:.4f},{seconds:.0f},{steps}", flush=True)


if __name__ == "__main__":
    main()
