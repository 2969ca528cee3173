"""Outer steps of up to 64 islands in virtual time: each one's bytes, and how soon a newcomer counts.

python -m benchmarks.spot.virtual
"""

import argparse
import asyncio
import collections
from collections.abc import Sequence

import numpy as np

from crossover_jax.islands import Diloco, static
from crossover_jax.islands.simulated import Network, SimulatedIsland, VirtualTime

SHAPE = (7945, 128)  # as many values as `lm_1m` has
MESSAGE_BYTES = 150  # assumed for a deflated head and its packet
ALGORITHM = Diloco()


class CountingNetwork(Network):
    def __init__(self, rate: float):
        super().__init__(rate=rate, round_trip=0.1, timeout=10.0, packet=1 << 16)
        self.num_bytes: collections.Counter[str] = collections.Counter()

    def delay(self, sender: str, size: int) -> float:
        self.num_bytes[sender] += size + MESSAGE_BYTES
        return super().delay(sender, size)


class Trainer:
    """An island whose steps are noise."""

    def __init__(self, network: Network, names: list[str], name: str):
        params = np.ones(SHAPE, np.float32)
        self.state = (params, np.zeros((2, *SHAPE), np.float32))  # with Adam's moments
        roster = static({other: f"{other}:1" for other in names})
        self.island = SimulatedIsland(network, roster, name, like=params, algorithm=ALGORITHM)
        self._rng = np.random.default_rng(list(name.encode()))

    async def train(self, pace: float) -> None:
        noise = 1e-3 * self._rng.standard_normal(SHAPE, np.float32)
        await asyncio.sleep(self._rng.uniform(0, pace))
        while True:
            await asyncio.sleep(pace)
            state = self.state[0] + noise, self.state[1]
            self.state = self.island.exchange(state[0], state), state[1]


async def started(network: Network, names: list[str], count: int, pace: float) -> list[asyncio.Task]:
    trainers = [Trainer(network, names, name) for name in names[:count]]
    await asyncio.gather(*(trainer.island.joined(trainer.state, {}) for trainer in trainers))
    await asyncio.sleep(5.0)
    return [asyncio.create_task(trainer.train(pace)) for trainer in trainers]


async def bytes_per_step(count: int, pace: float, rate: float, steps: int) -> np.ndarray:
    network, names = CountingNetwork(rate), [f"i{number}" for number in range(count)]
    tasks = await started(network, names, count, pace)
    await asyncio.sleep(pace * (ALGORITHM.every + 5))
    network.num_bytes.clear()
    await asyncio.wait(tasks, timeout=pace * steps)
    return np.array([network.num_bytes[name] for name in names]) / steps


async def newcomer(pace: float, rate: float) -> tuple[float, float]:
    """Seconds from its first message until it has the state, and until a change of it has counted."""
    network, names, now = CountingNetwork(rate), list("abcd"), asyncio.get_running_loop().time
    tasks = await started(network, names, 3, pace)
    await asyncio.sleep(pace * 3 * ALGORITHM.every)
    trainer, began = Trainer(network, names, "d"), now()
    trainer.state = await trainer.island.joined(trainer.state)
    joined = now()
    tasks.append(asyncio.create_task(trainer.train(pace)))
    while not trainer.island.status()["exchanged"]:
        await asyncio.wait(tasks, timeout=0.05)
    return joined - began, now() - began


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--islands", nargs="*", type=int, default=[8, 64])
    parser.add_argument("--steps", type=int, default=32)
    parser.add_argument("--pace", type=float, default=0.3, help="seconds of a step")
    parser.add_argument("--megabits", type=float, default=50.0, help="per second, of each link")
    args = parser.parse_args(argv)
    rate = args.megabits * 1e6 / 8
    with asyncio.Runner(loop_factory=VirtualTime) as runner:
        state, counted = runner.run(newcomer(args.pace, rate))
    print(f"a newcomer has the state after {state:.1f} s, and counts after {counted:.1f} s")
    for count in args.islands:
        with asyncio.Runner(loop_factory=VirtualTime) as runner:
            sent = runner.run(bytes_per_step(count, args.pace, rate, args.steps)) / 1e3
        print(f"{count} islands send {sent.mean():.1f} kB per step, from {sent.min():.1f} to {sent.max():.1f}")


if __name__ == "__main__":
    main()
