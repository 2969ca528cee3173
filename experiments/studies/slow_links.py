"""What gossip's streams, local SGD and DiLoCo cost in loss and steps, each at its best learning rate.

    python -m experiments.studies.slow_links    # trains the runs that the results lack, and prints the table
    python -m experiments.studies.slow_links --out=new.csv    # all of them, for four hours on one core

The problem is that of `many_workers`, with another seed. `tune` finds each arm's learning rate.
"""

import argparse
import csv
import functools
import math
import pathlib
from collections.abc import Callable, Iterator
from typing import NamedTuple

import jax
import numpy as np
import optax

import crossover_jax as cj
from crossover_jax.costs.description import Exchange, count_sent_bytes, default_gossip
from crossover_jax.costs.exact_means import default_rank
from experiments.studies.many_workers import EXACT, PROBLEMS, STEPS, init_params, read_text, train

RESULTS = pathlib.Path(__file__).parents[1] / "results" / "slow_links.csv"
SEED = 2
GOSSIP, HALF_RANK, PURE = "gossip", "gossip at half the rank", "pure gossip"
LOCAL, DILOCO = "local SGD", "DiLoCo"
LENGTHS = (1, 0.7, 0.5, 0.25)  # of AllReduce's runs, for the steps to the same loss


class Problem(NamedTuple):
    width: int
    workers: int
    steps: int = STEPS

    def list_shapes(self) -> list[tuple[int, ...]]:
        return [x.shape for x in jax.eval_shape(lambda: init_params(jax.random.key(0), self.width)).values()]


