"""DiLoCo's outer state, for a worker that keeps it apart from its optimizer's. Pickles name this module."""

from typing import Any, NamedTuple

from crossover_jax._base.leaves import PyTree


class OuterState(NamedTuple):
    """A worker's outer parameters and momentum, as its `outer_state` returns and its `join` takes them.

    >>> import numpy as np
    >>> saved = OuterState(slow={"w": np.ones(2)}, momentum={"w": np.zeros(2)}, record={"tick": 7})
    >>> saved.slow["w"].tolist()
    [1.0, 1.0]
    """

    # The outer parameters φ, in float32 or wider, with None for leaves that are not exchanged. They are numpy arrays on
    # a worker of one host, and are sharded like the parameters on a worker of several.
    slow: PyTree
    momentum: PyTree  # the outer momentum, in the same form
    record: dict[str, Any]  # JSON metadata: how far training has progressed, and whose updates φ includes
