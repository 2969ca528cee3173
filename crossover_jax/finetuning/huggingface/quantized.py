"""Quantizes a base model's weights lazily, one matrix at a time, while they are read."""

import concurrent.futures
import dataclasses
from collections.abc import Callable, Mapping
from functools import partial

import numpy as np

from crossover_jax.finetuning.huggingface.tensors import Lazy, Slices
from crossover_jax.finetuning.models import quantization
from crossover_jax.finetuning.models.lora import LINEAR

VALUES_AT_ONCE = 2**18  # values per task of a thread; few enough to stay in the CPU's cache


@dataclasses.dataclass(eq=False)
class _ByRows(Lazy):
    """A lazy matrix that applies a function to whole rows, so that sharding does not change its values."""

    function: Callable[[np.ndarray], np.ndarray]
    matrix: Lazy
    shape: tuple[int, ...]
    dtype: np.dtype

    def read(self, index: Slices) -> np.ndarray:
        """Read the selected rows in full, apply `function` to them in threads, and then select the columns."""
        rows, columns = index
        matrix = self.matrix[rows]
        step = max(1, VALUES_AT_ONCE // matrix.shape[1])
        pieces = [matrix[first : first + step] for first in range(0, len(matrix), step)]
        with concurrent.futures.ThreadPoolExecutor() as threads:
            return np.concatenate([result[:, columns] for result in threads.map(self.function, pieces)])


def quantize_projections(named: Mapping[str, Lazy], kind: str) -> dict[str, Lazy]:
    """Replace the `weight` of each projection in the layers by lazily quantized `codes` and `scales`."""
    result = {}
    for name, tensor in named.items():
        if not _is_projection(name):
            result[name] = tensor
            continue
        shapes = quantization.shapes(kind, *tensor.shape)
        module = name.removesuffix(".weight")
        codes = _ByRows(partial(quantization.compute_codes, kind), tensor, shapes["codes"].shape, shapes["codes"].dtype)
        scales = _ByRows(
            partial(quantization.compute_scales, kind), tensor, shapes["scales"].shape, shapes["scales"].dtype
        )
        result[f"{module}.codes"] = codes
        result[f"{module}.scales"] = scales.astype(quantization.scale_dtype(kind, tensor.dtype))
    return result


def round_projections(named: Mapping[str, Lazy], kind: str) -> dict[str, Lazy]:
    """Lazily round each projection's weight to the values that the quantized model computes with."""
    result = dict(named)
    for name in filter(_is_projection, named):
        result[name] = _ByRows(
            partial(quantization.fake_quantize, kind), named[name], named[name].shape, np.dtype("float32")
        )
    return result


def _is_projection(name: str) -> bool:
    return name.endswith(tuple(f".{module}.weight" for module in LINEAR))
