"""Beyond the paper: the arms that look for a remedy for the gap to AllReduce with 64 workers on Fashion-MNIST.

Trials are single runs on validation images, with the paper's LARS and with SGD. With SGD, the winner and its two
baselines are then tuned and tested like all other arms.
"""

from collections.abc import Mapping
from typing import Any

from experiments.studies.study import CustomArm

Keys = Mapping[str, Any]
CANDIDATES = "experiments/paper/candidates.py"
SGD = {"optimizer": "sgd"}
SGD_RATES = (1.6, 3.2, 6.4)
SGD_TRIAL_RATE = 3.2  # AllReduce's best
LARS_TRIAL_RATE = 12.0  # between the two best of Crossover-SGD
HIGH_RATE_STEPS = 117  # the first 60 % of a trial
MORE_WORKERS = 256
BASELINE = "SGD: allreduce"
ONE_EXCHANGE = "SGD: one exchange"
WINNER = "SGD: multi_gossip"


def trials(momentum: float) -> dict[str, Keys]:
    """An upper bound for any exchange, the plain one, and remedies that send at most one float32 model per step."""
    return {
        "exact average of the parameters": {"algorithm": "local_sgd"},
        "one exchange": {"algorithm": "crossover"},
        "three exchanges in int8": _crossover(wire="int8", rounds=3),
        "momentum too, in bfloat16": _crossover(wire="bfloat16", momentum_rounds=1),
        "three in int8, exponential graph": _candidate("exponential_graph", rounds=3),
        "two in int8, exponential graph": _candidate("exponential_graph", rounds=2),
        "five in int8, later one": _candidate("front_loaded", rounds=5, until=HIGH_RATE_STEPS),
        "quasi-global momentum": _candidate("quasi_global", decay=momentum),
    }


def make_arms(few: Keys, many: Keys) -> dict[str, CustomArm]:
    """`few` and `many` are the overrides of AllReduce with the fewest and the most workers."""
    arms = {}
    for name, keys in {"AllReduce": {}, **trials(momentum=0.96)}.items():
        arms[name] = CustomArm("trials", {**many, **keys}, trial_rates=(LARS_TRIAL_RATE,))
    for name, keys in trials(momentum=0.9).items():
        arms[f"SGD: {name}"] = _sgd_trial({**many, **SGD, **keys})
    winner = {**many, **SGD, "algorithm": "multi_gossip"}
    arms[ONE_EXCHANGE] = CustomArm("SGD", arms[ONE_EXCHANGE].overrides, learning_rates=SGD_RATES)
    arms[BASELINE] = CustomArm("SGD", {**few, **SGD}, seeds=5, learning_rates=SGD_RATES)
    arms[WINNER] = CustomArm("SGD", winner, seeds=5, learning_rates=SGD_RATES)
    options = {**few["model.options"], "bn_groups": MORE_WORKERS // few["num_workers"]}
    arms[f"{BASELINE}, {MORE_WORKERS} workers"] = _sgd_trial({**few, **SGD, "model.options": options})
    arms[f"{WINNER}, {MORE_WORKERS} workers"] = _sgd_trial({**winner, "num_workers": MORE_WORKERS})
    return arms


def _sgd_trial(overrides: Keys) -> CustomArm:
    return CustomArm("trials", overrides, trial_rates=(SGD_TRIAL_RATE,))


def _crossover(**keys: object) -> Keys:
    return {"algorithm": "crossover", **{f"crossover.{key}": value for key, value in keys.items()}}


def _candidate(function: str, **options: float) -> Keys:
    return {"algorithm": f"{CANDIDATES}:{function}", "algorithm_options": options}
