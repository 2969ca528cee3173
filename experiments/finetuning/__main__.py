"""When does an exchange pay in fine-tuning, and how little is enough? Four simulated workers train a language model.

    python -m experiments.finetuning --texts a.txt b.txt c.txt d.txt --out runs/finetuning

    tuning  the rate of each arm, on shuffled data, until the best one lies between two worse ones
    seeds   paired seeds, with shuffled data and with one text at each site
    long    one run at the sites that is four times as long
    lora    adapters of all layers at the sites, at the same rates; the other stages train the top layers
    adam    `gossip_adamw` with its ratio per leaf, layer and row, on shuffled data at the rate of AllReduce
    order   the quarter with `gossip_adamw` at that rate, after the update and overlapped; paired with `seeds`
    gap     the overlapped quarter at the sites, with another momentum or without streaming; paired with `order`
    call    `crossover_adamw` at that rate, with and without deltas, and on LoRA; paired with `seeds` and `lora`

A run that is in runs.csv is not repeated. `python -m experiments.finetuning.report` prints and draws that file.
"""

import argparse
import itertools
import math
import pathlib
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence

from crossover_jax.trainer.files import csv_rows
from experiments.finetuning import arms, training
from experiments.finetuning.model import Model
from experiments.finetuning.training import Run

STAGES = ("seeds", "long", "lora", "adam", "order", "gap", "call")
RATES = (1e-4, 3e-4, 5e-4, 1e-3, 2e-3, 3e-3, 1e-2)
TUNING_SEED = 100
LONG = 4  # times the steps
LORA_ARMS = (arms.ALLREDUCE, arms.ONE_AVERAGE, arms.QUARTER)
LORA_SEEDS = 2


def best_rate(loss_at: Callable[[float], float], rates: Sequence[float]) -> float:
    """From the middle of the rising `rates`, go to a better neighbour while there is one.

    >>> best_rate(lambda rate: abs(rate - 6), range(8))
    6
    >>> best_rate(lambda rate: rate if rate < 4 else math.nan, range(8))
    0
    """

    def loss(index: int) -> float:
        found = loss_at(rates[index]) if 0 <= index < len(rates) else math.inf
        return math.inf if math.isnan(found) else found

    index = len(rates) // 2
    for direction in (1, -1):
        while loss(index + direction) < loss(index):
            index += direction
    return rates[index]


def runs_of(stage: str, rates: Mapping[str, float], steps: int, seeds: int) -> Iterator[Run]:
    """The runs of a stage, for the arms that have a tuned rate."""
    if stage == "seeds":
        for seed, data, arm in itertools.product(range(seeds), ("shuffled", "sites"), rates):
            yield Run(stage, data, arm, steps, rates[arm], seed)
    elif stage == "long":
        for arm in rates:
            if arm != arms.INT4:  # it would send more than the quarter, and take longest
                yield Run(stage, "sites", arm, LONG * steps, rates[arm], 0)
    elif stage == "lora":
        for seed, arm in itertools.product(range(min(LORA_SEEDS, seeds)), rates):
            if arm in LORA_ARMS:
                yield Run(stage, "sites", arm, steps, rates[arm], seed)
    elif stage == "order" and arms.ALLREDUCE in rates:
        for seed, data, arm in itertools.product(range(seeds), ("shuffled", "sites"), arms.ORDERS):
            yield Run(stage, data, arm, steps, rates[arms.ALLREDUCE], seed)
    elif stage == "gap" and arms.ALLREDUCE in rates:
        for seed, arm in itertools.product(range(seeds), arms.REMEDIES):
            yield Run(stage, "sites", arm, steps, rates[arms.ALLREDUCE], seed)
    elif stage == "call" and arms.ALLREDUCE in rates:
        for seed, arm in itertools.product(range(seeds), arms.CALLS):
            yield Run(stage, "shuffled", arm, steps, rates[arms.ALLREDUCE], seed)
        for seed in range(min(LORA_SEEDS, seeds)):
            yield Run("lora", "sites", arms.WHOLE, steps, rates[arms.ALLREDUCE], seed)
    elif arms.ALLREDUCE in rates:
        for arm in arms.ADAMS:
            yield Run(stage, "shuffled", arm, steps, rates[arms.ALLREDUCE], 0)


def study(args: argparse.Namespace) -> None:
    args.out.mkdir(parents=True, exist_ok=True)
    path = args.out / "runs.csv"
    model = Model(args.model, args.texts, 2 * args.held_out + LONG * args.steps, args.length, args.out)

    def loss_of(run: Run) -> float:
        for row in csv_rows.read(path):
            if Run(*(row[key] for key in Run._fields)) == run:
                return row["loss"]
        problem = model.lora if run.stage == "lora" else model.top_layers
        row = run._asdict() | training.train(run, problem, args.held_out)
        csv_rows.append(path, [row], list(row))
        print(*row.values(), sep=", ", flush=True)
        return row["loss"]

    def tuned(arm: str) -> float:
        run = Run("tuning", "shuffled", arm, args.steps, math.nan, TUNING_SEED)
        return best_rate(lambda rate: loss_of(run._replace(rate=rate)), args.rates)

    loss_of(Run("before", "shuffled", arms.ALLREDUCE, steps=1, rate=0.0, seed=0))
    rates = {arm: tuned(arm) for arm in args.arms}
    for stage in args.stages:
        for run in runs_of(stage, rates, args.steps, args.seeds):
            loss_of(run)


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--texts", type=pathlib.Path, nargs=arms.WORKERS, required=True, help="four kinds of text")
    parser.add_argument("--out", type=pathlib.Path, required=True, help="a folder; other settings need another one")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--steps", type=int, default=64, help=f"a multiple of {arms.OUTER_EVERY}")
    parser.add_argument("--length", type=int, default=64, help="tokens of a worker in a step")
    parser.add_argument("--held_out", type=int, default=32, help="rows of each text, to tune and again to test")
    parser.add_argument("--stages", nargs="+", choices=STAGES, default=STAGES, help="after tuning")
    parser.add_argument("--arms", nargs="+", choices=list(arms.EXCHANGES), default=list(arms.EXCHANGES))
    parser.add_argument("--rates", nargs="+", type=float, default=RATES, help="the grid of tuning, rising")
    parser.add_argument("--seeds", type=int, default=3)
    args = parser.parse_args(argv)
    if args.steps < 1 or args.steps % arms.OUTER_EVERY:
        parser.error(f"--steps must be a positive multiple of {arms.OUTER_EVERY}, got {args.steps}.")
    try:
        study(args)
    except (ValueError, OSError) as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
