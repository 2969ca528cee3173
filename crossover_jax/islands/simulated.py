"""Islands simulated in one process: a network of queues, and an event loop that jumps to the next event."""

import asyncio
import collections
import contextlib
import selectors
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

import numpy as np

from crossover_jax._base.leaves import PyTree
from crossover_jax.islands.gossip.payload import Payload
from crossover_jax.islands.island import Island
from crossover_jax.islands.lifecycle.ending import Ending
from crossover_jax.islands.network.roster import Roster
from crossover_jax.islands.network.stream import Head, LinkError, as_bytes
from crossover_jax.islands.network.transport import Conversation
from crossover_jax.islands.outer.saved import OuterState
from crossover_jax.islands.transfer.boxes import Slice


class VirtualTime(asyncio.SelectorEventLoop):
    """An event loop in which waiting takes no time: `asyncio.Runner(loop_factory=VirtualTime)`.

    Everything in it depends on its seeds alone. Raises `RuntimeError` if all tasks wait for each other.
    """

    def __init__(self) -> None:
        self._jumping = _TimeSkippingSelector()
        super().__init__(self._jumping)

    def time(self) -> float:
        return self._jumping.now


class _TimeSkippingSelector(selectors.DefaultSelector):
    """A selector that advances a virtual clock instead of sleeping."""

    now = 0.0

    def select(self, timeout: Any = None) -> Any:
        """Advance the virtual clock by `timeout`, and return at once."""
        if timeout is None:
            raise RuntimeError("everybody waits, and nothing is going to happen")
        self.now += timeout
        return super().select(0)


class Network:
    """Links between islands of one process: `network.transport(name)` is one island's end of all links.

    A message takes an exponentially distributed time with a mean of `latency` seconds, plus half of `round_trip`, plus
    its size divided by `rate` in bytes per second. An island sends its messages one after the other or, with `packet`,
    interleaves them in chunks of that many bytes. Opening a connection takes as long as an empty message, and
    connections are reused as in `Tcp`.

    Faults can be injected. With probability `loss` a message never arrives, and the receiver times out. Islands in
    `dead` refuse connections, and those in `stopped` do not respond. `parts` partitions the network: no message passes
    between its sets.
    """

    def __init__(
        self,
        *,
        latency: float = 0.0,
        rate: float = np.inf,
        loss: float = 0.0,
        timeout: float = 2.0,
        seed: int = 0,
        round_trip: float = 0.0,
        packet: int | None = None,
    ):
        self.round_trip = round_trip
        self.packet = packet
        self.latency, self.rate, self.loss, self.timeout = latency, rate, loss, timeout
        self.dead: set[str] = set()
        self.stopped: set[str] = set()
        self.parts: list[set[str]] = []
        self.sent: dict[str, int] = {}  # bytes of bodies, by island
        self._answers: dict[str, Callable[[Conversation], Awaitable[None]]] = {}
        self._free_at: dict[str, float] = {}  # when each island will have sent its queued messages
        self._rng = np.random.default_rng(seed)
        self._tasks: dict[asyncio.Task, str] = {}  # the tasks that answer requests, each with its island's name

    def transport(self, name: str) -> "SimulatedTransport":
        """Return an island's end of the network. Its address is its name and ":1"."""
        return SimulatedTransport(self, name)

    def passes(self, one: str, other: str) -> bool:
        """Return whether messages get from one island to the other at present."""
        if {one, other} & (self.dead | self.stopped):
            return False
        return not self.parts or any({one, other} <= part for part in self.parts)

    def delay(self, sender: str, size: int) -> float:
        """Queue a message of `size` bytes on the sender's link, and return the seconds until it arrives."""
        now = asyncio.get_running_loop().time()
        self._free_at[sender] = max(now, self._free_at.get(sender, 0.0)) + size / self.rate
        self.sent[sender] = self.sent.get(sender, 0) + size
        jitter = self._rng.exponential(self.latency) if self.latency else 0.0
        return self._free_at[sender] - now + self.round_trip / 2 + jitter

    def loses(self, head: Head) -> bool:
        """Decide at random whether a message is lost."""
        del head
        return bool(self.loss) and self._rng.random() < self.loss

    def begin(self, answer: Callable[[Conversation], Awaitable[None]], conversation: "_SimulatedConversation") -> None:
        """Answer a conversation in the background."""

        async def answered() -> None:
            with contextlib.suppress(LinkError):
                await answer(conversation)

        task = asyncio.get_running_loop().create_task(answered())
        self._tasks[task] = conversation.name
        task.add_done_callback(self._tasks.pop)

    def hang_up(self, name: str) -> None:
        """Stop answering for an island whose process has ended. Its answers must not go on after a restart."""
        self._answers.pop(name, None)
        for task in [task for task, island in self._tasks.items() if island == name]:
            task.cancel()


class SimulatedTransport:
    """One island's end of a `Network`."""

    def __init__(self, network: Network, name: str):
        self.network, self.name = network, name
        self._kept: set[str] = set()  # peers with an open connection

    async def serve(self, answer: Callable[[Conversation], Awaitable[None]]) -> str:
        self.network._answers[self.name] = answer
        return f"{self.name}:1"

    @contextlib.asynccontextmanager
    async def connect(self, address: str, name: str | None):
        network, peer = self.network, address.removesuffix(":1")
        if peer not in self._kept:
            await asyncio.sleep(network.delay(self.name, 0))
        self._kept.discard(peer)
        if peer in network.dead or peer not in network._answers:
            raise LinkError(f"{peer}: refused")
        if not network.passes(self.name, peer):
            await asyncio.sleep(network.timeout)
            raise LinkError(f"{peer}: nothing moved for the time-out")
        mine, other = _SimulatedConversation(network, self.name, peer), _SimulatedConversation(network, peer, self.name)
        mine.other, other.other = other, mine
        network.begin(network._answers[peer], other)
        try:
            yield mine
            self._kept.add(peer)
        finally:
            mine.close()

    async def close(self) -> None:
        self.network.hang_up(self.name)


