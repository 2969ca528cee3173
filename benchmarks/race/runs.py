"""The arms of the race, and what describes one run."""

import json
import pathlib
import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

NUM_HOSTS = 4
BATCH_SIZE = 32  # sequences of 64 bytes, of all hosts together
UNTIMED_STEPS = 5  # in which JAX compiles, PyTorch forms its buckets, and PowerSGD sends whole gradients
CURVE_POINTS = 20
# Each link stands for so many Gbit/s in the README's 8B workload. The loss does not depend on the link, so the two runs
# of an arm and seed have different lengths, and also show how the final loss falls with the steps.
STEPS_BY_LINK = {50: 400, 12.5: 200}


class Arm(NamedTuple):
    label: str
    program: str  # the module that its hosts run
    learning_rate: float
    options: dict[str, Any]  # keys of our config, or arguments of the peer


ARMS = {
    "default": Arm("our default", "in_jax", 0.016, {}),
    "allreduce": Arm("our AllReduce", "in_jax", 0.016, {"algorithm": "allreduce", "allreduce.wire": "bfloat16"}),
    "ddp": Arm("DDP, float16", "in_torch", 0.016, {"bucket_mb": 0.15}),
    "powersgd": Arm("DDP, PowerSGD", "in_torch", 0.008, {"bucket_mb": 25, "rank": 8}),
    "decent": Arm("Decent-DP", "in_torch", 0.016, {"bucket_mb": 25}),
}
# Short runs without a limit, of which only the step time counts.
CONTROLS = {
    "alone": Arm("no exchange, JAX", "in_jax", 0.016, {"algorithm": "alone"}),
    "alone_torch": Arm("no exchange, PyTorch", "in_torch", 0.016, {}),
}


class Run(NamedTuple):
    arm: str
    seed: int
    steps: int
    learning_rate: float
    options: dict[str, Any]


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
