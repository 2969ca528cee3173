"""Times training steps of a sharded MLP under each algorithm, to measure the cost of communication.

All algorithms use SGD, so they share one baseline without communication, `ALONE`. Start at `measure`.
"""

import math
import time
from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np
import optax
from jax.sharding import Mesh

from crossover_jax.algorithms.algorithm import Algorithm, mix_after
from crossover_jax.algorithms.diloco import diloco
from crossover_jax.algorithms.low_rank_mean import with_low_rank_mean
from crossover_jax.algorithms.presets import allreduce_sgd
from crossover_jax.backends import cpu_hosts
from crossover_jax.commands.checks import hosts, overlapped_step
from crossover_jax.commands.checks.sharded_model import NUM_LAYERS, Model, count_shards
from crossover_jax.commands.checks.verdict import ALLREDUCE, ALONE, BLOCKING, MEAN, NUM_TIMED_STEPS, OVERLAPPED, decide
from crossover_jax.commands.device_checks import Report
from crossover_jax.costs import plan, profiles

DILOCO, PERIOD = "streamed diloco", 8
OPTIMIZER = optax.sgd(1e-6)  # the weights stay far from subnormal numbers, which are slow
# Examples per device. On an accelerator the matmuls must be a large model's: in bfloat16, and so large that they occupy
# every multiprocessor. Such kernels can take twice as long beside a message, and the verdict must include that.
CPU_ROWS, ACCELERATOR_ROWS = 32, 4096
LONGEST_TRANSFER = 0.25  # the default model is shrunk until a step's messages take at most this many seconds
MOST_MICRO_BATCHES = 1024


class Program:
    """A compiled step with its state. All processes must run their programs in one order."""

    def __init__(self, model: Model, algorithm: Algorithm, batch: jax.Array):
        self._step = model.make_step(algorithm)
        self._state = model.make_state(algorithm)
        self._batch = batch
        self.time_step()  # compiles, and connects the devices

    def time_step(self) -> float:
        """Run one step, and return its seconds on the slowest process. This also synchronizes the processes."""
        began = time.perf_counter()
        self._state = jax.block_until_ready(self._step(self._state, self._batch, np.int32(PERIOD)))
        return hosts.find_maximum(time.perf_counter() - began)


def limit_megabytes(megabytes: float, num_workers: int, link: plan.Link | None) -> float:
    """Cap the model's size in MB, so that a step's messages take at most `LONGEST_TRANSFER` seconds on this link."""
    if link is None:
        return megabytes
    return min(megabytes, LONGEST_TRANSFER * link.rate / _count_sent_bytes(1.0, num_workers))


def make_model(workers: Mesh | int, megabytes: float, platform: str) -> Model:
    """Make an MLP whose float32 weights take about `megabytes` MB."""
    unit = math.lcm(32, count_shards(workers))
    width = unit * max(1, round(math.sqrt(megabytes * 1e6 / 4 / NUM_LAYERS) / unit))
    if platform == "cpu":
        return Model(workers, width, CPU_ROWS)
    return Model(workers, width, ACCELERATOR_ROWS, dtype="bfloat16")


def make_algorithms(model: Model) -> dict[str, Algorithm]:
    """Make the algorithms to time, by name, and a baseline that does not communicate."""
    alone = mix_after(OPTIMIZER, lambda weights, step: weights)
    rank = plan.default_rank([model.shape], model.num_workers)
    return {
        ALONE: alone,
        ALLREDUCE: allreduce_sgd(OPTIMIZER, specs=model.weight_spec),
        BLOCKING: overlapped_step.make_blocking_algorithm(OPTIMIZER, model),
        OVERLAPPED: overlapped_step.make_algorithm(OPTIMIZER, model),
        DILOCO: diloco(OPTIMIZER, every=PERIOD, stream=True, specs=model.weight_spec),
    } | ({MEAN: with_low_rank_mean(alone, rank)} if rank else {})


