"""Selects the leaves that are sent, and packs each device's part of them into vectors for an exchange.

A *part* is the piece of a leaf that one device sends (`shards.py`). If a worker has one device, it is the whole leaf.
"""

import itertools
from collections.abc import Callable
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
from jaxtyping import Array

from crossover_jax._base.axes import STEP_CONTEXT, vary
from crossover_jax._base.leaves import PyTree, broadcast_specs, contains_node, flatten, is_masked, travels
from crossover_jax.backends.cpu_forms import concatenate, unpack
from crossover_jax.exchange.cuts import Cut
from crossover_jax.exchange.shards import OnParts, needs_specs, on_parts

Leaves = Callable[[str], bool] | None  # selects the leaves to send by name; None: all floating-point leaves


def map_packed(
    function: OnParts, tree: PyTree, cut: Cut, axis: str, leaves: Leaves, specs: PyTree, *replicated: Array
) -> PyTree:
    """Pack the exchanged leaves into one vector per dtype, apply `function`, and unpack the result.

    It calls `function(arrays, pieces, *replicated)` once per dtype. `arrays` holds the packed vector, followed by any
    leaves that are sliced without packing. `pieces` says where each array is cut (`Packing.pieces`).
    """

    def without_starts(arrays: list[Array], pieces: Any, _: tuple[int, ...], *replicated: Array) -> list[Array]:
        return function(arrays, pieces, *replicated)

    return map_packed_leaves(without_starts, tree, cut, axis, leaves, specs, *replicated)


def map_packed_leaves(
    function: OnParts, tree: PyTree, cut: Cut, axis: str, leaves: Leaves, specs: PyTree, *replicated: PyTree
) -> PyTree:
    """Apply `function` to the packed leaves as `map_packed` does, and also pass it the leaves' offsets.

    In `function(arrays, pieces, starts, *replicated)`, `starts` omits the vector's first leaf.
    """

    def on_packed(names: list[str], parts: list[Array], *replicated: PyTree) -> list[Array]:
        parts = [vary(part, axis) for part in parts]
        for packing in cut.packings(names, parts, is_part=contains_node(tree, is_masked)):
            split_leaves = [i for i, *_ in packing.split]
            packed = [pack([parts[i] for i in packing.leaves], packing.bounds[-1])] if packing.leaves else []
            # With a leading dimension of one, as in `per_worker`, XLA:CPU writes into a leaf in place. If the last
            # write also changed the shape, XLA:CPU would copy the leaf up to four times.
            arrays = packed + [parts[i][None] for i in split_leaves]
            starts = tuple(itertools.accumulate(parts[i].size for i in packing.leaves))[:-1]
            arrays = function(arrays, packing.pieces(), starts, *replicated)
            unpacked = unpack(arrays[0], [parts[i].shape for i in packing.leaves])
            for i, leaf in zip(packing.leaves, unpacked, strict=True):
                parts[i] = leaf
            for i, array in zip(split_leaves, arrays[len(packed) :], strict=True):
                parts[i] = array[0]
        return parts

    return map_parts(on_packed, tree, axis, leaves, specs, *replicated)[0]


def pack(leaves: list[Array], length: int) -> Array:
    """Concatenate the flat leaves, and pad them with zeros to `length`."""
    pieces = [x.reshape(-1) for x in leaves]
    pieces.append(jnp.zeros(length - sum(x.size for x in pieces), pieces[0].dtype))
    return concatenate([x for x in pieces if x.size] or pieces[:1])  # an empty operand can crash XLA:CPU


def map_parts(
    function: OnParts, tree: PyTree, axis: str, leaves: Leaves, specs: PyTree, *replicated: PyTree, results: int = 1
) -> tuple[PyTree, ...]:
    """Apply `function(names, parts, *replicated)` to each device's shards of the leaves that are exchanged.

    `results` is the number of trees to return. `function` returns their shards in one flat list, tree after tree.
    Raises `ValueError` if `leaves` chooses none, and if `specs` are missing.
    """
    names, values, treedef = flatten(tree)
    sent = sent_leaf_indices(tree, leaves)
    check_specs(specs, axis)
    leaf_specs = broadcast_specs(specs, tree)
    apply = partial(function, [names[i] for i in sent])
    mixed = on_parts(apply, [values[i] for i in sent], [leaf_specs[i] for i in sent], axis, replicated, results)
    trees = [list(values) for _ in range(results)]
    for (each, i), leaf in zip(itertools.product(trees, sent), mixed, strict=True):
        each[i] = leaf
    return tuple(map(treedef.unflatten, trees))


def check_specs(specs: PyTree, axis: str) -> None:
    """Raise `ValueError` if the leaves are sharded inside a worker, and nothing says how."""
    if specs is None and STEP_CONTEXT.get().is_sharded and needs_specs(axis):
        raise ValueError(
            "`specs` must tell how leaves lie inside a worker, whose state `per_worker(out_specs=...)` says is sharded "
            "there, got None: pass the same specs as to `copies`, or `PartitionSpec()` if these leaves lie whole."
        )


def select_sent_leaves(tree: PyTree, leaves: Leaves) -> PyTree:
    """Return the tree with None in place of every leaf that is not exchanged."""
    tree = jax.tree.map(jnp.asarray, tree)  # a Python number may be a parameter too
    values, treedef = jax.tree.flatten(tree)
    sent = set(sent_leaf_indices(tree, leaves))
    return treedef.unflatten(x if i in sent else None for i, x in enumerate(values))


def sent_leaf_indices(tree: PyTree, leaves: Leaves) -> list[int]:
    """Return the indices of the leaves that are exchanged.

    Raises `ValueError` if `leaves` selects nothing, unless optax has masked out a part of the tree.
    """
    names, values, _ = flatten(tree)
    floating = [i for i, leaf in enumerate(values) if hasattr(leaf, "dtype") and travels(leaf)]
    sent = [i for i in floating if leaves is None or leaves(names[i])]
    if floating and not sent and not contains_node(tree, is_masked):
        examples = ", ".join(repr(names[i]) for i in floating[:4])
        raise ValueError(
            f"`leaves` must choose at least one leaf by its name, but it chooses none of {len(floating)}: nothing "
            f"would travel. The names are {examples}{', …' if len(floating) > 4 else '.'}"
        )
    return sent
