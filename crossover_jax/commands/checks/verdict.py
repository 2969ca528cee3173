"""Decides from the times of steps whether the exchange overlaps, and which flags to train with.

The exchange's time is that of a step with blocking gossip minus that of a step without communication. The hidden share
is the fraction of this time that overlapped gossip saves.
"""

from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple

import numpy as np

from crossover_jax.costs.advice_keys import format_flags
from crossover_jax.costs.plan import HIDDEN, default_gossip

ALONE, ALLREDUCE, BLOCKING, OVERLAPPED = "no exchange", "AllReduce", "blocking Crossover", "Crossover"
MEAN = "low-rank mean"  # timed without gossip, if the default has it; it always blocks
NUM_TIMED_STEPS = 9  # timed steps per algorithm
# The shortest measurable exchange, as a fraction of compute. Two compilations of one step may differ by nearly as much.
LEAST_EXCHANGE = 0.1
LEAST_HIDDEN = 0.5  # the share that overlap must save for the verdict "hidden"
LEAST_UNHINDERED = 0.75  # overlap saves all of the exchange, but only half if matmuls take twice as long beside it


class Verdict(NamedTuple):
    """Whether communication overlaps with compute, and which flags to train with."""

    overlap: Literal["hidden", "not hidden", "unknown"]
    reason: str
    exchange: float  # seconds
    hidden: float | None  # the fraction of `exchange` that overlap saves, if known
    flags: str = "--link=auto"  # the recommended flags for `train`


def decide(seconds: Mapping[str, Sequence[float]], num_workers: int) -> Verdict:
    """Decide from repeated step timings whether gossip overlaps with compute, and which algorithm to advise.

    As in `plan`, a more accurate algorithm is worth a step that is 5 % longer. It also has the benefit of any doubt.
    """
    alone, allreduce, blocking, overlapped = (np.array(seconds[x]) for x in (ALONE, ALLREDUCE, BLOCKING, OVERLAPPED))
    verdict = _judge_overlap(alone, blocking - alone, blocking - overlapped)
    gossip = min(blocking, overlapped, key=np.median) + np.maximum(seconds.get(MEAN, alone) - alone, 0)
    if not _is_significant(HIDDEN * gossip < allreduce):
        medians = f"{1e3 * np.median(gossip):.4g} ms against {1e3 * np.median(allreduce):.4g} ms"
        reason = f"{verdict.reason} Gossip is not clearly faster than AllReduce here: its median step takes {medians}."
        return verdict._replace(reason=reason, flags="--algorithm=allreduce")
    adds_little = _is_significant(blocking <= HIDDEN * alone)
    if verdict.overlap == "unknown" and not adds_little:
        return verdict
    return verdict._replace(flags=format_flags(default_gossip(num_workers, overlap=verdict.overlap == "hidden")))


def is_partly_exposed(seconds: Mapping[str, Sequence[float]]) -> bool:
    """Return whether overlap clearly leaves a quarter or more of an exchange that the step's compute could cover."""
    alone, blocking, overlapped = (np.array(seconds[x]) for x in (ALONE, BLOCKING, OVERLAPPED))
    is_measurable = blocking - alone > LEAST_EXCHANGE * alone
    coverable = np.minimum(blocking - alone, alone)
    return _is_significant(is_measurable & (blocking - overlapped < LEAST_UNHINDERED * coverable))


def _judge_overlap(compute: np.ndarray, exchange: np.ndarray, saved: np.ndarray) -> Verdict:
    """Decide whether overlap hides most of the exchange's time, or whether the timings cannot tell."""
    seconds = max(0.0, float(np.median(exchange)))
    if not _is_significant(exchange > LEAST_EXCHANGE * compute):
        reason = "The exchange is too short to tell from noise: raise `--megabytes`, or stop other work on these hosts."
        return Verdict("unknown", reason, seconds, None)
    share = float(np.clip(np.median(saved) / seconds, 0, 1))
    reason = f"Overlap saves {100 * share:.0f} % of the {1e3 * seconds:.4g} ms that blocking gossip adds to a step."
    if _is_significant(saved > LEAST_HIDDEN * exchange):
        return Verdict("hidden", reason, seconds, share)
    if _is_significant(saved < LEAST_HIDDEN * np.minimum(exchange, compute)):  # no more than the compute can be saved
        return Verdict("not hidden", reason, seconds, share)
    if np.median(compute) < seconds:
        reason = "The timed step computes too briefly to cover the exchange."
    else:
        low, high = 1e3 * np.sort(saved)[[1, -2]]
        reason = (
            f"Overlap saves between {low:.3g} and {high:.3g} ms of {1e3 * seconds:.4g} ms: "
            "raise `--megabytes`, or stop other work on these hosts."
        )
    return Verdict("unknown", reason, seconds, None)


def _is_significant(holds: np.ndarray) -> bool:
    """Return whether a condition held in all timed repetitions but at most one.

    This is a sign test: a fair coin shows heads in at least eight of nine tosses with a probability of 2 %.
    """
    return bool(holds.sum() >= NUM_TIMED_STEPS - 1)
