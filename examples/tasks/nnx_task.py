"""A task of flax.nnx, with BatchNorm and dropout: on which of three spirals does a point lie?

crossover-jax train --task=examples/tasks/nnx_task.py:make_task
"""

import jax
import numpy as np
import optax
from flax import nnx

from crossover_jax.trainer.task import Loss, Task
from crossover_jax.trainer.tasks.nnx import nnx_task


class Network(nnx.Module):
    def __init__(self, rngs: nnx.Rngs):
        self.first = nnx.Linear(2, 128, rngs=rngs)
        self.norm = nnx.BatchNorm(128, momentum=0.9, rngs=rngs)
        self.second = nnx.Linear(128, 128, rngs=rngs)
        self.dropout = nnx.Dropout(0.1, rngs=rngs)
        self.head = nnx.Linear(128, 3, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        x = nnx.relu(self.norm(self.first(x)))
        return self.head(self.dropout(nnx.relu(self.second(x))))


def loss(model: Network, batch: dict[str, jax.Array]) -> Loss:
    logits = model(batch["point"])
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch["label"])  # one for each example
    return Loss(losses, metrics={"accuracy": logits.argmax(-1) == batch["label"]})


def spirals(size: int, seed: int) -> dict[str, np.ndarray]:
    rng = np.random.default_rng(seed)
    label = rng.integers(0, 3, size)
    radius = rng.uniform(0.1, 1, size)
    angle = 2 * np.pi * (label / 3 + radius) + rng.normal(0, 0.2, size)
    return {"point": np.stack([radius * np.cos(angle), radius * np.sin(angle)], axis=1), "label": label}


def make_task() -> Task:
    return nnx_task(Network, loss, train_data=spirals(8192, seed=0), eval_data=spirals(1000, seed=1), best="accuracy")
