"""Compares the first steps of a run with what `--link` predicts, and warns once if they are much slower.

Compilation, evaluations, saves and waiting for data do not count. Resumed runs and simulated workers are not timed.
"""

import math
import time
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from crossover_jax.costs import plan
from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core import probe
from crossover_jax.trainer.core.algorithms import corrects_muon, has_default_gossip, shares_moment

SLOWDOWN = 1.5  # the prediction leaves out packing and coding; an overlap that fails can double a step
NOISE_SECONDS = 0.05  # per step, which the host's own jitter may explain
MIN_STEPS = 4  # a timing sample averages over at least this many steps
NUM_SAMPLES = 3  # the warning needs this many slow samples in a row


class SlowStepWatch:
    """Times samples of steps until one is as fast as predicted, or three were slow. All processes must use it alike.

    `compute` is the seconds of a step without an exchange, and `overlaps` whether the exchange should hide behind it.
    """

    def __init__(self, config: Plan, compute: float, link: plan.Link, *, overlaps: bool):
        self.is_timing = True
        self._config = config
        self._compute = compute
        self._link = link
        self._overlaps = overlaps
        self._is_warm = False
        self._seconds = 0.0  # of the present sample
        self._sent: list[float] = []  # the bytes of each of its steps
        self._slow_samples: list[tuple[float, float]] = []  # measured and predicted seconds per step

    def time_steps(self, compute: Callable[..., Any], args: tuple, sent: np.ndarray) -> Any:
        """Return `compute(*args)`, and record its time. `sent` has a worker's bytes in each of its steps."""
        # A process that waits for its data would make the others wait inside their exchange.
        jax.block_until_ready(args)
        processes.barrier()
        began = time.perf_counter()
        results = jax.block_until_ready(compute(*args))
        self.record(time.perf_counter() - began, sent)
        return results

    def record(self, seconds: float, sent: np.ndarray) -> None:
        """Record the time of some steps, and compare it with the prediction once there are enough."""
        if not self._is_warm:  # the first call loads kernels and opens connections
            self._is_warm = True
            return
        self._seconds += seconds
        self._sent.extend(sent.tolist())
        if len(self._sent) < MIN_STEPS or not any(self._sent):
            return
        measured = probe.slowest(self._seconds / len(self._sent))
        predicted = float(np.mean([self._predict(num_bytes) for num_bytes in self._sent]))
        self._seconds, self._sent = 0.0, []
        # Processes may leave the barrier a latency apart.
        if measured <= max(SLOWDOWN * predicted, predicted + NOISE_SECONDS) + self._link.latency:
            self.is_timing = False
            return
        self._slow_samples.append((measured, predicted))
        if len(self._slow_samples) == NUM_SAMPLES:
            self.is_timing = False
            self._warn(*min(self._slow_samples))

    def _predict(self, num_bytes: float) -> float:
        """Predict a step's seconds from the bytes that it sends, which may be more than was advised."""
        if not num_bytes:
            return self._compute
        exchange = _count_latencies(self._config) * self._link.latency + num_bytes / self._link.rate
        if self._overlaps and self._config.algorithm == "allreduce":
            return plan.overlapped_allreduce_step(self._compute, exchange, self._config.micro_batches)
        return max(self._compute, exchange) if self._overlaps else self._compute + exchange

    def _warn(self, measured: float, predicted: float) -> None:
        cause = "The link may be slower than that, or coding the messages may take long."
        if self._overlaps:
            cause = "The exchange may not overlap with compute here, or the link may be slower than that."
        changes = ["a lower rate in --link, which sends less"]
        if self._config.link != "auto":
            changes.insert(0, "--link=auto, which measures the link")
        if self._overlaps and self._config.algorithm == "allreduce":
            changes.append("--config.allreduce.overlap=False")
        elif self._overlaps and self._config.algorithm != "diloco":
            changes.append("--config.overlap=False, with which --link counts on no overlap")
        processes.say(
            f"WARNING: a step takes {measured:.3g} s, but --link={self._config.link} predicted {predicted:.3g} s from "
            f"{self._compute:.3g} s of compute and a link of {self._link}. {cause} To find out, run `crossover-jax "
            f"doctor --workers={self._config.num_workers}` on these hosts. In a new run, try {'; or '.join(changes)}."
        )


def _count_latencies(config: Plan) -> int:
    """Return the number of sequential messages in one exchange, each of which costs the link's latency."""
    in_allreduce = math.ceil(math.log2(config.num_workers))
    num_statistics = 2 * corrects_muon(config) + (config.optimizer == "gossip_adamw" and shares_moment(config))
    num_statistics += num_statistics > 0 and config.clip_norm is not None
    num_exact_means = 1 if has_default_gossip(config) else 2 * bool(config.mean_rank) + num_statistics
    return num_exact_means * in_allreduce + {
        "allreduce": in_allreduce * (plan.ALLREDUCE_BUCKETS if config.allreduce.overlap else 1),
        "crossover": config.crossover.rounds + (config.crossover.momentum_rounds or 0),
        "crossover_overlap": 1 if config.overlap else config.crossover_overlap.peers,
        "multi_gossip": config.multi_gossip.rounds,
        "outer": config.outer.rounds if config.outer.mix == "crossover" else in_allreduce,
        "diloco": 1 + in_allreduce,
    }.get(config.algorithm, 1)
