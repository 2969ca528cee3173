"""What the study compares, and the command that trains each of its runs.

Optimizer, schedule and label smoothing are those of the paper's config. Unlike in the paper, BatchNorm sees equally
many images in every arm. So a hierarchy of eight groups computes what eight workers do, and one arm stands for both.
AllReduce's arm with the fewest workers stands for all but the most.
"""

import pathlib
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from experiments.configs import imagenet_resnet50_allreduce
from experiments.paper import gap
from experiments.studies.study import FINAL, HELD_OUT, Arm, Run, Study

ROOT = pathlib.Path(__file__).parents[2]
CONFIG = "experiments/configs/imagenet_resnet50_allreduce.py"
NO_BALANCE = {"crossover_paper.load_balanced": False}
NO_SEGMENTS = {"crossover_paper.segments": 1}
# By their names in results/paper.csv.
METHODS = {"allreduce": "allreduce", "crossover": "crossover_paper", "sgp": "sgp"}
ABLATIONS = {
    "crossover_no_load_balance": NO_BALANCE,
    "crossover_no_segment": NO_SEGMENTS,
    "crossover_no_load_balance_no_segment": NO_BALANCE | NO_SEGMENTS,
}


class Problem(NamedTuple):
    """The study at one size. Sequences ascend."""

    dataset: str
    model: str
    model_options: Mapping[str, Any]
    epochs: float
    batch_sizes: Sequence[int]  # numbers of workers are compared at the first
    micro_batch_size: int  # of all workers together
    learning_rates: Sequence[float]
    augment: bool = True
    workers: Sequence[int] = (8, 16, 32, 64)  # batch sizes are compared with the first, ablations with the last
    tuning_splits: tuple[str, str] = (f"train[:-{HELD_OUT}]", f"train[-{HELD_OUT}:]")
    final_splits: tuple[str, str] = ("train", "test")
    seeds: int = 3
    closes_gap: bool = False  # whether it has the arms of `gap.py`

    @property
    def batch_norm_size(self) -> int:
        return self.micro_batch_size // self.workers[-1]

    def has_arm(self, method: str, num_workers: int) -> bool:
        return method != "allreduce" or num_workers in (self.workers[0], self.workers[-1])

    def arm(self, method: str, num_workers: int | None = None, batch_size: int | None = None) -> str:
        """The name of an arm; by default with the fewest workers and the smallest batch."""
        return f"{method} {num_workers or self.workers[0]} workers batch {batch_size or self.batch_sizes[0]}"


PROBLEMS = {
    "fashion_mnist": Problem(
        dataset="fashion_mnist",
        model="resnet8",
        model_options={"width": 8, "stem_stride": 2},
        epochs=4.0,
        batch_sizes=(1024, 4096),
        micro_batch_size=1024,
        learning_rates=(4.0, 8.0, 16.0),
        augment=False,
        closes_gap=True,
    ),
    "cifar10": Problem(
        dataset="cifar10",
        model="resnet20",
        model_options={},
        epochs=90.0,
        batch_sizes=(4096, 6144, 8192),
        micro_batch_size=2048,
        learning_rates=(2.0, 4.0, 8.0),
    ),
    "imagenet2012": Problem(
        dataset="imagenet2012",
        model="resnet50",
        model_options={},
        epochs=90.0,
        batch_sizes=(86_016, 98_304, 131_072, 163_840),
        micro_batch_size=2048,
        learning_rates=(9.0, 11.0, 13.5, 15.5),
        final_splits=("train", "validation"),
    ),
}


def quick(problem: Problem) -> Problem:
    """A trial of one seed and one learning rate, which leaves the test set unread."""
    return problem._replace(
        epochs=2.0,
        batch_sizes=problem.batch_sizes[:2],
        learning_rates=problem.learning_rates[1:2],
        workers=(problem.workers[0], problem.workers[-1]),
        final_splits=(problem.tuning_splits[0], "train[-2000:]"),
        seeds=1,
        closes_gap=False,
    )


def make_study(problem: Problem) -> Study:
    """All arms, those with the most workers first. As in the paper, ablations take Crossover-SGD's learning rate."""
    arms = {}
    for num_workers in reversed(problem.workers):
        for method in METHODS:
            if problem.has_arm(method, num_workers):
                arms[problem.arm(method, num_workers)] = _arm(problem, method, num_workers, problem.batch_sizes[0])
        if num_workers == problem.workers[-1]:
            name = problem.arm("crossover", num_workers)
            for ablation, keys in ABLATIONS.items():
                arms[problem.arm(ablation, num_workers)] = Arm(
                    arms[name].problem, {**arms[name].overrides, **keys}, name
                )
    for batch_size in problem.batch_sizes[1:]:
        for method in METHODS:
            arms[problem.arm(method, batch_size=batch_size)] = _arm(problem, method, problem.workers[0], batch_size)
    gap_arms = {}
    if problem.closes_gap:
        few, many = (arms[problem.arm("allreduce", n)].overrides for n in (problem.workers[0], problem.workers[-1]))
        gap_arms = gap.make_arms(few, many)
    config = imagenet_resnet50_allreduce.get_config()
    return Study(config, gap_arms | arms, problem.learning_rates, tuning_seeds=1, seeds=problem.seeds)


def flags_of(problem: Problem, study: Study, run: Run) -> list[str]:
    """The flags of `train.py` for a run, but for its folders."""
    train_split, eval_split = problem.final_splits if run.stage == FINAL else problem.tuning_splits
    keys = {
        **study.arms[run.arm].overrides,
        "dataset.train_split": train_split,
        "dataset.eval_split": eval_split,
        "eval_workers": run.stage == FINAL,
        "schedule.learning_rate": float(run.learning_rate),
        "seed": run.seed,
    }
    return [f"--config={CONFIG}", *(f"--config.{key}={value}" for key, value in keys.items())]


def _arm(problem: Problem, method: str, num_workers: int, batch_size: int) -> Arm:
    overrides = {
        "dataset.name": problem.dataset,
        "dataset.augment": problem.augment,
        "model.name": problem.model,
        "model.options": {**problem.model_options, "bn_groups": problem.workers[-1] // num_workers},
        "epochs": problem.epochs,
        "eval_every": 2 * problem.epochs,  # so only at the end
        "simulate": "yes",
        "algorithm": METHODS[method],
        "num_workers": num_workers,
        "batch_size": batch_size,
        "micro_batches": batch_size // problem.micro_batch_size,
    }
    # AllReduce's parameters do not depend on the number of workers; only their running statistics do.
    is_tuned = method != "allreduce" or num_workers == problem.workers[0]
    return Arm(
        f"{num_workers} workers batch {batch_size}", overrides, rate_of=None if is_tuned else problem.arm(method)
    )