class Arm(NamedTuple):
    method: str
    period: int  # steps between two exchanges of a weight

    def find_rank(self, problem: Problem) -> int:
        rank = default_rank(problem.list_shapes(), problem.workers)
        return {GOSSIP: rank, HALF_RANK: rank // 2}.get(self.method, 0)

    def count_bytes(self, problem: Problem) -> float:
        """Count the bytes that a worker sends per parameter and step, with those of the exact means."""
        shapes, n = problem.list_shapes(), problem.workers
        exchange = default_gossip(n, stream=self.period, rank=self.find_rank(problem))
        if self.method in (LOCAL, DILOCO):
            exchange = Exchange("diloco" if self.method == DILOCO else "allreduce", n, every=self.period)
        params = sum(map(math.prod, shapes))
        sent = count_sent_bytes(exchange, params, shapes, optimizer="adamw") / params
        return sent / self.period if self.method == LOCAL else sent


class Optimizer(NamedTuple):
    """Builds an arm's optimizer from a schedule. Equal ones share a compiled program."""

    arm: Arm
    rank: int

    def __call__(self, schedule: optax.Schedule) -> optax.GradientTransformation:
        method, period = self.arm
        clip = (cj if self.rank else optax).clip_by_global_norm(1.0)
        if method in (GOSSIP, HALF_RANK, PURE):
            adamw = cj.crossover_adamw(schedule, b2=0.99, weight_decay=0.1, stream=period, rank=self.rank)
            return optax.chain(clip, adamw)
        tx = optax.chain(clip, optax.adamw(schedule, b2=0.99, weight_decay=0.1))
        if method == EXACT:
            return tx
        return cj.as_optax(cj.local_sgd(tx, period) if method == LOCAL else cj.diloco(tx, every=period))


class Run(NamedTuple):
    problem: Problem
    arm: Arm
    rate: float


ALLREDUCE = Arm(EXACT, 1)
STREAMS = [Arm(GOSSIP, k) for k in (1, 2, 4, 16)]
ARMS = [*STREAMS, Arm(HALF_RANK, 4), *(Arm(PURE, k) for k in (1, 4, 16))]
ARMS += [Arm(LOCAL, 4), Arm(LOCAL, 16), Arm(DILOCO, 5), Arm(DILOCO, 20)]
MAIN_ARMS = [*STREAMS, Arm(LOCAL, 4), Arm(DILOCO, 5), Arm(DILOCO, 20)]
FEW, MANY, LONG = Problem(128, 8), Problem(128, 32), Problem(128, 8, 4 * STEPS)
CELLS = {FEW: ARMS, MANY: ARMS} | dict.fromkeys([Problem(256, 8), Problem(256, 32), LONG], MAIN_ARMS)


def list_baselines(problem: Problem) -> list[Run]:
    """List AllReduce's runs at its best learning rate, the longest first."""
    rate = PROBLEMS[problem.width][0][0]
    return [Run(Problem(problem.width, 1, round(share * problem.steps)), ALLREDUCE, rate) for share in LENGTHS]


def tune(problem: Problem, arm: Arm, find_loss: Callable[[Run], float]) -> Run:
    """Return an arm's best run.

    With eight workers, the learning rate starts at AllReduce's best, and doubles or halves while the loss falls. With
    32, whose gradients are noisier, it doubles from there. The dearer problems keep its ratio to AllReduce's.
    """
    best = Run(problem, arm, list_baselines(problem)[0].rate)
    if problem != FEW:
        tuned = tune(MANY if problem.workers == MANY.workers and problem != MANY else FEW, arm, find_loss)
        best = best._replace(rate=best.rate * 2 ** round(math.log2(tuned.rate / list_baselines(FEW)[0].rate)))
    for factor in {FEW: (2, 0.5), MANY: (2,)}.get(problem, ()):
        while find_loss(best) > find_loss(other := best._replace(rate=factor * best.rate)):
            best = other
    find_loss(best)
    return best


def compare(losses: dict[Run, float], run: Run) -> tuple[float, float]:
    """Return a run's loss above AllReduce's in percent, and its steps over those that AllReduce needs for that loss.

    AllReduce's loss is interpolated linearly in the logarithm of its steps, and extrapolated from the nearest two runs.
    """
    exact = [losses[each] for each in list_baselines(run.problem)]
    first = int(np.clip(np.searchsorted(exact, losses[run]) - 1, 0, len(exact) - 2))
    line = np.polyfit(exact[first : first + 2], np.log(LENGTHS[first : first + 2]), 1)
    return 100 * (losses[run] / exact[0] - 1), math.exp(-np.polyval(line, losses[run]))


def read_losses(path: pathlib.Path = RESULTS) -> dict[Run, float]:
    with path.open(newline="") as file:
        rows = list(csv.reader(file))[1:]
    return {
        Run(Problem(*map(int, problem)), Arm(method, int(period)), float(rate)): float(loss)
        for *problem, method, period, rate, loss in rows
    }


def list_best(losses: dict[Run, float]) -> Iterator[Run]:
    """List the best run of each arm and problem that has been tuned."""
    for problem, arm in ((problem, arm) for problem, arms in CELLS.items() for arm in arms):
        try:
            yield tune(problem, arm, losses.__getitem__)
        except KeyError:
            continue


def tabulate_extra_steps(losses: dict[Run, float]) -> dict[str, dict[int, tuple[int, ...]]]:
    """Return the percent of extra steps that `plan` assumes, by method and period, for 8 and 32 workers.

    It is the worst of the narrow model, the wider one and the longer run, whose excess with 8 workers counts for 32
    too. An arm that ran only in the first gets what the others added to the default gossip. No figure is negative, or
    lower than that of fewer workers, a shorter period or a higher rank.
    """
    extra = {run[:2]: 100 * compare(losses, run)[1] - 100 for run in list_best(losses)}
    table: dict[str, dict[int, tuple[int, ...]]] = {}
    for arm in (arm for arm in ARMS if arm.method != LOCAL):
        compared = arm if arm in MAIN_ARMS else Arm(GOSSIP, arm.period)
        by_length = extra[LONG, compared] - extra[FEW, compared]
        percents = [
            extra[narrow, arm]
            + max(0, by_length, extra[narrow._replace(width=256), compared] - extra[narrow, compared])
            for narrow in (FEW, MANY)
        ]
        periods = table.setdefault(arm.method, {})
        floors = [(0, 0), *periods.values(), *([] if arm in MAIN_ARMS else [table[GOSSIP][arm.period]])]
        periods[arm.period] = tuple(round(x) for x in np.maximum.accumulate(np.max([percents, *floors], axis=0)))
    return table


def format_table(losses: dict[Run, float]) -> str:
    """Format each arm's excess loss, ratio of steps and bytes per parameter as Markdown."""
    cells = {
        run[:2]: "{:+.1f} %; {:.2f}; {:.2f} B".format(*compare(losses, run), run.arm.count_bytes(run.problem))
        for run in list_best(losses)
    }
    problems = [problem for problem in CELLS if any(key[0] == problem for key in cells)]
    table = [["", *(f"width {w}, {n} workers" + f", {t:,} steps" * (t != STEPS) for w, n, t in problems)]]
    table.append(["---"] * len(table[0]))
    for arm in ARMS:
        name = f"{arm.method}, " + (
            f"every {arm.period}" if arm.method in (LOCAL, DILOCO) else f"`stream={arm.period}`"
        )
        table.append([name, *(cells.get((each, arm), "not run").replace("-", "\N{MINUS SIGN}") for each in problems)])
    return "\n".join(f"| {' | '.join(row)} |" for row in table)


def train_once(path: pathlib.Path, run: Run) -> float:
    """Return a run's loss from the results at `path`, after training it if they lack it."""
    if run not in read_losses(path):
        (width, workers, steps), optimizer = run.problem, Optimizer(run.arm, run.arm.find_rank(run.problem))
        loss = train(read_text(), width, optimizer, workers, run.rate, SEED, steps)
        line = ",".join([*map(str, [*run.problem, *run.arm, run.rate]), f"{loss:.5f}"])
        print(line, flush=True)
        with path.open("a") as file:
            print(line, file=file)
    return read_losses(path)[run]


def main(argv: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=pathlib.Path, default=RESULTS)
    path = parser.parse_args(argv).out
    if not path.exists():
        path.write_text(",".join([*Problem._fields, *Arm._fields, "rate", "loss"]) + "\n")
    for problem, arms in CELLS.items():
        for run in list_baselines(problem):
            train_once(path, run)
        for arm in arms:
            tune(problem, arm, functools.partial(train_once, path))
    print(format_table(read_losses(path)), tabulate_extra_steps(read_losses(path)), sep="\n\n")


if __name__ == "__main__":
    main()
