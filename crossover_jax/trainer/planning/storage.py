"""What a run needs besides its devices: the memory of a host, and the room of a checkpoint. Both come from shapes."""

import jax

from crossover_jax.trainer.checkpoints import costs, facts, omissions
from crossover_jax.trainer.core.algorithms import own_keys
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.hardware.gpus import GIB
from crossover_jax.trainer.hardware.memory import num_bytes
from crossover_jax.trainer.planning.programs import AbstractRun
from crossover_jax.trainer.tasks.variables import by_name

PROCESS_BYTES = 4 * GIB  # an allowance for Python, the compiler, the runtime's libraries and batches that wait


def checkpoint_bytes(run: AbstractRun) -> int:
    """Of all workers, before compression."""
    if run.config.checkpoint.every is None:
        return 0
    size = num_bytes(run.state)
    keys = own_keys(run.config)
    is_reference_fixed = not keys.get("renew_every") and keys.get("mix") != "average"
    if size >= omissions.LARGE and is_reference_fixed and facts.starts_from_files(run.program.task):
        size -= num_bytes([leaf for name, leaf in by_name(run.state).items() if name.startswith(omissions.REFERENCE)])
    return size


def save_bytes(run: AbstractRun, cluster: Cluster) -> int:
    """What a save adds on a host with one process: its part of the state, and what is being written of that."""
    part = checkpoint_bytes(run) // cluster.num_hosts
    return part + min(part, costs.gigabytes_in_writing(run.state) * costs.GB)


def host_bytes(run: AbstractRun, cluster: Cluster) -> int:
    """The peak of a host with one process: while it loads the largest leaf, or saves."""
    largest_leaf = max(map(num_bytes, jax.tree.leaves((run.pretrained, run.frozen))), default=0)
    loading = 2 * largest_leaf  # as it is read, and as it is staged for the devices
    return PROCESS_BYTES + max(loading, save_bytes(run, cluster) + run.island_host_bytes)
