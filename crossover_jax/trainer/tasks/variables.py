"""Initializes a task's variables, and reads, places and hashes its pretrained and frozen arrays."""

import hashlib
import math
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np
from jax.sharding import Sharding

from crossover_jax.trainer import models
from crossover_jax.trainer.task import Task, Variables, by_name, replace_leaves

PyTree = Any


def first_variables(task: Task, seed: int | jax.Array, given: Mapping[str, jax.Array] | None = None) -> Variables:
    """Initialize parameters and state from the seed, and replace the leaves that are `given` by name.

    Frozen variables are left out.
    """
    initial = task.init(models.weights_key(seed))
    if not isinstance(initial, Variables):
        initial = Variables(initial)
    if initial.frozen is not None:
        raise ValueError("the task's `init` must make no frozen variables, got some: pass them as `Task.frozen`.")
    return replace_leaves(Variables(initial.params, {} if initial.state is None else initial.state), given or {})


def list_parameter_shapes(task: Task) -> list[tuple[int, ...]]:
    """Return the shapes of the trained leaves, without computing them."""
    return [leaf.shape for leaf in jax.tree.leaves(jax.eval_shape(lambda: first_variables(task, 0)).params)]


def count_parameters(shapes: PyTree) -> int:
    return sum(math.prod(leaf.shape) for leaf in jax.tree.leaves(shapes))


def to_shape_dtype(leaf: Any, sharding: Sharding | None = None) -> jax.ShapeDtypeStruct:
    """Return the shape and dtype that a leaf has on the devices, where 64 bits become 32."""
    return jax.ShapeDtypeStruct(leaf.shape, jax.dtypes.canonicalize_dtype(leaf.dtype), sharding=sharding)


def place(leaf: Any, like: jax.ShapeDtypeStruct) -> jax.Array:
    """Put a leaf on the devices with the sharding of `like`. Each process reads only its own shards."""
    if like.sharding is None:
        return jax.device_put(on_host(leaf))
    return jax.make_array_from_callback(like.shape, like.sharding, lambda index: np.asarray(leaf[index], like.dtype))


def on_host(leaf: Any) -> np.ndarray:
    """Read all of a possibly lazy leaf into a numpy array."""
    return np.asarray(leaf[(slice(None),) * len(leaf.shape)], to_shape_dtype(leaf).dtype)


def hash_tree(tree: PyTree) -> str:
    """Hash the names, dtypes, shapes and bytes of all leaves."""
    hasher = hashlib.sha256()
    for name, leaf in by_name(tree).items():
        array = np.ascontiguousarray(on_host(leaf))
        hasher.update(f"{name}:{array.dtype}{array.shape}".encode())
        hasher.update(array.reshape(-1).view(np.uint8).data)
    return hasher.hexdigest()[:12]
