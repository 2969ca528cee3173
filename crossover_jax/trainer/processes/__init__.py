"""Coordinates the processes of a run: joining them, comparing their settings, logging, and stopping them together.

Processes agree on `should_stop` by a collective, because JAX's service for SIGTERM fires only once in a process. Ray's
checkpoint is the whole workdir, because Ray refuses to resume once a folder that it knows has been deleted.

Changes to the whole process go through `processes/changes.py`, which undoes them when a call from Python returns.
"""

# ruff: noqa: F401  # imported for callers

from crossover_jax.trainer.processes.activity import busy_with
from crossover_jax.trainer.processes.agreement import (
    Disagreement,
    agreement,
    any_process,
    barrier,
    describe_disagreement,
    gather_errors,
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
from crossover_jax.trainer.processes.preemption import PREEMPTED, Preempted, Preemption, SetUpPreempted
