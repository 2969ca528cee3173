"""Islands that do not train: they only exchange values, in virtual time."""

import asyncio

import numpy as np

from crossover_jax.islands.gossip.ledger import Publication
from crossover_jax.islands.gossip.node import GossipNode
from crossover_jax.islands.protocol.layout import Layout
from crossover_jax.islands.simulated import Network, VirtualTime

SIZE = 16  # values per segment


def layout(num_segments, fingerprint="same"):
    return Layout(
        "model",
        fingerprint,
        [[(np.dtype(np.float64), SIZE)]] * num_segments,
        lambda k, offered, mine, theirs, fraction: (offered[0] + (theirs[0] - mine[0]) * fraction,),
        lambda k, bits: np.abs(bits[0]).max(),
    )


class Values:
    """One island's values [segments, SIZE], published once a second; `node` is the code under test."""

    def __init__(self, network, name, values, names, *, period=1.0, incarnation=1, seed=0, **keys):
        self.values, self.period, self.number = values, period, 0
        self.rng = np.random.default_rng([seed, *name.encode()])
        self.node = GossipNode(name, incarnation, layout(len(values)), network.transport(name), seed=seed, **keys)
        self.node.life.origin = "its first values"
        self.node.links.members = {other: f"{other}:1" for other in names if other != name}
        self.applied = []  # the segments added before each publication
        self.tasks = []

    async def start(self):
        await self.node.transport.serve(self.node.answer)
        self.tasks = [asyncio.create_task(self.node.gossip()), asyncio.create_task(self.live())]
        return self

    def step(self):
        arrived = self.node.ledger.take(self.number + 1)
        for arrival in arrived:
            self.values[arrival.segment] += (arrival.theirs[0] - arrival.mine[0]) * arrival.fraction
        self.applied.append({arrival.segment for arrival in arrived})
        self.number += 1
        segments = [(row.copy(),) for row in self.values]
        self.node.publish(Publication(self.number, segments, self.node.layout.scale(segments)))

    async def live(self):
        while True:
            await asyncio.sleep(self.period * np.exp(0.2 * self.rng.standard_normal()))
            self.step()

    def stop(self):
        for task in self.tasks:
            task.cancel()

    async def settle(self, seconds=2.0):
        """Stop publishing, let exchanges under way end, and add what has arrived."""
        self.tasks[1].cancel()
        await asyncio.sleep(seconds)
        for arrival in self.node.ledger.take(self.number + 1):
            self.values[arrival.segment] += (arrival.theirs[0] - arrival.mine[0]) * arrival.fraction


def run(coroutine):
    with asyncio.Runner(loop_factory=VirtualTime) as runner:
        return runner.run(coroutine)


async def exchange(n, seconds, *, num_segments=8, network=None, seed=0, periods=None, **keys):
    """Let `n` islands exchange for `seconds`; return the islands and their first values."""
    network = network or Network(latency=0.02, seed=seed)
    names = [f"i{k:02d}" for k in range(n)]
    first = np.random.default_rng(seed).standard_normal((n, num_segments, SIZE))
    islands = []
    for k, name in enumerate(names):
        period = periods[k] if periods else 1.0
        islands.append(await Values(network, name, first[k].copy(), names, period=period, seed=seed, **keys).start())
    await asyncio.sleep(seconds)
    longest = (20 if network.loss else 2) + 40 * network.latency  # after a loss, an exchange waits for time-outs
    await asyncio.gather(*(island.settle(longest) for island in islands))
    for island in islands:
        island.stop()
    return islands, first


def stacked(islands):
    return np.stack([island.values for island in islands])
