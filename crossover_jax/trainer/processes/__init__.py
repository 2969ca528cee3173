"""Running many processes: how they find each other, agree before the first step, and end together."""

# ruff: noqa: F401  # imported for callers

from crossover_jax.trainer.processes.activity import busy_with
from crossover_jax.trainer.processes.agreement import (
    Disagreement,
    agreement,
    any_process,
    barrier,
    differences,
    failures,
)
from crossover_jax.trainer.processes.arrays import fetch, place
from crossover_jax.trainer.processes.identity import code_version, digest
from crossover_jax.trainer.processes.join import (
    avoid_cache_on_cpus,
    choose_platform,
    compile_alike_on_cpus,
    join,
    leave,
    require_address,
    require_joined,
    share_accelerator,
    take_cpu,
)
from crossover_jax.trainer.processes.log import is_first, log_name, log_to, say, show
from crossover_jax.trainer.processes.preemption import PREEMPTED, Preempted, Preemption
