"""A user's task with BatchNorm, whose inputs have the offset of its site."""

import jax
import jax.numpy as jnp
import numpy as np

from crossover_jax.trainer import Loss, Task, Variables


def loss(variables, batch, *, key, train):
    statistics = {"mean": batch.mean(0)[None], "var": batch.var(0)[None]} if train else variables.state
    output = variables.params * (batch - statistics["mean"]) / jnp.sqrt(statistics["var"])
    state = jax.tree.map(lambda old, new: 0.9 * old + 0.1 * new, variables.state, statistics)
    return Loss(jnp.mean((output - batch) ** 2, 1), state=state)


def make_task(config):
    options = config.model.options
    x = np.random.default_rng(options.rows).normal(options.offset, 1, (options.rows + 64, 16)).astype(np.float32)
    return Task(
        init=lambda key: Variables(jnp.zeros((1, 16)), {"mean": jnp.zeros((1, 16)), "var": jnp.ones((1, 16))}),
        loss=loss,
        train_data=x[64:],
        eval_data=x[:64],
    )
