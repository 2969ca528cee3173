"""What an island needs of the way in which its parameters meet those of others: gossip, or outer steps."""

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import numpy as np

from crossover_jax._base.leaves import PyTree


class Exchange(Protocol):
    """The training loop calls all but `run` and `is_busy`, on all hosts at the same steps. None waits for a peer."""

    @property
    def is_busy(self) -> bool:
        """Whether something is undecided that the last mean must wait for."""

    def compilations(self) -> list[Callable[[], Any]]:
        """What compiles its programs ahead of their first call."""

    def begin(self, leaves: Sequence[Any] | None, is_taken: bool) -> None:
        """The island has joined, with a peer's state or its own. `leaves` are its parameters, if they are known."""

    async def run(self) -> None:
        """Talk to the peers, forever."""

    def receive(self, params: PyTree, delivered: float) -> PyTree:
        """The parameters after a step, with what has arrived."""

    def offer(self, params: PyTree) -> None:
        """Copy what is to be sent of the parameters that `receive` has returned."""

    def last(self, params: PyTree) -> PyTree:
        """The parameters with all that has arrived, for the last mean."""

    def references(self) -> Sequence[np.ndarray | None]:
        """For each leaf, the values whose differences may travel in the last mean."""