class _SimulatedConversation:
    """One side of a conversation. After the other side has gone, receiving finds a broken connection."""

    def __init__(self, network: Network, name: str, peer: str):
        self.network, self.name = network, name
        self.peer: str | None = peer
        self.queue: asyncio.Queue = asyncio.Queue()
        self.other: Any = None
        self._flying: collections.deque = collections.deque()
        self._arrives_at, self._is_cut = 0.0, False

    async def send(self, head: Head, *body: Any) -> None:
        coded = b"".join(bytes(as_bytes(part)) for part in body)
        network = self.network
        left = len(coded)
        while network.packet and left > network.packet:
            await asyncio.sleep(network.delay(self.name, network.packet) - network.round_trip / 2)
            left -= network.packet
        seconds = network.delay(self.name, left)
        self._schedule_arrival((head, bytearray(coded)), seconds)
        await asyncio.sleep(0)

    def _schedule_arrival(self, message: Any, seconds: float) -> None:
        """Let a message arrive after `seconds` and after all earlier ones, unless it is lost."""
        head = message[0] if message else {}
        self._is_cut = self._is_cut or self.network.loses(head)
        if self._is_cut:  # a stream has no gaps: after a lost message nothing arrives
            return
        loop = asyncio.get_running_loop()
        self._arrives_at = max(self._arrives_at, loop.time() + seconds)  # in the order in which they were sent
        self._flying.append(message)
        loop.call_at(self._arrives_at, self._deliver_next_message)

    def _deliver_next_message(self) -> None:
        message = self._flying.popleft()
        if self.network.passes(self.name, str(self.peer)):
            self.other.queue.put_nowait(message)

    async def receive(self, longest: int = 0) -> tuple[Head, bytearray]:
        try:
            # A slow link is not a dead one: the time that the bytes take by themselves does not count.
            async with asyncio.timeout(self.network.timeout + 4 * longest / self.network.rate):
                message = await self.queue.get()
        except TimeoutError as error:
            raise LinkError(f"{self.peer}: nothing moved for the time-out") from error
        if message is None:
            raise LinkError(f"{self.peer}: the connection has ended")
        head, body = message
        if len(body) > longest:
            raise LinkError(f"a message of {len(body)} bytes where {longest} were expected")
        return head, body

    def packets(self) -> tuple[int, int]:
        """Return zero packets sent and retransmitted: the simulation counts none."""
        return 0, 0

    def close(self) -> None:
        self._schedule_arrival(None, 0.0)


class SimulatedIsland(Island):
    """An `Island` on a `Network`, for use inside a `VirtualTime`: await `joined`, `finished` and `left`.

    `exchange` and its work in the background are `Island`'s own.
    """

    def __init__(self, network: Network, roster: Roster, name: str, **keys: Any):
        self.network = network
        super().__init__(roster, name, tls=None, transport=network.transport(name), **keys)

    def _first_incarnation(self) -> int:
        return 1  # not from the wall clock, so that a run is a function of its seed

    def _start_network_thread(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()

    async def _blocking(self, function: Callable, *args: Any) -> Any:
        return function(*args)

    async def _compile(self, slices: Sequence[Slice]) -> None:
        """Compile the exchange's programs ahead of time, but only for gossip with a large model.

        Compiling those of a small model on first use stalls no island in virtual time.
        """
        if isinstance(self._payload, Payload) and self._payload.is_large:
            await super()._compile(slices)

    def _is_running(self) -> bool:
        return self.name not in self.network.stopped

    async def joined(
        self,
        state: PyTree,
        clock: Mapping[str, float] | None = None,
        *,
        found: bool | None = None,
        outer_state: OuterState | None = None,
    ) -> PyTree:
        """Join the run in virtual time, as `Island.join` does."""
        self._exchange.prepare(state, outer_state)
        receiver = self._make_receiver(state, clock is not None, None)
        await self._open(clock, receiver.like.slices())
        self._node.life.set_hosts([self._address])
        is_taken = await self._acquire_state(receiver, clock is not None, found)
        state = receiver.like.placed(receiver.values) if is_taken else state
        self._exchange.begin(self._find_parameters(state), is_taken, outer_state)
        await self._begin()
        return state

    async def finished(self, params: PyTree, model_state: PyTree = None, *, within: float = 60.0) -> Ending:
        """End the run with the mean of all islands in virtual time, as `Island.finish` does."""
        self._check_in()
        settling = self._spawn(self._settle(within))
        while not settling.done():
            params = self._exchange.catch_up(params)
            await asyncio.wait([settling], timeout=self._pause / 10)
        waited = settling.result()
        like, own = self._collect_final_leaves(params, model_state)
        agreed = await self._compute_final_average(own, self._exchange.references(), within, waited)
        return self._make_ending(params, model_state, like, agreed)

    async def left(self) -> None:
        """Leave the run in virtual time, as `Island.leave` does."""
        await self._leave()

    def kill(self) -> None:
        """Stop this island without telling its peers, as SIGKILL does."""
        for task in self._tasks:
            task.cancel()
        self.network.hang_up(self.name)
