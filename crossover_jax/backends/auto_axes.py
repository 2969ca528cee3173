"""Lets a step call `jax.sharding.auto_axes` without `axes`, as `nnx.Embed` does when it is given an `out_sharding`.

Its default is all axes of the mesh. Inside `shard_map` these include the workers' manual axis, which JAX refuses.
Users cannot pass `axes` through Flax, so a step that fails so is traced again with the other axes as the default.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
from jax.sharding import auto_axes

REFUSAL = "Going from `Manual` AxisType"


def with_inner_auto_axes(step: Callable[..., Any], *args: Any) -> Any:
    """Call `step`; if `auto_axes` refuses the manual worker axis, retry with the other axes as its default."""
    try:
        return step(*args)
    except NotImplementedError as error:
        if REFUSAL not in str(error):
            raise
    # Other threads may see the replacement. It differs only where JAX would raise.
    vars(jax.sharding)["auto_axes"] = _auto_axes
    try:
        return step(*args)
    finally:
        vars(jax.sharding)["auto_axes"] = auto_axes


def _auto_axes(function: Any = None, /, *, axes: Any = None, **options: Any) -> Callable[..., Any]:
    """Act as `jax.sharding.auto_axes`, but leave manual axes out of the default `axes`."""
    if function is None:
        return functools.partial(_auto_axes, axes=axes, **options)

    def call(*args: Any, **kwargs: Any) -> Any:
        mesh = jax.sharding.get_abstract_mesh()
        inner_axes = (*mesh.auto_axes, *mesh.explicit_axes) if axes is None and mesh.manual_axes else axes
        decorated: Any = auto_axes(function, axes=inner_axes, **options)
        return decorated(*args, **kwargs)

    return call
