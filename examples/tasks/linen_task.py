"""A task of flax.linen, with sequences of unequal lengths: predict the running mean of a series.

crossover-jax train --task=examples/tasks/linen_task.py:make_task
"""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np

from crossover_jax.trainer.task import Loss, Task, Variables

LENGTH = 16


class Network(nn.Module):
    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        return nn.Dense(1)(nn.RNN(nn.GRUCell(32))(x[..., None]))[..., 0]


def init(key: jax.Array) -> dict:
    return Network().init(key, jnp.zeros((1, LENGTH)))["params"]


def loss(variables: Variables, batch: dict[str, jax.Array], *, key: jax.Array, train: bool) -> Loss:
    error = jnp.asarray(Network().apply({"params": variables.params}, batch["series"])) - batch["mean"]
    return Loss(error**2, weight=batch["is_real"], metrics={"absolute_error": jnp.abs(error)})


def preprocess(values: np.ndarray, rng: np.random.Generator | None) -> dict[str, np.ndarray]:
    if rng is not None:  # in training
        values = values * rng.choice([-1, 1])
    series = np.pad(values, (0, LENGTH - len(values)))
    count = np.arange(1, LENGTH + 1)
    return {"series": series, "mean": series.cumsum() / count, "is_real": count <= len(values)}


def make_task() -> Task:
    rng = np.random.default_rng(0)
    data = [rng.normal(size=rng.integers(2, LENGTH + 1)) for _ in range(4500)]  # anything with len and indexing
    return Task(init=init, loss=loss, train_data=data[:4096], eval_data=data[4096:], preprocess=preprocess)
