"""Running many processes: how they find each other, agree before the first step, and end together."""

# ruff: noqa: F401  # imported for callers

from crossover_jax.trainer.processes.agreement import Disagreement, agreement, differences, failures
from crossover_jax.trainer.processes.arrays import fetch, place
from crossover_jax.trainer.processes.identity import code_version, digest
from crossover_jax.trainer.processes.join import join, leave
from crossover_jax.trainer.processes.log import is_first, log_to, say
from crossover_jax.trainer.processes.preemption import PREEMPTED, Preemption
