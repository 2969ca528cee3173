"""Counts the bytes that a worker of a mesh sends to the others, by purpose and without network headers.

The counts are computed from traces and shapes. So they are known before a run, and the same for simulated workers.
An overlapped AllReduce counts as the blocking one, without the zeros that it sends before the first scanned layer.
"""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from crossover_jax.costs.traced import wire_bytes
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.averaging import SharedWeights, mean_on_worker, shared_reference
from crossover_jax.trainer.core.early_evaluations import find_first_step
from crossover_jax.trainer.core.evaluate import Evaluator
from crossover_jax.trainer.core.exchange_bytes import bytes_by_step
from crossover_jax.trainer.core.probe import probe_bytes
from crossover_jax.trainer.core.program import Program
from crossover_jax.trainer.processes.agreement import SUMMARY_BYTES

PURPOSES = {  # maps a metric's name, after "sent_bytes/", to its label in printed tables
    "exchange": "exchange",
    "evaluation": "evaluations",
    "end": "last mean",
    "set_up": "set-up",
    "logging": "logging",
}
# Both are estimates, of amounts that do not grow with the model.
AGREEMENTS = 8  # how often the processes compare their reports during set-up
METRIC_BYTES = 32  # the size of one worker's metrics for one step


class Traffic(NamedTuple):
    """The bytes that one worker sends during a run, by purpose."""

    exchange: np.ndarray  # in each step of the run
    evaluation: float  # in each evaluation except the last
    end: float  # in the last evaluation, whose mean is exact
    set_up: float
    logging: float  # per step
    checkpoint: int  # to storage, before compression
    agrees_every: int | None = None  # if set, evaluations run only at multiples of this number of steps

    def of_steps(self, start: int, stop: int) -> dict[str, float]:
        """Return the bytes sent after step `start` and up to step `stop`, by purpose and without evaluations."""
        sent = {"exchange": float(self.exchange[start:stop].sum()), "logging": (stop - start) * self.logging}
        if start == 0 < stop:
            sent["set_up"] = self.set_up
        return sent

    def of_evaluation(self, *, is_last: bool) -> dict[str, float]:
        """Return the bytes that one evaluation sends, by purpose."""
        return {"end": self.end} if is_last else {"evaluation": self.evaluation}

    def of_run(self, config: Plan, steps_per_epoch: float) -> dict[str, int]:
        """Return the bytes that a whole run sends, without the evaluations that only the clock asks for."""
        num_steps = len(self.exchange)
        steps = np.arange(0, num_steps, self.agrees_every or config.period)
        intervals = steps // (config.eval_every * steps_per_epoch)
        intervals += steps >= find_first_step(config, num_steps, steps_per_epoch)
        evaluations = {"evaluation": int(np.count_nonzero(np.diff(intervals))) * self.evaluation, "end": self.end}
        return self.row(self.of_steps(0, num_steps) | evaluations)

    def row(self, sent: Mapping[str, float]) -> dict[str, int]:
        """Convert bytes by purpose to the entries of `metrics.jsonl`."""
        parts = {f"sent_bytes/{purpose}": round(sent.get(purpose, 0)) for purpose in PURPOSES}
        return {"sent_bytes/total": sum(parts.values()), **parts, "checkpoint_bytes": self.checkpoint}


def count_traffic(config: Plan, program: Program, evaluator: Evaluator, num_steps: int) -> Traffic:
    """Compute the bytes that a worker sends in a run of `num_steps`, with any algorithm."""
    state = program.shapes
    num_workers = config.num_workers
    checkpoint = sum(math.prod(leaf.shape) * leaf.dtype.itemsize for leaf in jax.tree.leaves(state))
    if num_workers == 1:
        return Traffic(np.zeros(num_steps), evaluation=0, end=0, set_up=0, logging=0, checkpoint=checkpoint)
    model = (state.params, state.model_state)
    final_bytes = interim_bytes = wire_bytes(mean_on_worker, model, None, num_workers=num_workers)
    if evaluator.stages.rounded_average is not None:
        interim_bytes = wire_bytes(mean_on_worker, model, shared_reference(state), num_workers=num_workers)
    if evaluator.stages.agreed_average is not None:
        interim_bytes = wire_bytes(mean_on_worker, model, SharedWeights(), num_workers=num_workers)
    if evaluator.agrees_every is not None and num_steps % evaluator.agrees_every == 0:
        final_bytes = interim_bytes
    num_params = sum(leaf.size for leaf in jax.tree.leaves(state.params))
    probe = probe_bytes(num_params) if config.link == "auto" else 0
    return Traffic(
        exchange=bytes_by_step(program.algorithm, state.params, num_workers, num_steps),
        evaluation=interim_bytes,
        end=final_bytes,
        set_up=AGREEMENTS * SUMMARY_BYTES * (num_workers - 1) + probe,
        logging=METRIC_BYTES * (num_workers - 1),
        checkpoint=checkpoint,
        agrees_every=evaluator.agrees_every,
    )


def format_sent_bytes(row: Mapping[str, Any]) -> dict[str, str]:
    """Format the byte counts among logged metrics as lines of a table.

    >>> format_sent_bytes({"sent_bytes/total": 3e6, "sent_bytes/exchange": 2e6, "sent_bytes/end": 1e6})
    {'sent per worker in all': '3.00 MB: exchange 2.00, last mean 1.00'}
    """
    lines = {}
    if total := row.get("sent_bytes/total"):
        sizes = {label: row.get(f"sent_bytes/{purpose}", 0) for purpose, label in PURPOSES.items()}
        parts = ", ".join(f"{label} {size / 1e6:,.2f}" for label, size in sizes.items() if size)
        lines["sent per worker in all"] = f"{total / 1e6:,.2f} MB: {parts}"
    if "checkpoint_bytes" in row:
        lines["a checkpoint, per worker"] = f"{row['checkpoint_bytes'] / 1e6:,.2f} MB"
    return lines
