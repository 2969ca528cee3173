"""Warns if the distance between workers is mostly quantization error from their messages."""

import math
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, Sharding
from jax.sharding import PartitionSpec as P

from crossover_jax._base.leaves import travels
from crossover_jax.exchange.wire import Wire
from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.keys import WITH_DELTAS, Plan
from crossover_jax.trainer.core.algorithms import (
    algorithm_definition,
    algorithm_keys,
    has_default_gossip,
    quantized_wire,
    sends_deltas,
)
from crossover_jax.trainer.task import Task

PyTree = Any
SAMPLE_SIZE = 1 << 14  # values of each shard from which its rounding error is estimated


class RoundingWatch:
    """Warns once if quantization error dominates the consensus distance, in runs where that harms the loss.

    That applies to int4 messages, and to fine-tuning, whose updates are smaller than the weights' rounding error. In
    training from scratch with eight bits or more, rounding also dominates once the learning rate has decayed, but the
    studies show no harm to the loss. All processes must call `look`.
    """

    def __init__(self, config: Plan, task: Task):
        has_reference = sends_deltas(config, task) or algorithm_keys(config).get("renew_every")
        definition, keys = algorithm_definition(config), algorithm_keys(config)
        agrees = definition.agrees_every(keys) or definition.streams(keys)  # shared weights are equal in any dtype
        # The dtype of the messages, or None if this run needs no check or has already been warned.
        self._wire = None if has_reference or agrees or has_default_gossip(config) else quantized_wire(config)
        if task.pretrained is None and task.frozen is None and self._wire != "int4":
            self._wire = None
        sends_momentum = definition.sends_momentum(keys)
        can_send_deltas = config.algorithm in WITH_DELTAS and not sends_momentum
        self._remedy = "--config.relative=True or more bits per value" if can_send_deltas else "more bits per value"

    def temporary_bytes(self, params: PyTree) -> int:
        """Return the device memory that estimating the quantization error needs. `params` may be shapes."""
        if self._wire is None:
            return 0
        memory = _squared_errors.lower(params, self._wire, _leaf_shardings(params)).compile().memory_analysis()
        assert memory is not None
        return memory.temp_size_in_bytes

    def look(self, params: PyTree, distance: float) -> None:
        """Warn if the quantization error of all workers' `params` explains most of their consensus `distance`."""
        if self._wire is None:
            return
        with jax.transfer_guard("allow"):
            error = _rounding_error(params, self._wire)
        # Rounding adds about error² to distance², so it dominates if distance² < 2 · error².
        if 0 < distance < math.sqrt(2) * error:
            processes.say(
                f"WARNING: rounding to {self._wire}, more than training, keeps the workers apart: their distance is "
                f"{distance:.3g}, and the rounding error is {error:.3g}. A new run can avoid that with {self._remedy}."
            )
            self._wire = None


def _rounding_error(params: PyTree, wire: str) -> float:
    """Estimate the norm of the quantization error of the first worker's parameters."""
    return math.sqrt(processes.fetch(_squared_errors(params, wire, _leaf_shardings(params)))[0].mean())


def _leaf_shardings(params: PyTree) -> tuple[Sharding, ...]:
    return tuple(leaf.sharding for leaf in jax.tree.leaves(params))


@partial(jax.jit, static_argnums=(1, 2))
def _squared_errors(params: PyTree, wire: str, shardings: tuple[Sharding, ...]) -> jax.Array:
    """Estimate the parameters' squared quantization error on each device, as `[workers, devices per worker]`.

    Each device samples its own shards: to flatten a whole leaf, XLA would gather it.
    """
    leaves = jax.tree.leaves(params)
    sizes = [math.prod(leaf.shape[1:]) for leaf in leaves]

    @jax.vmap
    def estimate(*shards: jax.Array) -> jax.Array:
        squared = jnp.zeros(1)
        for shard, size in zip(shards, sizes, strict=True):
            if travels(shard) and size:
                sample = shard.reshape(-1)[:SAMPLE_SIZE]
                squared += size / sample.size * jnp.sum(jnp.abs(Wire(wire).quantize(sample) - sample) ** 2)
        return squared

    named = [sharding for sharding in shardings if isinstance(sharding, NamedSharding)]
    if not named or named[0].mesh.size == 1:  # simulated workers
        return estimate(*leaves)
    mesh = named[0].mesh
    worker_axis, *inner_axes = mesh.axis_names
    in_specs = tuple(sharding.spec for sharding in named)
    out_specs = P(worker_axis, tuple(inner_axes))
    return jax.shard_map(estimate, mesh=mesh, in_specs=in_specs, out_specs=out_specs, check_vma=False)(*leaves)
