"""An island's identity and phase, from `join` to `leave`."""

from collections.abc import Sequence

from crossover_jax.islands.network.stream import Head


class Life:
    """Who this island is, where its state is from, and whether it takes part. Any thread may read it.

    Only the training thread writes it or, while that thread is blocked in `join`, `finish` or `leave`, the coroutine
    that it waits for. Request handlers and other background tasks only read it.
    """

    def __init__(self, incarnation: int):
        self.incarnation = incarnation
        self.hosts: list[str] = []  # addresses of this island's hosts, in the order of their indices
        self.origin = ""  # where its state came from; empty until it has one
        self.is_founder = False
        self.is_joining = False
        self.is_behind = False  # it was away, and has neither taken a peer's state nor gone on from its own
        self.is_closed = False  # it has finished, or leaves

    def begin_joining(self) -> None:
        self.is_joining = True

    def supersede(self, incarnation: int) -> None:
        """Raise this process's incarnation number above that of an earlier process of the same name."""
        self.incarnation = max(self.incarnation, incarnation + 1)

    def set_hosts(self, addresses: Sequence[str]) -> None:
        """Record the addresses of this island's hosts."""
        self.hosts = list(addresses)

    def begin_from(self, origin: str, *, is_founder: bool = False) -> None:
        """Record where the island's initial state has come from."""
        self.is_founder |= is_founder
        self.origin = origin

    def follow_first_host(self, incarnation: int, origin: str) -> None:
        """Copy the incarnation and the state's origin from the island's first host."""
        self.incarnation = incarnation
        self.origin = origin

    def end_joining(self) -> None:
        self.is_joining = False

    def fall_behind(self) -> None:
        """Mark the state as outdated, which keeps it out of the final average."""
        self.is_behind = True

    def catch_up(self) -> None:
        """Mark the state as up to date again."""
        self.is_behind = False

    def close(self) -> None:
        """Mark the island as finished or leaving."""
        self.is_closed = True


class FinalAverage:
    """An island's progress in the average that ends the run, as reported to peers. Any thread may read it.

    `finish` owns it: first in the training loop's thread, then in the coroutine that this thread waits for.
    """

    def __init__(self) -> None:
        self.status: Head = {}  # empty while the island trains
        self.work: dict[str, float] = {}  # samples by island that the last parameters, and later their average, contain

    def announce(self, status: Head) -> None:
        """Set what peers are told about this island's progress in the final average."""
        self.status = status

    def note_work(self, work: dict[str, float]) -> None:
        """Record how many samples of each island the final parameters hold."""
        self.work = work
