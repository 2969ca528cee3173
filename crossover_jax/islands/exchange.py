"""What an island needs of the way in which its parameters meet those of others: gossip, or outer steps."""

from collections.abc import Callable, Sequence
from typing import Any, Protocol

from crossover_jax._base.leaves import PyTree
from crossover_jax.islands.lifecycle.spreading import References
from crossover_jax.islands.outer.saved import OuterState


class Exchange(Protocol):
    """The training loop calls all but `run` and `settle`, on all hosts at the same steps. None waits for a peer."""

    def compilations(self) -> list[Callable[[], Any]]:
        """What compiles its programs ahead of their first call."""

    def prepare(self, state: PyTree, outer_state: OuterState | None) -> None:
        """Look at what `join` was given. Raises `ValueError` if it cannot resume from that."""

    def begin(self, leaves: Sequence[Any] | None, is_taken: bool, outer_state: OuterState | None) -> None:
        """The island has joined, with a peer's state or its own. `leaves` are its parameters, if they are known."""

    async def run(self) -> None:
        """Talk to the peers, forever."""

    def count(self, delivered: float) -> float:
        """What a step adds to the run's clock."""

    def outer_state(self) -> OuterState | None:
        """What a checkpoint must hold beside the loop's own state."""

    def receive(self, params: PyTree, delivered: float) -> PyTree:
        """The parameters after a step, with what has arrived."""

    def offer(self, params: PyTree) -> None:
        """Copy what is to be sent of the parameters that `receive` has returned."""

    async def settle(self, within: float) -> None:
        """Wait for what the last mean needs; for islands that train on, at most so many seconds."""

    def catch_up(self, params: PyTree) -> PyTree:
        """The parameters with what has arrived. The loop calls this at least once while `settle` runs."""

    def last(self, params: PyTree) -> PyTree:
        """The parameters with all that has arrived, for the last mean."""

    def references(self) -> References:
        """For each leaf, a copy of the values whose differences may travel in the last mean."""
