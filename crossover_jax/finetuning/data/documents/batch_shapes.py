"""The arrays of a batch of packed documents. A run is planned with these, before any text is read."""

import jax
import numpy as np

FIELDS = {"tokens": np.int32, "positions": np.int32, "segments": np.int32, "trained": np.bool_}


def batch_shapes(rows: int, sequence: int) -> dict[str, jax.ShapeDtypeStruct]:
    """Return the shapes and dtypes of a batch of `rows` packed sequences of `sequence` tokens."""
    return {name: jax.ShapeDtypeStruct((rows, sequence), dtype) for name, dtype in FIELDS.items()}
