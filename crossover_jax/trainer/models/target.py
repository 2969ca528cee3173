"""Tracks the kind of device that models are built for: the local one, or another one while a run is planned."""

import contextlib
import contextvars
from collections.abc import Iterator
from typing import Any, NamedTuple

import jax


class Target(NamedTuple):
    platform: str  # "cpu", "gpu" or "tpu"
    compute_capability: float | None = None  # of a GPU by NVIDIA

    @classmethod
    def of(cls, device: Any) -> "Target":
        """Read the platform and compute capability of a JAX device."""
        capability = str(getattr(device, "compute_capability", ""))  # AMD's is a name, such as "gfx942"
        return cls(device.platform, float(capability) if capability[:1].isdigit() else None)

    @property
    def emulates_bfloat16(self) -> bool:
        """Whether it is a GPU before Ampere, such as a T4, whose tensor cores have no bfloat16."""
        return self.compute_capability is not None and self.compute_capability < 8


_planned: contextvars.ContextVar[Target | None] = contextvars.ContextVar("planned", default=None)


@contextlib.contextmanager
def planning(target: Target) -> Iterator[None]:
    """Return a context in which language tasks get abstract weights, to be compiled for `target` but not run.

    This is a context manager rather than an argument, so that it also applies inside a user's function that calls
    `language_task`.
    """
    token = _planned.set(target)
    try:
        yield
    finally:
        _planned.reset(token)


def is_planning() -> bool:
    """Whether models are being built only to be compiled, inside `planning`."""
    return _planned.get() is not None


def is_present() -> bool:
    """Whether this process has the kind of device that models are being built for."""
    return _planned.get() in (None, Target.of(jax.local_devices()[0]))


def current() -> Target:
    """Return the kind of device that models are being built for: the planned one, or this process's own."""
    return _planned.get() or Target.of(jax.local_devices()[0])
