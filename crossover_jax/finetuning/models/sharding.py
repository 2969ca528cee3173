"""Shards a language model's weights and activations over the devices of a worker.

"tensor" splits heads, the inner width of the MLP and the vocabulary (Shoeybi et al., Megatron-LM, arXiv:1909.08053,
section 3). "fsdp" shards the weights, which are all-gathered for each matmul. All axes but "tensor" split the sequences
("rows") of a batch.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import PartitionSpec as P

PyTree = Any
Axes = tuple[str, ...]


def specs(tree: PyTree, *, fsdp: int, tensor: int) -> PyTree:
    """Return the PartitionSpecs of trained weights or adapters, without axes that do not divide a size."""
    axis_sizes = {"fsdp": fsdp, "tensor": tensor}

    def spec(path: tuple, leaf: Any) -> P:
        *modules, name = (part.key for part in path)
        outputs, inputs = matrix_axes(modules[-1] if modules else name)
        axes = {
            "embed_tokens": (outputs, inputs),
            "lm_head": (outputs, inputs),
            "weight": (None, outputs, inputs),
            "lora_A": (None, None, inputs),
            "lora_B": (None, outputs, None),
        }.get(name, ())
        sizes = zip(axes, leaf.shape, strict=False)  # leaves that are not listed have no axes
        return P(*(axis if axis and size % axis_sizes[axis] == 0 else None for axis, size in sizes))

    return jax.tree_util.tree_map_with_path(spec, tree)


def frozen_specs(tree: PyTree, *, fsdp: int, tensor: int) -> PyTree:
    """Return the PartitionSpecs of frozen weights, in which "fsdp" splits the rows of each gathered matrix.

    If columns were sharded, XLA:GPU would keep a transposed copy of all layers to gather them. Sharding rows also lets
    each process read and quantize its shard without the rest of the matrix.
    """

    def spec(path: tuple, leaf: Any, trained_spec: P) -> P:
        *modules, name = (part.key for part in path)
        if name not in ("lm_head", "weight", "codes", "scales"):
            return trained_spec
        *layers, rows, columns = leaf.shape
        outputs, inputs = matrix_axes(modules[-1] if modules else name)
        along_rows = []
        if outputs == "tensor" and rows % tensor == 0:
            along_rows.append("tensor")
            rows //= tensor
        if rows % fsdp == 0:
            along_rows.append("fsdp")
        along_columns = "tensor" if inputs == "tensor" and columns % tensor == 0 else None
        return P(*[None] * len(layers), tuple(along_rows), along_columns)

    return jax.tree.map_with_path(spec, tree, specs(tree, fsdp=fsdp, tensor=tensor))


def matrix_axes(module: str) -> tuple[str, str]:
    """Return the mesh axes that split the outputs and the inputs of a module's matrix."""
    return ("fsdp", "tensor") if module in ("o_proj", "down_proj") else ("tensor", "fsdp")


def inner_axes() -> Axes:
    """Return the automatic mesh axes inside the worker being traced; none if it is one device, or simulated."""
    return jax.sharding.get_abstract_mesh().auto_axes


def num_devices(axes: Axes) -> int:
    """Return the number of devices along these axes of the current mesh."""
    return math.prod(jax.sharding.get_abstract_mesh().shape[name] for name in axes)


def dividing_axes(size: int, names: Sequence[str]) -> Axes:
    """Return those of the named mesh axes that the worker has, if together they divide `size`; else none."""
    axes = tuple(name for name in inner_axes() if name in names)
    return axes if size % num_devices(axes) == 0 else ()


def row_axes(rows: int) -> Axes:
    """Return the mesh axes over which a batch of `rows` sequences is sharded."""
    return dividing_axes(rows, [name for name in inner_axes() if name != "tensor"])


def constrain(x: jax.Array, *axes: Axes) -> jax.Array:
    """Shard the first dimensions of `x` over these mesh axes, and replicate it along all others."""
    return lax.with_sharding_constraint(x, P(*axes)) if inner_axes() else x


def gather_matrix(matrix: jax.Array, module: str) -> jax.Array:
    """All-gather a module's matrix for a matmul, so that it is sharded over "tensor" alone."""
    sizes = zip(matrix.shape, matrix_axes(module), strict=True)
    return constrain(matrix, *(dividing_axes(size, [axis]) if axis == "tensor" else () for size, axis in sizes))


def per_device(function: Callable[..., Any], in_specs: tuple, out_specs: Any) -> Callable[..., Any]:
    """Wrap `function` in a `shard_map` over the worker's devices, if it has several."""
    if not inner_axes():
        return function
    return jax.shard_map(
        function, in_specs=in_specs, out_specs=out_specs, axis_names=set(inner_axes()), check_vma=False
    )


def split_into_chunks(x: jax.Array, max_tokens: int) -> jax.Array:
    """Cut `[rows, sequence, ...]` into zero-padded `[chunks, devices, tokens, ...]`. Rows stay on their devices."""
    rows, length, *rest = x.shape
    axes = row_axes(rows)
    devices = num_devices(axes)
    tokens = rows // devices * length
    chunks = math.ceil(tokens / max_tokens)
    padded = jnp.pad(x.reshape(devices, tokens, *rest), [(0, 0), (0, -tokens % chunks)] + [(0, 0)] * len(rest))
    return constrain(padded.reshape(devices, chunks, -1, *rest).swapaxes(0, 1), (), axes)


def join_chunks(x: jax.Array, rows: int, length: int) -> jax.Array:
    """Join `[chunks, devices, tokens, ...]` back into `[rows, sequence, ...]`, without the padding."""
    _, devices, _, *rest = x.shape
    return x.swapaxes(0, 1).reshape(devices, -1, *rest)[:, : rows // devices * length].reshape(rows, length, *rest)
