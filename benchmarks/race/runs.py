"""What all arms have in common, and what describes one run."""

import json
import pathlib
import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

NUM_HOSTS = 4
UNTIMED_STEPS = 5  # in which JAX compiles, PyTorch forms its buckets, and PowerSGD sends whole gradients
CURVE_POINTS = 15


class Run(NamedTuple):
    arm: str
    seed: int
    steps: int
    learning_rate: float
    options: dict[str, Any]  # keys of our config, or arguments of the peer


class Result(NamedTuple):
    algorithm: str  # that ran
    step_seconds: float
    loss: float  # of the workers' average on held-out text, after the last step
    curve: list[float]  # the workers' mean training loss in each of `CURVE_POINTS` equal parts of the run


def step_seconds(ends: Sequence[float]) -> float:
    """Return the mean duration of the timed steps, given the times at which all steps ended."""
    return (ends[-1] - ends[UNTIMED_STEPS - 1]) / (len(ends) - UNTIMED_STEPS)


def host_main(join: Callable[[int], None], train: Callable[[Run, int, pathlib.Path], Result]) -> None:
    """Train as the host that the arguments `RUN HOST FOLDER` describe, and print the result as the last line."""
    run, host, folder = sys.argv[1:]
    join(int(host))
    print(json.dumps(train(Run(*json.loads(run)), int(host), pathlib.Path(folder))), flush=True)
