"""Islands that train a quadratic with outer steps, in virtual time."""

import asyncio
import collections
import contextlib

import jax
import numpy as np

from crossover_jax.islands import Diloco, LongAway, NoState, static
from crossover_jax.islands.simulated import Network, SimulatedIsland

STEP = 0.01  # of a table
SHAPES = {"w": (12, 5), "b": (7,)}


def first_params(shapes=SHAPES):
    rng = np.random.default_rng(0)
    return {name: rng.standard_normal(shape).astype(np.float32) for name, shape in shapes.items()}


class Trainer:
    """One life of an island, which takes noisy steps towards `target`."""

    def __init__(self, run, name, *, seconds=1.0, target=0.0, noise=0.01, incarnation=1, params=None, **keys):
        self.run, self.name, self.seconds, self.target = run, name, seconds, target
        self.noise = noise
        self.params = params or jax.tree.map(np.copy, run.first)
        keys = {"algorithm": run.algorithm, "patience": run.patience} | keys
        self.island = SimulatedIsland(run.network, run.roster, name, like=self.params, **keys)
        self.island._node.life.incarnation = incarnation
        self.rng = np.random.default_rng([run.seed, incarnation, *name.encode()])
        self.steps, self.is_paused, self.has_joined = 0, False, False
        self.task = None

    @property
    def replica(self):
        return self.island._exchange.replica

    @property
    def counted(self):
        return self.island.status()["exchanged"]

    def versions(self):
        return [part.version for part in self.replica]

    def bits(self):
        """Of φ and the momentum on the devices, by part and version."""
        store, local = self.island._exchange._store, self.island._exchange._local
        bases = {part: local.state_on_devices(part) for part in self.replica if local.bases}
        return {
            (x.segment, x.row, base.stamp.version): store.copy(x.segment, store.stripe_of(x.row))(x.row).tobytes()
            for x, base in bases.items()
            if base is not None
        }

    def damage(self, segment, row, change):
        """`change` writes into the first vector of a part of φ on the device."""
        shelf = self.island._exchange._store._values
        first, *others = shelf[segment].slow
        first = np.array(first)
        change(first[0, row])
        shelf[segment] = shelf[segment]._replace(slow=[jax.numpy.asarray(first), *others])

    async def join(self, clock=None, **keys):
        self.params = await self.island.joined(self.params, clock, **keys)
        self.has_joined = True

    def start(self, clock=None, **keys):
        self.task = asyncio.create_task(self._live(clock, keys))
        return self

    def checkpoint(self):
        return jax.tree.map(np.array, self.params), self.island.counts, self.island.outer_state()

    def resume(self, checkpoint):
        self.params, clock, outer_state = checkpoint
        return self.start(clock, outer_state=outer_state)

    async def _live(self, clock, keys):
        while not self.has_joined:
            with contextlib.suppress(NoState):  # its command is given again
                await self.join(clock, **keys)
        while True:
            await asyncio.sleep(self.seconds * self.rng.uniform(0.9, 1.1))
            if self.name not in self.run.network.stopped:
                await self.step()

    async def step(self):
        if not self.is_paused:
            self.params = self.update(self.params)
            self.steps += 1
        try:
            self.params = self.island.exchange(self.params, self.params, delivered=int(not self.is_paused))
        except LongAway:
            await self.join(self.island.counts)

    def update(self, params):
        return jax.tree.map(self._stepped, params)

    def _stepped(self, x):
        x = np.asarray(x)
        return (x - 0.05 * (x - self.target) + self.noise * self.rng.standard_normal(x.shape)).astype(x.dtype)

    async def stop(self):
        self.task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self.task

    async def kill(self):
        self.run.network.dead.add(self.name)
        self.island.kill()
        del self.run.trainers[self.name]
        await self.stop()


def moving_its_table(trainer):
    trainer.update = lambda params: params | {trainer.name: np.asarray(params[trainer.name]) + np.float32(STEP)}
    return trainer


class Run:
    def __init__(self, names, *, algorithm=None, network=None, shapes=SHAPES, patience=10.0, seed=0):
        self.algorithm = algorithm or Diloco(every=8)
        self.network = network or Network(latency=0.02, seed=seed)
        self.roster = static({name: f"{name}:1" for name in names})
        self.first, self.patience, self.seed = first_params(shapes), patience, seed
        self.trainers = {}
        self._lives = collections.Counter()

    def __getitem__(self, name):
        return self.trainers[name]

    def add(self, name, **keys):
        self._lives[name] += 1
        self.network.dead.discard(name)
        self.trainers[name] = Trainer(self, name, incarnation=self._lives[name], **keys)
        return self.trainers[name]

    async def gather(self, names, **keys_by_name):
        """These islands begin with the same parameters, and know each other before their first step."""
        await asyncio.gather(*(self.add(name, **keys_by_name.get(name, {})).join({}) for name in names))
        await asyncio.sleep(5.0)

    async def begin(self, names, **keys_by_name):
        await self.gather(names, **keys_by_name)
        for name in names:
            self[name].start()

    async def agrees(self):
        """Whether all hold the same φ once nothing is under way. The islands go on afterwards."""
        trainers = list(self.trainers.values())
        for trainer in trainers:
            trainer.is_paused = True
        await asyncio.sleep(3 * max(trainer.seconds for trainer in trainers) + 5)
        for trainer in trainers:
            trainer.is_paused = False
        versions, bits = trainers[0].versions(), [trainer.bits() for trainer in trainers]
        return (
            None not in versions
            and all(trainer.versions() == versions for trainer in trainers)
            and all(ours[key] == theirs.get(key, ours[key]) for ours in bits for theirs in bits for key in ours)
        )

    async def finish(self):
        trainers = list(self.trainers.values())
        for trainer in trainers:
            await trainer.stop()
        return await asyncio.gather(*(trainer.island.finished(trainer.params) for trainer in trainers))

    def count(self, what):
        return sum(trainer.island.status()["counts"].get(what, 0) for trainer in self.trainers.values())
