"""Reads the text files of --data, in any common format, into packed token sequences (docs/text.md).

`listing` finds the files, `formats` reads their rows, `columns` says what a row means, `encoder` tokenizes it,
`packing` fills sequences, `store` caches the result, and `packed` reads it. Each step adds what it did not use to the
data report, an `Account`.
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from crossover_jax.finetuning.data.documents.loading import load, load_dataset

__all__ = ["load", "load_dataset"]


def __getattr__(name: str) -> Any:
    """Import `load` and `load_dataset` on first use.

    Only runs on text need the whole package. Other runs import just `formats`, for image labels, or `batch_shapes`.
    """
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.loading"), name)
