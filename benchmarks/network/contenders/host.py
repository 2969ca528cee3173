"""What one host of a race does: `python -m benchmarks.network.contenders.host JOB --host I`, a job as JSON.

{"kind": "train", "contender": "ddp", "runs": [[seed, learning rate], ...], ...}: writes every evaluation's models
    to a shared file, and returns the seconds until each. With "progress", another file says if a run continues
{"kind": "islands", ...}: the same for one run, with each host by itself
{"kind": "time", "contenders": ["ddp", ...], "waits": [0.05, ...], ...}: seconds and bytes of their steps
"""

import json
import os
import pathlib
import sys
import time
from collections.abc import Callable
from typing import Any

import numpy as np

from benchmarks.network import hosts
from benchmarks.network.contenders import tasks

GO_ON, ENOUGH = 1, 2


def main(argv: list[str]) -> None:
    job, me = json.loads(argv[0]), int(argv[2])
    n, task = job["hosts"], tasks.TASKS[job["task"]]._replace(**job.get("changed", {}))
    if job["kind"] == "islands":
        from benchmarks.network.contenders import in_islands

        own = tasks.read(pathlib.Path(job["folder"]), job["task"], "train")
        print(json.dumps(in_islands.train(job, task, me, own)), flush=True)
        return
    if "contender" in job:
        job["contenders"] = [job["contender"]]
    make, barrier = join(job["contenders"], task, n, me)
    examples = tasks.read(pathlib.Path(job["folder"]), job["task"], "train")

    def step(contender: Any, seed: int, t: int, wait: float) -> None:
        if me == job.get("slow_host"):
            wait = wait * job["slowness"]
        contender.step(t, tasks.batch_of(examples, task, seed, t, range(me, me + 1), n), wait)

    run = train
    if job["kind"] == "time":
        run, task = time_steps, task._replace(batch=task.timed_batch)
    print(json.dumps(run(job, task, me, make, barrier, step)), flush=True)
    if tasks.is_peer(job["contenders"][0]):
        os._exit(0)  # PyTorch's groups of two hosts may wait for each other forever at the end


def join(names: list[str], task: tasks.Task, n: int, me: int) -> tuple[Callable[[str], Any], Callable[[], None]]:
    """A function that makes a contender, and a barrier of all hosts."""
    if tasks.is_peer(names[0]):
        import torch
        import torch.distributed as dist

        from benchmarks.network.contenders import in_torch

        torch.set_num_threads(1)
        dist.init_process_group("gloo", f"tcp://{hosts.address(0)}:9000", rank=me, world_size=n)
        return lambda text: in_torch.Contender(text, task), dist.barrier
    import jax
    from jax.experimental import multihost_utils

    import crossover_jax as cj
    from benchmarks.network import turns
    from benchmarks.network.contenders import in_jax

    turns.join(me, n)
    mesh = cj.make_mesh(n, devices=[next(d for d in jax.devices() if d.process_index == i) for i in range(n)])
    return lambda text: in_jax.Contender(text, task, n, mesh), lambda: multihost_utils.sync_global_devices("race")


def train(job: dict, task: tasks.Task, me: int, make: Callable, barrier: Callable, step: Callable) -> dict[str, Any]:
    """Seconds until each evaluation, `[runs, evaluations]`, without the evaluations themselves; each run's steal."""
    contender, evaluations = make(job["contender"]), job["steps"] // task.every
    models = np.lib.format.open_memmap(job["models"], "r+")  # [runs, evaluations, hosts, parameters]
    progress = np.lib.format.open_memmap(job["progress"], "r+") if "progress" in job else None
    seconds, steal = [], []
    for run, (seed, highest) in enumerate(job["runs"]):
        contender.begin(seed, highest)
        if job["wait"]:  # compiling and connecting are not counted
            for t in range(job["warmup"]):
                step(contender, seed, t, 0.0)
            contender.finish()
            contender.begin(seed, highest)
        barrier()
        took, began, stolen = [], time.perf_counter(), hosts.stolen_seconds()
        for t in range(task.every * evaluations):
            step(contender, seed, t, job["wait"])
            if (t + 1) % task.every == 0:
                contender.finish()
                took.append(time.perf_counter() - began)
                models[run, len(took) - 1, me] = contender.vectors()[0]
                if progress is not None and not goes_on(progress[run], len(took) - 1, me):
                    break
                began = time.perf_counter() - took[-1]
        seconds.append(took)
        steal.append((hosts.stolen_seconds() - stolen) / took[-1])
        barrier()
    models.flush()
    return {"seconds": seconds, "steal": steal}


def goes_on(progress: np.ndarray, evaluation: int, me: int) -> bool:
    """Whether a run continues. `progress` is `[evaluations, hosts + 1]`: who has made each, and GO_ON or ENOUGH.

    The answer read here is for the evaluation before, so that hosts train while this one is judged. All hosts read the
    same answer at the same step.
    """
    progress[evaluation, me] = 1
    while evaluation and not progress[evaluation - 1, -1]:
        time.sleep(0.002)
    return not evaluation or progress[evaluation - 1, -1] == GO_ON


def time_steps(
    job: dict, task: tasks.Task, me: int, make: Callable, barrier: Callable, step: Callable
) -> dict[str, Any]:
    """Seconds, bytes of frames and steal of a step, `[contenders, waits]`: each the mean of a series without barriers.

    The clock starts and stops in the middle of a run, because a message may hide behind the next step.
    """
    seconds, frames, steal, kept = [], [], [], {}
    for turn, (text, (period, count)) in enumerate(zip(job["contenders"], job["periods"], strict=True)):
        contender = kept.pop(text, None) or make(text)
        if text in job["contenders"][turn + 1 :]:  # it then compiles once
            kept[text] = contender
        contender.begin(0, 0.0)
        at = max(2, period)
        for t in range(at):
            step(contender, 0, t, 0.0)
        contender.finish()
        for found in (seconds, frames, steal):
            found.append([])
        for wait in job["waits"]:
            barrier()
            time.sleep(0.05)  # the barrier's own messages have left
            sent, end = hosts.sent_bytes(), at + period + count
            for t in range(at, end):
                if t == at + period:
                    stolen, began = hosts.stolen_seconds(), time.perf_counter()
                step(contender, 0, t, wait)
            took = time.perf_counter() - began
            seconds[-1].append(took / count)
            steal[-1].append((hosts.stolen_seconds() - stolen) / took)
            contender.finish()
            barrier()
            frames[-1].append((hosts.sent_bytes() - sent) / (period + count))
            at = end
    return {"seconds": seconds, "frames": frames, "steal": steal}


if __name__ == "__main__":
    main(sys.argv[1:])
