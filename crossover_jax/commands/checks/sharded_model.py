"""Defines the MLP that `doctor` checks and times. Like a large model under FSDP, it all-gathers one layer at a time."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from crossover_jax.algorithms.algorithm import Algorithm
from crossover_jax.workers.specs import state_specs
from crossover_jax.workers.state import copies, split
from crossover_jax.workers.step import per_worker

NUM_LAYERS = 4
INNER_AXIS = "device"


def count_shards(workers: Mesh | int) -> int:
    """Return the number of devices in a worker."""
    return workers.shape.get(INNER_AXIS, 1) if isinstance(workers, Mesh) else 1


class Model(NamedTuple):
    """The MLP on its workers. The weights of a worker are one array, `[layers, width, width]`."""

    workers: Mesh | int
    width: int  # a multiple of `num_shards`
    rows: int  # examples per micro-batch and device
    micro_batches: int = 1
    dtype: str = "float32"  # of the matmuls; the weights are float32

    @property
    def num_workers(self) -> int:
        return self.workers.shape["worker"] if isinstance(self.workers, Mesh) else self.workers

    @property
    def num_shards(self) -> int:
        return count_shards(self.workers)

    @property
    def shape(self) -> tuple[int, int, int]:
        """The shape of one worker's weights."""
        return NUM_LAYERS, self.width, self.width

    @property
    def megabytes(self) -> float:
        """The size of one worker's float32 weights in MB."""
        return 4e-6 * NUM_LAYERS * self.width**2

    @property
    def weight_spec(self) -> P | None:
        return P(None, INNER_AXIS) if self.num_shards > 1 else None

    @property
    def batch_spec(self) -> P | None:
        return P(INNER_AXIS) if self.num_shards > 1 else None

    def make_step(self, algorithm: Algorithm) -> jax.stages.Wrapped:
        """Make the jitted training step `(state, batch, t) -> state` of all workers."""

        def step(state: Any, batch: jax.Array, t: jax.Array) -> Any:
            weights, algorithm_state = state
            return algorithm.update(self._compute_gradient(weights, batch), algorithm_state, weights, t)

        return per_worker(step, self.workers, replicated=["t"], out_specs=self.derive_specs(algorithm))

    def make_state(self, algorithm: Algorithm) -> Any:
        """Make the weights and the algorithm's state, equal on all workers."""

        def make() -> tuple[jax.Array, Any]:
            weights = jnp.broadcast_to(jnp.eye(self.width, dtype=jnp.float32), self.shape)
            return weights, algorithm.init(weights)

        return copies(make, self.workers, specs=self.derive_specs(algorithm))

    def make_batch(self) -> jax.Array:
        shape = self.num_shards * self.rows, self.width
        return copies(lambda: jnp.ones(shape, jnp.float32), self.workers, specs=self.batch_spec)

    def derive_specs(self, algorithm: Algorithm) -> Any:
        """Derive the PartitionSpecs of the weights and the algorithm's state."""
        if self.num_shards == 1:
            return None
        weights = jax.ShapeDtypeStruct(self.shape, jnp.float32)
        return self.weight_spec, state_specs(jax.eval_shape(algorithm.init, weights), weights, self.weight_spec)

    def place(self, values: np.ndarray, spec: P | None) -> jax.Array:
        """Put `values`, `[workers, ...]`, on the workers' devices."""
        return split(np.concatenate(values), self.workers, spec)

    def _compute_gradient(self, weights: jax.Array, batch: jax.Array) -> jax.Array:
        def accumulate(total: jax.Array, scale: jax.Array) -> tuple[jax.Array, None]:
            gradient = jax.grad(self._compute_loss)(weights, scale * batch)
            return self._constrain(total + gradient, self.weight_spec), None

        # Scale each micro-batch differently. Otherwise XLA could compute the gradient only once.
        scales = jnp.linspace(1, 2, self.micro_batches, dtype=jnp.float32)
        return lax.scan(accumulate, jnp.zeros_like(weights), scales)[0] / self.micro_batches

    def _compute_loss(self, weights: jax.Array, batch: jax.Array) -> jax.Array:
        @jax.checkpoint  # so the backward pass gathers too
        def apply_layer(x: jax.Array, matrix: jax.Array) -> tuple[jax.Array, None]:
            return self._constrain(jnp.tanh(x @ self._constrain(matrix.astype(x.dtype), P())), self.batch_spec), None

        outputs, _ = lax.scan(apply_layer, batch.astype(self.dtype), weights)
        return jnp.square(outputs.astype(jnp.float32)).sum(1).mean() / 2

    def _constrain(self, x: jax.Array, spec: P | None) -> jax.Array:
        """Apply a sharding constraint, if a worker has several devices."""
        return lax.with_sharding_constraint(x, spec) if self.num_shards > 1 else x


def compute_gradient_in_numpy(weights: np.ndarray, batch: np.ndarray) -> np.ndarray:
    """Compute one worker's gradient for one micro-batch."""
    activations = [batch]
    for matrix in weights:
        activations.append(np.tanh(activations[-1] @ matrix))
    gradient, cotangent = np.empty_like(weights), activations[-1] / len(batch)
    for layer in reversed(range(len(weights))):
        cotangent = cotangent * (1 - activations[layer + 1] ** 2)
        gradient[layer] = activations[layer].T @ cotangent
        cotangent = cotangent @ weights[layer].T
    return gradient
