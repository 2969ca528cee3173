"""Converts a model's variables to the nested dicts that an export stores with orbax, and reads them back."""

import functools
import operator
import pathlib
from typing import Any

import jax
import numpy as np
import orbax.checkpoint as ocp

from crossover_jax.trainer.files.paths import plain_name

PyTree = Any
WEIGHTS_FOLDER = "model"  # the checkpoint's folder in an export


def to_plain_dicts(tree: PyTree) -> PyTree:
    """Convert a pytree to dicts with string keys and numpy arrays, which orbax restores on any device.

    Arrays without elements are left out, since orbax cannot store them.

    >>> to_plain_dicts({"layers": [np.float32(1)], "state": {}})
    {'layers': {'0': array(1., dtype=float32)}, 'state': {}}
    """
    if jax.tree_util.all_leaves([tree]):
        return np.asarray(jax.device_get(tree))
    children, _ = jax.tree.flatten_with_path(tree, is_leaf=lambda node: node is not tree)
    kept = [(key, child) for (key,), child in children if child is not None and 0 not in getattr(child, "shape", ())]
    return {_key_name(key): to_plain_dicts(child) for key, child in kept}


def read_variables(folder: pathlib.Path, name: str, params: PyTree, state: PyTree) -> tuple[PyTree, PyTree]:
    """Read the exported parameters and state of model `name` into trees of the given shapes and dtypes."""
    shapes = {"params": params, "model_state": state}

    def take(path: tuple, like: Any) -> np.ndarray:
        if not like.size:
            return np.zeros(like.shape, like.dtype)
        leaf = np.asarray(functools.reduce(operator.getitem, map(_key_name, path), saved), like.dtype)
        if leaf.shape != like.shape or num_saved != num_wanted:
            raise ValueError("their shapes differ")
        return leaf

    try:
        with ocp.StandardCheckpointer() as checkpointer, plain_name(folder) as plain:
            saved: PyTree = checkpointer.restore(pathlib.Path(plain, WEIGHTS_FOLDER))
        num_saved, num_wanted = len(jax.tree.leaves(saved)), sum(leaf.size > 0 for leaf in jax.tree.leaves(shapes))
        variables = jax.tree.map_with_path(take, shapes)
    except Exception as error:  # orbax and tensorstore raise errors of many types, with pages of text
        cause = str(error).strip().partition("\n")[0][:200]
        raise ValueError(
            f"{folder / WEIGHTS_FOLDER} must hold the weights of its {name} ({cause}): copy the whole export, or "
            "export the run again."
        ) from error
    return variables["params"], variables["model_state"]


def _key_name(key: Any) -> str:
    return jax.tree_util.keystr((key,), simple=True)
