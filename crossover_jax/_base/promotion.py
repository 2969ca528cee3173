"""Optimizers that also run under `jax.numpy_dtype_promotion("strict")`."""

from typing import Any, TypeVar

import jax
import optax

Transformation = TypeVar("Transformation", bound=optax.GradientTransformation)


def with_standard_promotion(transformation: Transformation) -> Transformation:
    """Wrap an optax transformation so that its update uses standard dtype promotion, even in strict mode.

    Casts of our own would not be enough: optax' schedules and bias correction mix integers with floats.
    """

    def update(updates: Any, state: Any, params: Any = None, **extra: Any) -> tuple[Any, Any]:
        with jax.numpy_dtype_promotion("standard"):
            return transformation.update(updates, state, params, **extra)

    return transformation._replace(update=update)
