"""Binds the axis names used by a loss that was written for another training loop, and explains its mesh errors."""

import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import jax

from crossover_jax._jaxpr.axis_names import (
    call_under_axes,
    call_with_axis_aliases,
    call_with_unit_axis,
    find_axis_users,
)
from crossover_jax.trainer import processes
from crossover_jax.trainer.task import Loss, LossFunction, Variables

PyTree = Any
# Maps patterns in JAX's and Flax's errors to our advice, for cases where theirs does not apply inside the trainer.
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


def bind_loss_axes(loss: LossFunction, axes: Mapping[str, str | None], *, num_workers: int) -> LossFunction:
    """Wrap a loss so that the axis names of its collectives are bound.

    Raises `ValueError` for a name whose meaning the user must give in `axes`.

    The axis names are discovered by calling the loss, binding each name that JAX reports as unbound, and trying again.
    These "local" axes get size 1. Only "worker" and its aliases span the workers, and outside of a training step they
    have size 1 too.
    """
    aliases = [name for name, role in axes.items() if role == "worker"]
    known_names = set(axes)

    def adapted_loss(variables: Variables, batch: PyTree, /, *, key: jax.Array, train: bool) -> Loss | jax.Array:
        call = partial(call_with_axis_aliases, partial(loss, variables, batch, key=key, train=train), aliases, "worker")
        local_names: list[str] = []
        while True:
            try:
                result = call_under_axes(call, local_names)
                break
            except NameError as error:
                unbound = re.search(r"unbound axis name: ([\w-]+)", str(error))
                if unbound is None or unbound[1] in local_names:
                    raise
                if unbound[1] == "worker" and call.func is not call_with_unit_axis:
                    call = partial(call_with_unit_axis, call, "worker")
                else:
                    local_names.append(unbound[1])
            except (ValueError, TypeError, RuntimeError) as error:
                for pattern, advice in ADVICE.items():
                    if re.search(pattern, str(error), re.IGNORECASE):
                        raise ValueError(advice).with_traceback(error.__traceback__) from error
                raise
        for name in local_names:
            if name not in known_names and num_workers > 1:
                _check_local_axis(call, name, local_names)
                known_names.add(name)
        return result

    return adapted_loss


def _check_local_axis(call: Callable[[], Any], name: str, names: list[str]) -> None:
    """Refuse or report a collective over an undeclared axis, which would not reach the other workers."""
    users = find_axis_users(jax.make_jaxpr(call, axis_env=[(each, 1) for each in names])(), name)
    # Source locations of the collectives outside of BatchNorm. [""] means that the location is unknown.
    locations = [f" at {line}" for calls, line in users.items() if "BatchNorm" not in calls] if users else [""]
    mapping = f'`axes={{"{name}": "worker"}}`'
    if not locations:
        processes.say(f"note: BatchNorm's axis {name!r} is one worker's batch; the task's {mapping} takes all workers'")
    else:
        raise ValueError(
            f'a collective must name the axis "worker", got {name!r}{locations[0]}: rename it, or give the task '
            f'{mapping} to reach all workers, or `axes={{"{name}": None}}` to stay inside each'
        )
