"""Computes a run's host memory and checkpoint size from shapes."""

import math
import os
from typing import Any

import jax

from crossover_jax.trainer.checkpoints import costs, facts, omissions, replicas, single_replica
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.algorithms import algorithm_keys
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.hardware.gpus import GIB
from crossover_jax.trainer.hardware.memory import bytes_per_chip, num_bytes
from crossover_jax.trainer.planning.programs import AbstractRun
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.tasks.variables import by_name

PROCESS_BYTES = 4 * GIB  # an allowance for Python, the compiler, the runtime's libraries and batches that wait
LARGE_CHECKPOINT = 10 * GIB  # from this size on, `checkpoint.single_replica` is suggested
SLOW, ERROR_FEEDBACK = "algorithm/slow/", "algorithm/outer/0/error/"  # prefixes of leaf names in DiLoCo's state


def estimate_for_mesh(run: AbstractRun, cluster: Cluster) -> dict[str, Any]:
    """Estimate the host memory and checkpoint size of a run on a mesh, with one process per host.

    Host memory peaks either while the largest leaf is loaded or while a checkpoint is saved.
    """
    leaves = stored_leaves(run)
    copied_bytes = first_host_bytes(leaves, list(run.mesh.devices.flat)[: cluster.devices_per_host])
    save = copied_bytes + writing_bytes(run, copied_bytes)
    host = PROCESS_BYTES + max(loading_bytes(run), save)
    findings = {"host_bytes": host, "save_bytes": save, "checkpoint_bytes": num_bytes(leaves)}
    settings = as_json(run.config)
    if single_replica.is_wanted(settings):
        findings["replica_bytes_per_chip"] = bytes_per_chip(leaves)
    elif single_replica.has_different_workers(settings) and num_bytes(leaves) >= LARGE_CHECKPOINT:
        findings["single_replica_bytes"] = num_bytes(single_replica.abstract_replica(run.state))
    return findings


def first_host_bytes(leaves: list[jax.ShapeDtypeStruct], devices: list[jax.Device]) -> int:
    """Return how many bytes of a checkpoint orbax copies to the first host, which has `devices` and gets the most.

    The devices that hold the same shard each write a part of it, if their number divides one of its dimensions.
    Otherwise the first of them writes all, as it always does if JAX_PLATFORMS names GPUs.
    """
    platforms = os.environ.get("JAX_PLATFORMS", "").lower()
    may_divide = "gpu" not in platforms and "cuda" not in platforms
    total = 0
    for leaf in leaves:
        if not leaf.size:
            continue
        shard_shape = leaf.sharding.shard_shape(leaf.shape)
        indices = leaf.sharding.devices_indices_map(leaf.shape)
        starts = [tuple(part.start for part in indices[device]) for device in devices if device in indices]
        num_copies = len(indices) * math.prod(shard_shape) // leaf.size
        if may_divide and any(size % num_copies == 0 for size in shard_shape):
            total += len(starts) * bytes_per_chip(leaf) // num_copies
        else:
            total += len(set(starts)) * bytes_per_chip(leaf)
    return total


def stored_leaves(run: AbstractRun) -> list[jax.ShapeDtypeStruct]:
    """Return the shapes and shardings of the arrays in a mesh's checkpoint."""
    if run.config.checkpoint.every is None:
        return []
    if single_replica.is_wanted(as_json(run.config)):
        return jax.tree.leaves(single_replica.abstract_replica(run.state))
    if num_bytes(run.state) < omissions.LARGE:
        return jax.tree.leaves(run.state)
    keys = algorithm_keys(run.config)
    is_reference_fixed = not keys.get("renew_every") and keys.get("mix") != "average"
    omits_reference = is_reference_fixed and facts.starts_from_files(run.program.task)
    names = list(by_name(run.state))
    omitted = {name for name in names if omits_reference and name.startswith(omissions.REFERENCE)}
    stored_once = {name for name in names if _is_stored_once(name, run.config)}
    return jax.tree.leaves(replicas.deduplicate(omissions.drop_leaves(run.state, omitted), stored_once))


def _is_stored_once(name: str, config: Plan) -> bool:
    """Whether a leaf stays equal on all workers. In `outer`, each has its own momentum."""
    if config.algorithm == "allreduce":
        return name.startswith(replicas.ALLREDUCE_PREFIXES)
    if config.algorithm == "diloco":
        return name.startswith(replicas.OUTER_STEP_PREFIXES) and not name.startswith(ERROR_FEEDBACK)
    return name.startswith(SLOW) and algorithm_keys(config).get("mix") == "average"


def writing_bytes(run: AbstractRun, part: int) -> int:
    """Return the bytes of a host's write buffers while it saves its part of a checkpoint."""
    return min(part, costs.concurrent_write_gigabytes(run.state) * costs.GB)


def loading_bytes(run: AbstractRun) -> int:
    """Return the host memory for loading weights: the largest array as read, and as staged for the devices."""
    return 2 * max(map(num_bytes, jax.tree.leaves((run.pretrained, run.frozen))), default=0)
