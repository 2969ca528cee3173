"""The outer state of an island. It lies here so that checkpoints need not import the islands."""

from typing import Any, NamedTuple

from crossover_jax._base.leaves import PyTree


class OuterState(NamedTuple):
    """An island's outer parameters and momentum, as `Island.outer_state` returns and `Island.join` takes them.

    >>> import numpy as np
    >>> saved = OuterState(slow={"w": np.ones(2)}, momentum={"w": np.zeros(2)}, record={"tick": 7})
    >>> saved.slow["w"].tolist()
    [1.0, 1.0]
    """

    # The outer parameters φ, in float32 or wider, with None for leaves that are not exchanged. They are numpy arrays on
    # an island of one host, and are sharded like the parameters on an island of several.
    slow: PyTree
    momentum: PyTree  # the outer momentum, in the same form
    record: dict[str, Any]  # JSON metadata: how far training has progressed, and whose updates φ includes
