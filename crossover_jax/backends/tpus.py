"""Tells whether a step is traced for TPUs, and sends quantized messages in the shapes that TPUs need.

A TPU stores the last two dimensions of an array in tiles, and packs four rows of bytes into one row of words. So bytes
of shape `[1, L]` take four times their size, and `[6, L]` a third more. A vector is padded only at its end. CPUs send
vectors too, so that tests run this code. GPUs and simulated workers keep the shapes that they are given.
"""

import jax
import jax.numpy as jnp
from jax import lax

from crossover_jax._base.axes import is_simulated, mesh_platform

GATHERED_MULTIPLE = 1024  # of any other length, a TPU turns an all-gather into an all-reduce of twice the bytes


def are_in_use() -> bool:
    """Whether the step being traced is for TPUs: those of its mesh, or else the device that simulates the workers."""
    return (mesh_platform() or jax.default_backend()) == "tpu"


def all_to_all(messages: jax.Array, axis: str, dimension: int = 0) -> jax.Array:
    """Send entry j along `dimension` to worker j, and return what arrives in the same shape."""
    if not _sends_vectors(axis):
        return lax.all_to_all(messages, axis, dimension, dimension)
    rows = jnp.moveaxis(messages, dimension, 0)
    return jnp.moveaxis(lax.all_to_all(rows.reshape(-1), axis, 0, 0, tiled=True).reshape(rows.shape), 0, dimension)


def all_gather(message: jax.Array, axis: str) -> jax.Array:
    """Stack the messages of all workers."""
    if not _sends_vectors(axis):
        return lax.all_gather(message, axis)
    padded = jnp.pad(message.reshape(-1), (0, -message.size % GATHERED_MULTIPLE if are_in_use() else 0))
    rows = lax.all_gather(padded, axis, tiled=True).reshape(lax.axis_size(axis), padded.size)
    return rows[:, : message.size].reshape(len(rows), *message.shape)


def _sends_vectors(axis: str) -> bool:
    return not is_simulated(axis) and mesh_platform() != "gpu"
