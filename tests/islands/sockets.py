"""Islands that do not train: they exchange values over real sockets on loopback, in one event loop."""

import asyncio
import contextlib
import gc
import logging
import selectors
import time

import numpy as np

from crossover_jax.islands.gossip.ledger import Publication
from crossover_jax.islands.gossip.node import GossipNode
from crossover_jax.islands.network.transport import Tcp, Tls
from crossover_jax.islands.protocol.layout import Layout
from crossover_jax.islands.transfer.state import Pieces, Receiver

SEGMENTS, SIZE = 8, 16


def receiver(num_bytes):
    """What takes a tree of so many bytes."""
    return Receiver(Pieces(np.zeros(num_bytes, np.uint8)))


def layout(model="model", fingerprint="same"):
    return Layout(
        model,
        fingerprint,
        [[(np.dtype(np.float64), SIZE)]] * SEGMENTS,
        lambda k, offered, mine, theirs: (offered[0] + (theirs[0] - mine[0]) / 2,),
        lambda k, bits: float(np.abs(bits[0]).max()),
    )


class Peer:
    """One island's values [segments, size] on a real socket; `node` and `tcp` are the code under test."""

    def __init__(self, name, *, keys=None, incarnation=1, timeout=5.0, layout=None, tls=None, patience=30.0):
        tls = tls or (Tls.of(str(keys), name) if keys else None)
        self.name, self.tcp = name, Tcp("127.0.0.1:0", tls=tls, timeout=timeout)
        self.node = GossipNode(name, incarnation, layout or globals()["layout"](), self.tcp, patience=patience)
        self.node.life.origin = "its first values"
        self.values = np.random.default_rng([*name.encode()]).standard_normal((SEGMENTS, SIZE))
        self.number, self.tasks = 0, []

    async def start(self):
        self.address = await self.tcp.serve(self.node.answer)
        self.step()
        return self

    def meets(self, *peers):
        self.node.links.members = {peer.name: peer.address for peer in peers}

    def step(self):
        self.number += 1
        arrived = self.node.ledger.take(self.number)
        for arrival in arrived:
            self.values[arrival.segment] += (arrival.theirs[0] - arrival.mine[0]) / 2
        segments = [(row.copy(),) for row in self.values]
        self.node.publish(Publication(self.number, segments, self.node.layout.scale(segments)))
        return len(arrived)

    async def live(self, period=0.02):
        while True:
            self.step()
            await asyncio.sleep(period)

    def begin(self):
        self.tasks += [asyncio.create_task(c) for c in (self.node.gossip(), self.live())]

    async def stop(self):
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        await until(lambda: not self.node.ledger._reserved)
        await self.tcp.close()


@contextlib.asynccontextmanager
async def pair(**keys):
    """Two islands, a and b, that exchange with each other. What the test does meanwhile must not disturb them."""
    a, b = [await Peer(name, **keys).start() for name in "ab"]
    a.meets(b), b.meets(a)
    total = a.values + b.values
    a.begin(), b.begin()
    try:
        await exchanges(a, b)
        yield a, b
        await exchanges(a, b)
        assert "b" not in a.node.links.errors
        assert "a" not in b.node.links.errors
    finally:
        for peer in (a, b):
            for task in peer.tasks:
                task.cancel()
        await until(lambda: not a.node.ledger._reserved and not b.node.ledger._reserved)
        await a.stop(), await b.stop()
    a.step(), b.step()
    np.testing.assert_allclose(a.values + b.values, total, rtol=0, atol=1e-12)


async def exchanges(a, b, number=8):
    """Wait until both islands have exchanged `number` more segments."""
    before = a.node.stats.exchanged, b.node.stats.exchanged
    await until(lambda: a.node.stats.exchanged >= before[0] + number and b.node.stats.exchanged >= before[1] + number)


async def until(holds, seconds=30.0):
    """Wait until `holds()` is true, or fail after `seconds` on the loop's clock."""
    loop = asyncio.get_running_loop()
    end = loop.time() + seconds
    while not holds():
        assert loop.time() < end, "it did not come about in time"
        await asyncio.sleep(0.005)


class SteadyTime(asyncio.SelectorEventLoop):
    """An event loop whose clock stands still while the machine runs other programs.

    Both ends of every connection are in this loop. So a time-out expires because an end is silent, never because the
    machine is busy, and timers and messages come in the same order under any load.
    """

    def __init__(self):
        self.steady = SteadySelector()
        super().__init__(self.steady)

    def time(self):
        return self.steady.now


class SteadySelector(selectors.DefaultSelector):
    """Counts the real time of each turn of the loop, up to the wait that was asked for plus `LONGEST_TURN`."""

    LONGEST_TURN = 0.005

    def __init__(self):
        super().__init__()
        self.now = 0.0
        self.last = time.monotonic()

    def select(self, timeout=None):
        events = super().select(timeout)
        real = time.monotonic()
        passed = real - self.last
        self.last = real
        if events or timeout is None:  # the wait was cut short, and nobody knows when
            self.now += min(passed, self.LONGEST_TURN)
        else:
            self.now += min(passed, timeout + self.LONGEST_TURN)
        return events


class Faults(logging.Handler):
    """Errors in an event loop that nobody handled."""

    def __init__(self):
        super().__init__(logging.ERROR)
        self.found = []

    def emit(self, record):
        self.found.append(self.format(record))


def run(coroutine, seconds=60.0):
    """Run a test in an event loop, and fail if an exception stays unhandled."""
    faults = Faults()

    async def watched():
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda loop, context: faults.found.append(str(context)))
        async with asyncio.timeout(seconds):
            found = await coroutine
        rest = asyncio.all_tasks() - {asyncio.current_task()}
        await until(lambda: all(task.done() for task in rest))
        await asyncio.sleep(0.01)  # a transport needs a moment to close
        return found

    loggers = [logging.getLogger(name) for name in ("asyncio", "crossover_jax.islands")]
    for logger in loggers:
        logger.addHandler(faults)
    try:
        with asyncio.Runner(loop_factory=SteadyTime) as runner:
            found = runner.run(watched())
        gc.collect(1)  # asyncio reports an unhandled exception when its task is collected
    finally:
        for logger in loggers:
            logger.removeHandler(faults)
    if faults.found:
        raise AssertionError("\n".join(faults.found))
    return found
