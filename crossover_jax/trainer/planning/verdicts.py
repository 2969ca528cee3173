"""Decides whether a run fits in memory, which the GPU compiler does not check.

The pool is the memory that JAX may use on one device. A phase is a part of the run with its own peak memory.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.hardware.memory import as_size
from crossover_jax.trainer.planning.advice import alternatives
from crossover_jax.trainer.planning.programs import DoesNotFit
from crossover_jax.trainer.task import Task

PHASES = ("loading", "step", "evaluation")


class Verdict(NamedTuple):
    """Whether a run fits into memory, why, and what to try if it does not."""

    fits: bool | None  # None: the devices' memory is not known
    reason: str
    needed_bytes_per_chip: int | None = None  # None: nothing was compiled
    alternatives: Sequence[str] = ()

    def __str__(self) -> str:
        opening = {True: "fits", False: "does not fit", None: "compiles"}[self.fits]
        text = f"{opening}: {self.reason}"
        if self.alternatives:
            text += "\n  ".join(["\nTry one of these:", *self.alternatives])
        return text


def judge(figures: Mapping[str, Any], config: Plan, task: Task, cluster: Cluster) -> Verdict:
    """Decide whether the largest compiled phase of a run fits into device memory.

    `figures` maps phases to the compiler's memory statistics. If it has no phase, its entry "exchange" is judged.
    """
    needs = {}
    for phase in [phase for phase in PHASES if phase in figures] or ["exchange"]:
        needs[phase] = figures[phase]["total_bytes_per_chip"]
        if cluster.target.platform == "tpu":
            needs[phase] = figures[phase].get("peak_bytes_per_chip") or needs[phase]
    return judge_needs(needs, cluster, partial(alternatives, config, task, cluster))


def judge_needs(needs: dict[str, int], cluster: Cluster, advise: Callable[[dict[str, int]], list[str]]) -> Verdict:
    """Decide whether each phase's bytes fit a device. If not, `advise(needs)` lists what to try."""
    is_tpu = cluster.target.platform == "tpu"  # its compiler places every buffer itself, so its peak needs no margin
    phase = max(needs, key=needs.__getitem__)
    needed = needs[phase]
    reason = f"the {phase} needs {as_size(needed)} per device"
    if cluster.pool_bytes is None:
        return Verdict(None, f"{reason}; how much they have is not known.", needed)
    reason += f", {needed / cluster.pool_bytes:.0%} of a pool of {as_size(cluster.pool_bytes)}"
    if needed <= (cluster.pool_bytes if is_tpu else cluster.usable_bytes):
        return Verdict(True, f"{reason}.", needed)
    if needed <= cluster.pool_bytes:
        reason += ". With less than a tenth to spare, it may run out of memory at any step"
    return Verdict(False, f"{reason}.", needed, advise(needs))


def refusal(reason: str, config: Plan, task: Task, cluster: Cluster) -> Verdict:
    """Build the verdict "does not fit", with suggestions, for a run that could not be compiled."""
    return Verdict(False, reason, None, alternatives(config, task, cluster))


def with_host(verdict: Verdict, needed_bytes: int, host_bytes: float | None) -> Verdict:
    """Extend a verdict on device memory by whether the host's memory suffices, if that is known."""
    if host_bytes is None:
        return verdict
    reason = f"{verdict.reason} A host needs about {as_size(needed_bytes)}, and has {as_size(host_bytes)}."
    if needed_bytes <= host_bytes:
        return verdict._replace(reason=reason)
    changes = [*verdict.alternatives, f"hosts with {as_size(needed_bytes)} of memory"]
    return verdict._replace(fits=False, reason=reason, alternatives=changes)


def require_room_for_state(held_bytes: int, cluster: Cluster) -> None:
    """Raise `DoesNotFit` if weights and optimizer state alone exceed a device's memory."""
    if cluster.pool_bytes is not None and held_bytes > cluster.pool_bytes:
        raise DoesNotFit(
            f"weights and optimizer state alone need {as_size(held_bytes)} per device, and its pool has "
            f"{as_size(cluster.pool_bytes)}."
        )
