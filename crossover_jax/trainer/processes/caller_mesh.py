"""Keeps a caller's `jax.set_mesh` away from the trainer's programs, which have a mesh of their own."""

import contextlib
import contextvars
from collections.abc import Iterator

import jax
from jax.sharding import Mesh

_suspended: contextvars.ContextVar[Mesh | None] = contextvars.ContextVar("suspended_mesh", default=None)


@contextlib.contextmanager
def suspend() -> Iterator[None]:
    """Unset the caller's `jax.set_mesh` for the duration of a block."""
    token = _suspended.set(_get_caller_mesh())
    try:
        with jax.set_mesh(None):
            yield
    finally:
        _suspended.reset(token)


def restore() -> contextlib.AbstractContextManager:
    """Return a context that reinstates the caller's mesh while user code runs.

    If that code sets another mesh, the change ends with the context.
    """
    return jax.set_mesh(_get_caller_mesh())


def _get_caller_mesh() -> Mesh | None:
    mesh = jax.sharding.get_mesh()
    return _suspended.get() if mesh.empty else mesh