def measure(model: Model, link: plan.Link | None, profile: str | None, begin_stage: Callable[[str], None]) -> Report:
    """Time all algorithms, and return the report's entries. `profile` is a folder for a profile of overlapped steps."""
    algorithms, batch = make_algorithms(model), model.make_batch()
    begin_stage(ALONE)
    transfer = plan.gossip_seconds(_count_sent_bytes(model.megabytes, model.num_workers), link) if link else 0.0
    model, alone = _lengthen_step(model, algorithms.pop(ALONE), batch, transfer)
    programs = {ALONE: alone}
    for name, algorithm in algorithms.items():
        begin_stage(name)
        programs[name] = Program(model, algorithm, batch)
    seconds: dict[str, list[float]] = {name: [] for name in programs}
    for turn in range(
        NUM_TIMED_STEPS
    ):  # interleave the programs, so that changes in the machine's load affect all alike
        begin_stage(f"timed step {turn + 1}")
        for name, program in programs.items():
            seconds[name].append(program.time_step())
    report = summarize(seconds, model.num_workers, has_link=isinstance(model.workers, Mesh))
    if profile and report["beside"]:
        begin_stage("the profile")
        report["beside"]["waiting"] = _profile_waiting(programs[OVERLAPPED], profile)
    return report


def summarize(seconds: Mapping[str, list[float]], num_workers: int, *, has_link: bool) -> Report:
    """Turn the timed steps into the report's median times and its verdict on overlap.

    For each algorithm, "both" is the time of a step with compute and communication. "beside" repeats the entry of
    overlapped Crossover. Simulated workers have no link, so their "beside" and "verdict" are None.
    """
    medians = {name: float(np.median(turns)) for name, turns in seconds.items()}
    steps: dict[str, dict[str, Any]] = {
        name: {"both": medians[name], "compute": medians[ALONE], "exchange": None, "hidden": None}
        for name in (ALLREDUCE, OVERLAPPED, DILOCO, BLOCKING)
    }
    report: Report = {"step_seconds": dict(seconds), "beside": None, "verdict": None}
    if has_link:
        verdict = decide(seconds, num_workers)
        steps[OVERLAPPED] |= {"exchange": verdict.exchange, "hidden": verdict.hidden}
        report |= {"beside": steps[OVERLAPPED], "verdict": verdict._asdict()}
    return report | {"steps": [{"name": name, **step} for name, step in steps.items()]}


def _count_sent_bytes(megabytes: float, num_workers: int) -> float:
    """Count the bytes that a worker sends per step of overlapped Crossover, for a model of `megabytes`."""
    return megabytes * 1e6 / 4 * plan.BYTES["int8"] * plan.default_gossip(num_workers).peers


def _lengthen_step(model: Model, algorithm: Algorithm, batch: jax.Array, transfer: float) -> tuple[Model, Program]:
    """Add micro-batches until a step computes for longer than the `transfer` seconds that its messages take."""
    while True:
        program = Program(model, algorithm, batch)
        compute = min(program.time_step() for _ in range(3))
        if compute >= 1.2 * transfer or model.micro_batches == MOST_MICRO_BATCHES:
            return model, program
        needed = math.ceil(model.micro_batches * 2 * transfer / compute)  # aim higher: each attempt is a compilation
        model = model._replace(micro_batches=min(needed, MOST_MICRO_BATCHES))


def _profile_waiting(program: Program, folder: str) -> float | None:
    """Record some steps, and read from the profile how long this process's devices only waited for messages."""
    folder = f"{folder}/process{jax.process_index()}"
    with jax.profiler.trace(folder):
        hosts.from_each_process(None)  # a barrier, or the first message would wait for the slowest profiler to start
        for _ in range(3):
            program.time_step()
    return profiles.waiting_share(profiles.read_newest(folder), sums_are_messages=cpu_hosts.are_in_use())
