"""Estimates a run's memory per device from shapes, to choose layouts and advice without compiling.

The peak is the resident state (`Footprint.held`) plus the largest of three temporary needs: the backward pass, the
exchange or evaluation, and Muon's update.
"""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.sharding import AbstractMesh

import crossover_jax as cj
from crossover_jax.algorithms.orthogonalization import temporary_bytes
from crossover_jax.costs.plan import ALL_BYTES
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.algorithms import algorithm_keys
from crossover_jax.trainer.core.program import build_program, variable_specs
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.hardware.memory import num_bytes
from crossover_jax.trainer.task import Task, Variables, by_name, get_language_model

PyTree = Any
SAFETY_FACTOR = 1.5  # on estimated temporaries


class ResidentBytes(NamedTuple):
    """The exact sizes, in bytes, of the arrays that stay on a device between steps."""

    parameters: int
    state: int  # of optimizer, algorithm and model
    frozen: int

    @property
    def total(self) -> int:
        return sum(self)


def is_simulated(config: Plan, cluster: Cluster) -> bool:
    """Whether a single device simulates all workers."""
    return config.simulate == "yes" or (config.simulate == "auto" and cluster.num_devices == 1)


def workers_per_device(config: Plan, cluster: Cluster) -> int:
    return max(1, config.num_workers // (1 if is_simulated(config, cluster) else cluster.num_devices))


def data_devices(config: Plan, cluster: Cluster) -> int:
    """Count a worker's data-parallel devices. `inner.fsdp` must divide their number."""
    if is_simulated(config, cluster):
        return 1
    return max(1, cluster.num_devices // config.num_workers // config.inner.tensor)


def rows_per_device(config: Plan, cluster: Cluster) -> int:
    """Count the examples per device in one worker's step, over all micro-batches."""
    return max(1, config.batch_size // config.num_workers // data_devices(config, cluster))


class Footprint:
    """Estimates a task's memory per device for any `inner.fsdp` and `micro_batches`.

    An `optimizer` replaces that of the config.
    """

    def __init__(
        self, config: Plan, task: Task, cluster: Cluster, optimizer: optax.GradientTransformation | None = None
    ):
        self._config = config
        self._task = task
        self._cluster = cluster
        self._program = build_program(config, task, config.num_workers, num_steps=1000, optimizer=optimizer)
        self._held: dict[int, ResidentBytes] = {}

    def held(self, fsdp: int) -> ResidentBytes:
        """Compute the bytes of weights and optimizer state that stay on a device between steps.

        Raises `ValueError` if the task cannot be sharded over `fsdp` devices.
        """
        if fsdp not in self._held:
            shapes = self._program.shapes
            frozen = self._program.frozen
            mesh: Any = AbstractMesh((fsdp, self._config.inner.tensor), ("fsdp", "tensor"))
            specs = variable_specs(self._config, self._task, mesh, Variables(shapes.params, frozen=frozen))
            state_specs = cj.state_specs(shapes.algorithm, shapes.params, specs.params)
            copies = workers_per_device(self._config, self._cluster)
            self._held[fsdp] = ResidentBytes(
                parameters=copies * _sharded_bytes(shapes.params, specs.params, mesh),
                state=copies * (_sharded_bytes(shapes.algorithm, state_specs, mesh) + num_bytes(shapes.model_state)),
                frozen=_sharded_bytes(frozen, specs.frozen, mesh),
            )
        return self._held[fsdp]

    def estimate(self, fsdp: int, micro_batches: int) -> float:
        """Estimate the peak bytes per device during the run.

        Activations are counted only for language models.
        """
        config = self._config
        held = self.held(fsdp)
        backward = held.parameters * (1 if micro_batches == 1 else 2)  # gradients, and their sum
        if model := get_language_model(self._task):
            tokens = self._count_tokens(micro_batches)
            per_worker = model.forward_backward_bytes(
                tokens, self._cluster.target, is_sharded=fsdp > 1, tensor=config.inner.tensor
            )
            backward += workers_per_device(config, self._cluster) * per_worker + self._saved_bytes(micro_batches)
            if fsdp > 1:  # XLA transposes stacked weights and gradients for their collectives
                backward += held.parameters
        if config.num_workers > 1:
            backward += _models_in_flight(config, self._cluster) * held.parameters
        # Temporary model copies: the update plus outgoing and incoming messages, or the models of an evaluation.
        num_copies = 3 if config.num_workers > 1 else 2
        if config.algorithm == "diloco" and num_copies == 3:  # a streamed segment needs less than an evaluation
            num_copies = 2 if config.diloco.stream else 4
        exchange = held.parameters * num_copies
        peak = held.total + max(backward, exchange, self._muon_bytes(fsdp))
        if config.link is not None:  # the exchange is chosen later, and may keep a reference and an outer momentum
            peak += 2 * held.parameters
        return peak

    def _count_tokens(self, micro_batches: int) -> float:
        """Count the tokens per device in one micro-batch."""
        return rows_per_device(self._config, self._cluster) / micro_batches * self._config.dataset.sequence

    def _saved_bytes(self, micro_batches: int) -> float:
        """Bound the bytes of matmul and attention results saved for the backward pass without `remat`."""
        model = get_language_model(self._task)
        if model is None or model.remat:
            return 0
        sizes = model.source.architecture
        heads = sizes.num_attention_heads + sizes.num_key_value_heads
        width = 2 * (sizes.hidden_size + (heads * sizes.head_dim + sizes.intermediate_size) / self._config.inner.tensor)
        itemsize = 4 if self._cluster.target.emulates_bfloat16 else jnp.dtype(model.dtype).itemsize
        tokens = workers_per_device(self._config, self._cluster) * self._count_tokens(micro_batches)
        return tokens * sizes.num_hidden_layers * width * itemsize

    def _muon_bytes(self, fsdp: int) -> float:
        """Estimate Muon's temporary bytes: gradients, updates and the matrices being orthogonalized.

        They also count if --link may choose Muon later.
        """
        config, roles = self._config, self._task.roles
        may_get_muon = config.link is not None and self._task.pretrained is None and self._task.frozen is None
        if roles is None or not (config.optimizer == "muon" or may_get_muon):
            return 0
        leaves = {name: x for name, x in by_name(self._program.shapes.params).items() if roles[name].kind == "matrix"}
        num_devices = data_devices(config, self._cluster) * config.inner.tensor
        stack = temporary_bytes(
            [*leaves.values()], [roles[name] for name in leaves], num_devices, fsdp * config.inner.tensor
        )
        return 2 * self.held(fsdp).parameters + workers_per_device(config, self._cluster) * stack

    def upper_bound(self, fsdp: int, micro_batches: int) -> float:
        """Return the peak bytes per device in case the estimate is much too low."""
        estimate = self.estimate(fsdp, micro_batches)
        if get_language_model(self._task) is None:  # half is left for the activations
            return 2 * estimate
        known = self.held(fsdp).total + self._saved_bytes(micro_batches)
        return known + SAFETY_FACTOR * (estimate - known)

    def fits_with_margin(self, fsdp: int, micro_batches: int) -> bool:
        """Return whether the run fits into device memory even if the estimate is much too low."""
        return self.upper_bound(fsdp, micro_batches) <= self._cluster.usable_bytes


def _models_in_flight(config: Plan, cluster: Cluster) -> float:
    """Return the size of the message buffers that live during the backward pass, in model copies.

    Messages that are sent ahead stay quantized, both outgoing and incoming.
    """
    if config.algorithm == "crossover_overlap" and not config.overlap:
        return 0
    keys = algorithm_keys(config)
    peers, num_workers = keys.get("peers", 1), config.num_workers
    messages = 1 + peers
    has_all_pairs = keys.get("all_pairs") and keys.get("during", True)  # blocking gossip does not read that key
    if has_all_pairs and cluster.target.platform == "gpu" and 2 < num_workers < cluster.num_devices:
        messages = 2 * peers * num_workers / (num_workers - 1)  # an all-to-all holds a block for every worker, twice
    if config.algorithm == "crossover_overlap" or keys.get("ahead"):
        return messages * ALL_BYTES.get(keys["wire"], 4) / 4
    return messages if keys.get("during") else 0


def _sharded_bytes(shapes: PyTree, specs: PyTree, mesh: AbstractMesh) -> int:
    """Compute the bytes per device of a pytree that is sharded by `specs`."""
    total = 0
    for leaf, spec in zip(jax.tree.leaves(shapes), jax.tree.leaves(specs), strict=True):
        total += num_bytes(leaf) // math.prod(mesh.shape[axis] for axis in jax.tree.leaves(tuple(spec)))
    return total
