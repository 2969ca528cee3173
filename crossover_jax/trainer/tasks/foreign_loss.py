"""Adapts a loss that was written for another training loop, or says what to change in it."""

import re
from functools import partial
from typing import Any

import jax

from crossover_jax.trainer.task import Loss, LossFunction, Variables
from crossover_jax.workers.mapping import under_axes

PyTree = Any
# For errors of JAX and Flax whose own advice does not hold inside the trainer.
ADVICE = {
    r"mesh passed to shard_map": (
        "the model names a mesh object, but a worker has its own devices: leave `mesh=` out of `jax.shard_map`, and "
        "call `nnx_task` under `jax.set_mesh(mesh)`"
    ),
    r"should match the aval mesh": (
        "an array lies on the caller's mesh, but a worker has its own devices: make constants with numpy, and write "
        "`P(...)` for `NamedSharding(mesh, P(...))`"
    ),
    r"non-empty mesh|context mesh cannot be empty|not under a mesh context|not found in mesh": (
        "the model needs a mesh with its axis names: call `nnx_task` under `jax.set_mesh(mesh)`, for which one device "
        "is enough"
    ),
    r"no `?rngs`? argument|required .*argument: 'rngs'": (
        "the model needs random streams: write `loss(model, batch, rngs)`, without a default, and pass `rngs` on"
    ),
}


def adapted(loss: LossFunction) -> LossFunction:
    """The loss with the axes of `pmap` that it names, such as BatchNorm's `axis_name`.

    They have size 1, since the loss sees the whole batch of a worker. Only JAX's error tells their names.
    """

    def adapted_loss(variables: Variables, batch: PyTree, /, *, key: jax.Array, train: bool) -> Loss | jax.Array:
        axes: list[str] = []
        while True:
            try:
                return under_axes(partial(loss, variables, batch, key=key, train=train), axes)
            except NameError as error:
                unbound = re.search(r"unbound axis name: ([\w-]+)", str(error))
                if unbound is None or unbound[1] in ("worker", *axes):
                    raise
                axes.append(unbound[1])
            except (ValueError, TypeError, RuntimeError) as error:
                for pattern, advice in ADVICE.items():
                    if re.search(pattern, str(error), re.IGNORECASE):
                        raise ValueError(advice).with_traceback(error.__traceback__) from error
                raise

    return adapted_loss
