"""Decorators by which a function also takes its arguments as version 0.1 spelled them.

A call in today's spelling passes through unchanged.
"""

import functools
from collections.abc import Callable
from typing import Any, TypeVar, cast

from crossover_jax._base.checks import warn_caller

Function = Callable[..., Any]
F = TypeVar("F", bound=Function)


def warn(message: str) -> None:
    """Issue a `DeprecationWarning` that points to the user's line."""
    warn_caller(message, DeprecationWarning)


def accepts_old_calls(adapter: Function, *helpers: Any) -> Callable[[F], F]:
    """Return a decorator that passes every call through an adapter for the arguments of earlier versions.

    It is called as `adapter(function, *helpers, *args, **kwargs)`.

    An adapter has its function's name, which Python's errors about wrong arguments show.
    """

    def decorate(function: F) -> F:
        @functools.wraps(function)
        def adapted(*args: Any, **kwargs: Any) -> Any:
            return adapter(function, *helpers, *args, **kwargs)

        return cast(F, adapted)

    return decorate


def renamed_arguments(**new_names: str) -> Callable[[F], F]:
    """Return a decorator that accepts old keyword names with a warning, given as `old_name="new_name"`."""

    def rename(function: Function, /, *args: Any, **kwargs: Any) -> Any:
        for old, new in new_names.items():
            if old in kwargs:
                warn(f"`{function.__name__}({old}=...)` is the name of version 0.1: pass `{new}`.")
                kwargs[new] = kwargs.pop(old)
        return function(*args, **kwargs)

    return accepts_old_calls(rename)
