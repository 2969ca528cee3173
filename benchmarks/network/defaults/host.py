"""One host: `python -m benchmarks.network.defaults.host JOB HOST CONTENDER...` prints the seconds of their steps."""

import json
import os
import sys
import time

from benchmarks.network import turns
from benchmarks.network.defaults import in_jax, in_torch
from benchmarks.network.defaults.job import IN_TORCH, Contender, Job

SERIES = 3
WARM_UP = 2  # steps that compile and connect


def step_seconds(contender: Contender, steps: int) -> float:
    """The clock starts and stops in the middle of a run, because a message may hide behind the next step."""
    contender.step()
    began = time.perf_counter()
    for _ in range(steps):
        contender.step()
    seconds = (time.perf_counter() - began) / steps
    contender.finish()
    return seconds


def main(job: Job, host: int, names: list[str]) -> None:
    if names[0] in IN_TORCH:
        in_torch.join(host, job.num_hosts)
    else:
        turns.join(host, job.num_hosts)
    seconds = {}
    for name in names:
        contender = in_torch.Training(name, job, host) if name in IN_TORCH else in_jax.Training(name, job, host)
        step_seconds(contender, WARM_UP)
        seconds[name] = [step_seconds(contender, job.steps) for _ in range(SERIES)]
    print(json.dumps(seconds), flush=True)
    if names[0] in IN_TORCH:
        os._exit(0)  # PyTorch's groups of two hosts may wait for each other forever at the end


if __name__ == "__main__":
    main(Job(*json.loads(sys.argv[1])), int(sys.argv[2]), sys.argv[3:])
