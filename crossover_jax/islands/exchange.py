"""The interface that `Island` needs of an averaging algorithm. Gossip and DiLoCo implement it."""

from collections.abc import Callable, Sequence
from typing import Any, Protocol

from crossover_jax._base.leaves import PyTree
from crossover_jax.islands.lifecycle.spreading import References
from crossover_jax.islands.network.stream import Head
from crossover_jax.islands.outer.saved import OuterState


class Exchange(Protocol):
    """An algorithm by which islands average their parameters.

    `discard`, `run` and `settle` run in the network thread. The training loop calls the other methods, on all hosts at
    the same steps, and these never wait for a peer. After a step it calls `count`, `receive` and `offer`. At the end of
    the run it calls `catch_up`, `last` and `references`.
    """

    def compilations(self) -> list[Callable[[], Any]]:
        """Return functions that compile the algorithm's programs ahead of their first call."""

    def prepare(self, state: PyTree, outer_state: OuterState | None) -> None:
        """Inspect the states that `join` was given. Raises `ValueError` if it cannot resume from them."""

    def discard(self, donor: Head) -> None:
        """Discard what belongs to the island's old state, which the state with the header `donor` replaces."""

    def begin(self, leaves: Sequence[Any] | None, is_taken: bool, outer_state: OuterState | None) -> None:
        """Initialize after a join, with a peer's state if `is_taken`. `leaves` are the parameters, if known."""

    async def run(self) -> None:
        """Talk to the peers, forever."""

    def count(self, delivered: float) -> float:
        """Count a step of `delivered` samples, and return what it adds to the run's sample count."""

    def outer_state(self) -> OuterState | None:
        """Return the algorithm's own state for a checkpoint, if it has one."""

    def receive(self, params: PyTree, delivered: float) -> PyTree:
        """Return the parameters with the peers' updates applied, and add the samples behind these to `Node.held`."""

    def offer(self, params: PyTree) -> None:
        """Snapshot the parameters that `receive` has returned, for the network thread to send."""

    async def settle(self, within: float) -> None:
        """Finish the exchanges in flight before the final average. Wait `within` seconds for peers that train on."""

    def catch_up(self, params: PyTree) -> PyTree:
        """Apply the peers' updates while `settle` runs. The training loop calls this at least once."""

    def last(self, params: PyTree) -> PyTree:
        """Return the parameters that this island contributes to the final average."""

    def references(self) -> References:
        """Return copies of the shared weights against which the final average may send deltas."""
