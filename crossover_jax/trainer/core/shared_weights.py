"""Repairs DiLoCo's shared state if it differs between workers, and handles workers that are outliers.

The shared state is the slow weights and the outer optimizer's state. All workers must hold the same bits, because no
later step would remove a difference. An outlier is a worker whose pseudo-gradient is not finite or is far larger than
the other workers'.
"""

import collections
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from crossover_jax._base.checksum import checksums
from crossover_jax._base.leafwise import map_and_stack
from crossover_jax._base.leaves import flatten, is_none
from crossover_jax.algorithms.diloco import is_diloco_state
from crossover_jax.algorithms.final_model import find_outliers, reset_workers
from crossover_jax.algorithms.outer_optimizers import is_refusals_state
from crossover_jax.trainer import processes
from crossover_jax.trainer.core.step import TrainState

PyTree = Any
IF_HEALTHY = "If the workers' data explain it, pass --config.diloco.refuse_outliers=False."


def repair_shared_weights(step: int, state: TrainState) -> tuple[TrainState, int] | None:
    """Give the majority's slow weights and outer optimizer state to workers whose checksums differ, with a warning.

    Returns None if all are equal. Otherwise `state` is donated, and the result is the repaired state and the size in
    bytes of one worker's shared state. All processes must call this.
    """
    if not is_diloco_state(state.algorithm):
        return None
    shared = _get_shared_state(state)
    digests, is_finite = processes.fetch(_digests(shared))
    if len(set(digests.tolist())) == 1:
        return None
    votes = collections.Counter(digests.tolist())
    source = max(range(len(digests)), key=lambda worker: (is_finite[worker], votes[digests[worker]]))
    differs = digests != digests[source]
    names, leaves, _ = flatten(shared)
    leaf_checksums = processes.fetch(jax.jit(lambda leaves: map_and_stack(checksums, leaves).T)(leaves))
    first = names[(leaf_checksums != leaf_checksums[source]).any(0).argmax()]
    processes.say(
        f"WARNING: at step {step}, the shared weights of worker {', '.join(map(str, np.flatnonzero(differs)))} differ "
        f"from those of worker {source}, first in {first}. They go on from that worker's. If this recurs, look for a "
        "faulty device, or devices of different kinds."
    )
    num_bytes = sum(leaf.nbytes for leaf in leaves) // len(digests)
    shardings = jax.tree.map(lambda leaf: leaf.sharding, state)
    repair = jax.jit(lambda state: _copy_from_worker(state, source, differs), out_shardings=shardings, donate_argnums=0)
    return repair(state), num_bytes


def reset_outliers(step: int, state: TrainState) -> TrainState | None:
    """Reset DiLoCo's outliers to the slow weights, so that the mean of all workers is `final_model`.

    The last evaluation, the checkpoint and its export then all get that model.

    Returns None if no worker is an outlier. Otherwise `state` is donated. All processes must call this.
    """
    if not is_diloco_state(state.algorithm):
        return None
    verdict = find_outliers(state.params, state.algorithm)
    if warning := verdict.warning("--config.diloco.refuse_outliers=False"):
        processes.say(f"WARNING: at step {step}, {warning}")
    if not (workers := verdict.outliers):
        return None

    def reset(state: TrainState) -> TrainState:
        params = reset_workers(state.params, state.algorithm.slow, workers)
        return state._replace(params=params, model_state=reset_workers(state.model_state, None, workers))

    return jax.jit(reset, out_shardings=jax.tree.map(lambda leaf: leaf.sharding, state), donate_argnums=0)(state)


def _get_shared_state(state: TrainState) -> dict[str, PyTree]:
    """Return the parts of DiLoCo's state that must be equal on all workers."""
    return {"weights": state.algorithm.slow, "outer_optimizer": state.algorithm.outer[1]}


@jax.jit
def _digests(shared: PyTree) -> tuple[jax.Array, jax.Array]:
    """Return a 32-bit checksum of each worker's values, and whether they are finite."""
    leaves = jax.tree.leaves(shared)
    return checksums(map_and_stack(checksums, leaves).T), map_and_stack(_is_finite_per_worker, leaves).all(0)


@jax.jit
def _is_finite_per_worker(leaf: jax.Array) -> jax.Array:
    return jnp.isfinite(leaf).all(tuple(range(1, leaf.ndim)))


def _copy_from_worker(state: TrainState, source: int, differs: np.ndarray) -> TrainState:
    """Give all workers the slow weights and the outer optimizer's state of the worker `source`.

    Workers that differ also have their parameters reset to the slow weights, because their local steps started from the
    wrong weights.
    """
    shared = jax.tree.map(lambda leaf: jnp.broadcast_to(leaf[source][None], leaf.shape), _get_shared_state(state))

    def reset_if_different(slow: jax.Array | None, fast: jax.Array) -> jax.Array:
        return fast if slow is None else jnp.where(differs.reshape(-1, *[1] * (fast.ndim - 1)), slow, fast)

    feedback, _ = state.algorithm.outer
    return state._replace(
        params=jax.tree.map(reset_if_different, shared["weights"], state.params, is_leaf=is_none),
        algorithm=state.algorithm._replace(slow=shared["weights"], outer=(feedback, shared["outer_optimizer"])),
    )


class RefusalWatch:
    """Reports the pseudo-gradients that `diloco` has rejected, and warns of the first."""

    def __init__(self) -> None:
        self._has_warned = False

    def row(self, step: int, state: TrainState) -> dict[str, int]:
        """Return the metric of how many pseudo-gradients were rejected so far, or {} if the algorithm counts none.

        All processes must call this.
        """
        counters = list(filter(is_refusals_state, jax.tree.leaves(state.algorithm, is_leaf=is_refusals_state)))
        if not counters:
            return {}
        total = int(processes.fetch(counters[0].total_refused).max())
        if total and not self._has_warned:
            self._has_warned = True
            processes.say(
                f"WARNING: up to step {step}, {total} changes were left out of the outer steps, because they were not "
                f"finite or far larger than the other workers'. The metric refused_changes counts them. {IF_HEALTHY}"
            )
        return {"refused_changes": total}
