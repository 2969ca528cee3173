"""Whatever happens to islands and their messages, they come to hold the same φ, and end with the same model.

`CROSSOVER_JAX_HISTORIES=1000` runs so many, in place of the first five.
"""

import asyncio
import itertools
import logging
import os

import numpy as np
import pytest

from crossover_jax.islands import Diloco
from crossover_jax.islands.outer import replica, segments
from crossover_jax.islands.simulated import Network
from tests.islands.helpers import run
from tests.islands.outer_runs import Run

NAMES = "abcde"
EVERY = 4
SOON = 40.0  # steps after the last fault; a link that has failed often is tried again only after up to 30


@pytest.fixture(scope="module", autouse=True)
def two_rows_in_a_small_segment():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(segments, "SHORTEST_ROW", 8)
        segments.cached_segmentation.cache_clear()
        yield
    segments.cached_segmentation.cache_clear()


class History:
    def __init__(self, seed):
        self.rng = np.random.default_rng(seed)
        self.network = Network(latency=self.rng.choice([0.01, 0.1]), seed=seed)
        self.islands = Run(NAMES, algorithm=Diloco(EVERY, delay=1), network=self.network, seed=seed)
        self.checkpoints = {}
        self.faults = []

    def _any(self):
        return self.islands[self.rng.choice(sorted(self.islands.trainers))]

    def _speed(self):
        return {"seconds": self.rng.choice([1.0, 1.0, 2.0])}

    async def kill(self):
        trainer = self._any()
        if trainer.has_joined:
            self.checkpoints[trainer.name] = trainer.checkpoint()
        await trainer.kill()
        if not any(other.has_joined for other in self.islands.trainers.values()):
            await self.restart(trainer.name)

    async def restart(self, name=None):
        """From its checkpoint; an island that has never run joins."""
        dead = sorted(set(NAMES) - self.islands.trainers.keys())
        if dead:
            name = name or str(self.rng.choice(dead))
            trainer = self.islands.add(name, **self._speed())
            trainer.params, clock, outer_state = self.checkpoints.get(name, (trainer.params, None, None))
            trainer.start(clock, found=False, outer_state=outer_state)

    async def partition(self):
        side = {name for name in NAMES if self.rng.random() < 0.5}
        self.network.parts = [side, set(NAMES) - side]

    async def stop(self):
        self.network.stopped.add(self._any().name)

    async def lose(self):
        self.network.loss = self.rng.choice([0.02, 0.2])

    async def delay(self):
        self.network.latency = 0.7

    async def flip(self):
        def flip_one(slow):
            slow.view(np.uint32)[self.rng.integers(slow.size)] ^= np.uint32(1 << self.rng.integers(24))

        trainer = self._any()
        if parts := list(trainer.bits()):
            trainer.damage(*parts[self.rng.integers(len(parts))][:2], flip_one)

    async def heal(self):
        self.network.parts, self.network.loss, self.network.latency = [], 0.0, 0.02
        self.network.stopped.clear()

    async def play(self):
        first = NAMES[: self.rng.integers(2, 5)]
        await self.islands.begin(first, **{name: self._speed() for name in first})
        faults = [self.kill, self.restart, self.partition, self.stop, self.lose, self.delay, self.flip, self.heal]
        for _ in range(6):
            await asyncio.sleep(self.rng.exponential(4.0))
            self.faults.append(faults[self.rng.integers(len(faults))])
            await self.faults[-1]()
        await asyncio.sleep(self.rng.exponential(4.0))
        await self.heal()


@pytest.mark.parametrize("seed", range(int(os.environ.get("CROSSOVER_JAX_HISTORIES", "5"))))
def test_all_islands_agree_soon_after_the_last_fault(seed, monkeypatch, caplog):
    caplog.set_level(logging.ERROR)
    applied, advance = {}, replica.Part.advance

    def watched(part, means, *state):
        for mean in means:
            applied.setdefault(part, []).append((mean.parent, mean.result))
        advance(part, means, *state)

    def forgetting(part, drop=replica.Part.drop, **keys):
        applied.pop(part, None)
        drop(part, **keys)

    monkeypatch.setattr(replica.Part, "advance", watched)
    monkeypatch.setattr(replica.Part, "drop", forgetting)

    async def scene():
        history = History(seed)
        await history.play()
        islands = history.islands
        for waited in range(0, int(SOON) + 1, 2 * EVERY):
            await asyncio.sleep(2 * EVERY)
            if all(trainer.has_joined for trainer in islands.trainers.values()) and await islands.agrees():
                break
            assert waited < SOON, [fault.__name__ for fault in history.faults]
        counted = {name: trainer.counted for name, trainer in islands.trainers.items()}
        await asyncio.sleep(4 * EVERY)
        assert await islands.agrees()
        assert all(trainer.counted > counted[name] for name, trainer in islands.trainers.items())
        assert len({trainer.island.status()["digest"] for trainer in islands.trainers.values()}) == 1
        return await islands.finish()

    endings = run(scene())
    for chain in applied.values():  # each mean has begun where the one before it ended, so none was applied twice
        assert all(before[1] == after[0] < after[1] for before, after in itertools.pairwise(chain))
    for ending in endings:
        assert np.abs(ending.params["w"]).max() < 4
        np.testing.assert_array_equal(ending.params["w"], endings[0].params["w"])
