"""Checks of arguments that many functions share, and warnings about them."""

import inspect
import warnings

import numpy as np

INTERNAL_PACKAGES = ("crossover_jax", "importlib", "_frozen_importlib")  # frames of these packages are not the caller's


def at_least(minimum: int, **arguments: int) -> None:
    """Raise `ValueError` for the first of `arguments` that is not an integer or is below `minimum`.

    True is refused too, because the caller has mistaken the argument for a flag.
    """
    for name, value in arguments.items():
        kind = "" if isinstance(value, int | np.integer) else "an integer of "
        if kind or value < minimum:
            raise ValueError(f"`{name}` must be {kind}at least {minimum}, got {value}.")
        if value is True:
            raise ValueError(f"`{name}` must be a number, got True: pass the number that you mean.")


def warn_caller(message: str) -> None:
    """Warn about the line that called into the package."""
    frame = inspect.currentframe()
    assert frame is not None
    level = 1
    while frame.f_back and (package := frame.f_globals.get("__name__", "").partition(".")[0]) in INTERNAL_PACKAGES:
        frame = frame.f_back
        if package == "crossover_jax":  # `warnings` does not count the frames of imports
            level += 1
    warnings.warn(message, stacklevel=level)
