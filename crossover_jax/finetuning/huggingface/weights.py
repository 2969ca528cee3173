"""Converts between our parameter trees, whose layers are stacked, and the named tensors of transformers and peft."""

import dataclasses
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np

from crossover_jax.finetuning.huggingface import tensors
from crossover_jax.finetuning.huggingface.tensors import Lazy

PyTree = Any
EMBEDDING = "model.embed_tokens.weight"
HEAD = "lm_head.weight"
PEFT_PREFIX = "base_model.model."  # begins the names in an adapter's file
ROWS_AT_ONCE = 8192  # rows to read at a time when comparing the embedding with the head


def tensor_name(path: tuple[str, ...], layer: int | None = None) -> str:
    """Translate a leaf's path, and optionally a layer number, to its tensor name in transformers or peft.

    >>> tensor_name(("norm",)), tensor_name(("layers", "mlp", "up_proj", "lora_A"), 3)
    ('model.norm.weight', 'base_model.model.model.layers.3.mlp.up_proj.lora_A.weight')
    """
    parts = list(path)
    if layer is not None:
        parts.insert(1, str(layer))
    if path[0] != "lm_head":
        parts.insert(0, "model")
    if path[-1] not in ("weight", "bias", "codes", "scales"):
        parts.append("weight")
    prefix = PEFT_PREFIX if path[-1].startswith("lora_") else ""
    return prefix + ".".join(parts)


def as_tree(named: Mapping[str, Lazy], shapes: PyTree, source: str) -> PyTree:
    """Arrange named tensors as a tree like `shapes`, stacking the layers lazily.

    Raises `ValueError` for a tensor that is missing, left over or misshapen.
    """
    unused = set(named)

    def take(name: str, shape: tuple[int, ...]) -> Lazy:
        if name not in named:
            raise ValueError(f"{source} lacks the tensor {name}, which its config needs: fetch the whole model again.")
        tensor = named[name]
        has_right_dtype = name.endswith(".codes") or jax.dtypes.issubdtype(tensor.dtype, np.floating)
        if tensor.shape != shape or not has_right_dtype:
            raise ValueError(
                f"The tensor {name} of {source} must be floating point of shape {shape}, as its config says, got "
                f"{tensor.dtype} of shape {tensor.shape}: use the config that belongs to these weights."
            )
        unused.discard(name)
        return tensor

    def leaf(keys: tuple, shaped: Any) -> Lazy:
        path = tuple(key.key for key in keys)
        if path[0] != "layers":
            return take(tensor_name(path), shaped.shape)
        return tensors.stack([take(tensor_name(path, layer), shaped.shape[1:]) for layer in range(shaped.shape[0])])

    tree = jax.tree_util.tree_map_with_path(leaf, shapes)
    # Older versions of transformers stored these frequencies, but compute them from the config too.
    extra = sorted(name for name in unused if not name.endswith("rotary_emb.inv_freq"))
    if extra:
        raise ValueError(
            f"{source} has {len(extra)} tensors for which its config has no place, such as {extra[0]}: use the "
            "config that belongs to these weights."
        )
    return tree


def as_named(tree: PyTree) -> dict[str, np.ndarray]:
    """Flatten a parameter tree to tensors with the names of transformers or peft, unstacking the layers."""
    named = {}
    for keys, leaf in jax.tree.leaves_with_path(tree):
        path = tuple(key.key for key in keys)
        if path[0] == "layers":
            named.update({tensor_name(path, layer): part for layer, part in enumerate(np.asarray(leaf))})
        else:
            named[tensor_name(path)] = np.asarray(leaf)
    return named


def drop_tied_head(named: Mapping[str, Lazy], source: str) -> dict[str, Lazy]:
    """Remove the output head of a model with tied embeddings, whose files may hold that matrix twice."""
    rest = dict(named)
    head = rest.pop(HEAD, None)
    if head is None:
        return rest
    embedding = rest.setdefault(EMBEDDING, head)
    if embedding is not head and not _are_equal(embedding, head):
        raise ValueError(
            f"`tie_word_embeddings` of {source} must be false, because {HEAD} differs from {EMBEDDING}, got true: "
            "change it in config.json."
        )
    return rest


def _are_equal(one: Lazy, other: Lazy) -> bool:
    """Whether two lazy matrices have equal values. They are read a block of rows at a time."""
    if one.shape != other.shape or one.ndim != 2:
        return False
    blocks = (slice(first, first + ROWS_AT_ONCE) for first in range(0, one.shape[0], ROWS_AT_ONCE))
    return all(np.array_equal(one[block], other[block]) for block in blocks)


@dataclasses.dataclass(eq=False)
class _Merged(Lazy):
    """A lazy weight with its LoRA update added: W + scale B A."""

    weight: Lazy
    a: Any
    b: Any
    scale: float
    shape: tuple[int, ...]
    dtype: np.dtype

    def read(self, index: tensors.Slices) -> np.ndarray:
        """Read a slice of the base weight, and add the same slice of the LoRA update, in float32."""
        rows, columns = index
        change = self.b[rows].astype(np.float32) @ self.a[:, columns].astype(np.float32)
        return self.weight.read(index).astype(np.float32) + np.float32(self.scale) * change


def merge_adapters(base: Mapping[str, Lazy], adapters: Mapping[str, Any], scale: float) -> dict[str, Lazy]:
    """Lazily merge LoRA into the base's weights, as W + scale B A. All are float32: bfloat16 would round the change."""
    named = {}
    for name, weight in base.items():
        a, b = (adapters.get(f"{PEFT_PREFIX}{name.removesuffix('.weight')}.lora_{letter}.weight") for letter in "AB")
        if a is None:
            named[name] = weight.astype(np.float32)
        else:
            named[name] = _Merged(weight, a, b, scale, weight.shape, np.dtype(np.float32))
    return named
