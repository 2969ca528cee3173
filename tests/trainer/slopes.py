"""A user's task: least squares on so many rows of one slope."""

import jax.numpy as jnp
import numpy as np

from crossover_jax.trainer import Loss, Task


def make_rows(count, slope):
    x = np.random.default_rng(count).normal(size=count)
    x = (x / np.sqrt(np.mean(x**2))).astype(np.float32)  # so the pooled optimum is the weighted mean of the slopes
    return {"x": x, "y": np.float32(slope) * x}


def make_slope_task(count, slope, terms=None, classes=()):
    def loss(variables, batch, **_):
        squares = (variables.params["slope"][0] * batch["x"] - batch["y"]) ** 2
        return Loss(squares, None if terms is None else jnp.full_like(squares, terms))

    return Task(
        init=lambda key: {"slope": jnp.full(8, 0.1)},
        loss=loss,
        train_data=make_rows(count, slope),
        eval_data=make_rows(16, slope),
        classes=classes,
    )


def large():
    return make_slope_task(20_000, 1.0)


def small():
    return make_slope_task(200, -1.0)
