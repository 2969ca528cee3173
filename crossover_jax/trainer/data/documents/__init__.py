"""Text as people have it, for --data: files of any common format become rows of packed tokens (docs/text.md).

`listing` finds the files, `formats` reads their rows, `columns` says what a row means, `encoder` tokenizes it,
`packing` fills rows, `store` keeps the result in the cache, and `packed` reads it. Each step adds to the account what
it did not use.
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from crossover_jax.trainer.data.documents.loading import load, load_dataset

__all__ = ["load", "load_dataset"]


def __getattr__(name: str) -> Any:
    """Only a run on text imports all steps. Others need `formats` for the labels of images, or `batch_shapes`."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.loading"), name)
