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

    # φ, like the parameters but in float32 or wider; None for leaves that do not travel. One host gives numpy arrays,
    # and several give arrays that are sharded as the parameters are.
    slow: PyTree
    momentum: PyTree  # likewise
    record: dict[str, Any]  # JSON: how far φ is, and whose work it holds
