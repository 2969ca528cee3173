"""Whatever happens to islands and their messages, they end with one model, which holds the steps that it claims.

Each island adds to a leaf of its own in each step, so the model never forgets, and shows whose steps it holds.
`CROSSOVER_JAX_HISTORIES=2000` plays so many seeds, beside those that once failed. Every third one gossips.
"""

import asyncio
import collections
import functools
import itertools
import operator
import os
import re

import jax
import numpy as np
import pytest

from crossover_jax import whole
from crossover_jax.islands import Diloco
from crossover_jax.islands.outer import replica, segments
from crossover_jax.islands.simulated import Network
from tests.islands.helpers import run
from tests.islands.outer_runs import STEP, Run, moving_its_table

EVERY = 4
SOON = 40  # steps after the last fault; a link that has failed often is tried again only after up to 30
DILOCO = Diloco(EVERY, delay=1)
EVENTS = {
    "save": 20,
    "kill": 12,
    "start": 16,
    "return": 20,
    "evaluate": 7,
    "link": 12,
    "heal": 6,
    "finish": 4,
    "flip": 3,
}
ONCE_FAILED = [31, 37, 53, 676]
SEEDS = range(int(os.environ.get("CROSSOVER_JAX_HISTORIES", "3")))


@pytest.fixture(scope="module", autouse=True)
def two_rows_in_a_small_segment():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(segments, "SHORTEST_ROW", 8)
        segments.cached_segmentation.cache_clear()
        yield
    segments.cached_segmentation.cache_clear()


def by_name(counts):
    return sum((collections.Counter({life[0]: count}) for life, count in counts.items()), collections.Counter())


class History:
    """Islands that save, stop and start when they are told to."""

    def __init__(self, algorithm, names="ab", seed=0):
        self.names, self.is_gossip = names, algorithm == "gossip"
        self._seed = seed
        self.rng = np.random.default_rng(seed)
        self.network = Network(latency=self.rng.choice([0.01, 0.1]), seed=seed)
        shapes = dict.fromkeys("abcd", (16,))
        self.islands = Run(names, algorithm=DILOCO, network=self.network, shapes=shapes, seed=seed)
        self.running = self.islands.trainers
        self.checkpoints = {}
        self.at_risk = collections.Counter()  # by island: steps that kills and bad links may have cost
        self._reached = collections.Counter()  # by island: its steps at its last kill
        self.events = []

    def steps_in(self, params):
        """By island, if each of its steps has had an equal share of an average."""
        unit = STEP / len(self.names) * (1 if self.is_gossip else DILOCO.gain * (1 - DILOCO.delay / EVERY))
        return {name: float(np.mean(params[name] - self.islands.first[name])) / unit for name in self.names}

    def start(self, names, **keys):
        """From their checkpoints. An island without one joins, or founds the run if nobody has saved or is left."""
        for name in sorted(set(names) - self.running.keys(), key=names.index):
            gossip = {"algorithm": None, "cut": whole()} if self.is_gossip else {}
            is_founder = not self.checkpoints and not self.running
            # `join` finds the parameters in a state only if they are the very arrays of `like`.
            like = self.checkpoints[name][0] if name in self.checkpoints and self._seed % 2 else None
            trainer = self.islands.add(name, params=like, **gossip, **keys)
            trainer.update = functools.partial(self._step, name, moving_its_table(trainer).update)
            if name in self.checkpoints:
                trainer.resume(self.checkpoints[name])
            else:
                trainer.start(found=is_founder)

    def _step(self, name, update, params):
        trainer = self.running[name]
        if not trainer.steps:  # if its new state lacks steps of its own, the peers may hold only their shares of these
            self.at_risk[name] += max(self._reached[name] - by_name(trainer.island.counts)[name], 0)
        if self.network.loss or self.network.latency > 0.5:  # DiLoCo then forks again and again
            self.at_risk[name] += 0.5
        return update(params)

    def save(self, names, *, with_outer_state=True):
        for name in names:
            if name in self.running and self.running[name].has_joined:
                params, counts, outer_state = self.running[name].checkpoint()
                self.checkpoints[name] = params, counts, outer_state if with_outer_state else None

    async def kill(self, names):
        for name in sorted(self.running.keys() & set(names)):
            trainer = self.running[name]
            if trainer.steps:
                self._reached[name] = by_name(trainer.island.counts)[name]
            self.at_risk[name] += min(trainer.steps, EVERY)  # these had not reached a peer yet
            await trainer.kill()

    async def joined(self, name, steps=0):
        """Wait until an island has its state and has taken so many steps, unless it can get none."""
        for _ in range(100):
            if self.running[name].has_joined and self.running[name].steps >= steps:
                return
            await asyncio.sleep(0.1)

    async def evaluate(self, name, seconds):
        """The loop pauses while the network's thread goes on, and then saves."""
        trainer = self.running[name]
        if trainer.has_joined:
            await trainer.stop()
            with trainer.island.working():
                await asyncio.sleep(seconds)
            self.save(name)
            trainer.start()

    async def finish(self, *, with_outer_state=False):
        """The running islands end the run and save its mean, by default as a `Member` does."""
        await self.kill([name for name, trainer in self.running.items() if not trainer.has_joined])
        endings = await self.islands.finish()
        for trainer, ending in zip(self.running.values(), endings, strict=True):
            trainer.params = ending.params
        self.save(self.names, with_outer_state=with_outer_state)
        await self.kill(self.names)
        return endings

    def heal(self):
        self.network.parts, self.network.loss, self.network.latency = [], 0.0, 0.02
        self.network.stopped.clear()

    async def inflict(self):
        """One random event."""
        rng, network = self.rng, self.network
        some = "".join(rng.permutation(list(self.names))[: rng.integers(1, len(self.names) + 1)])
        one = some[0]
        event = rng.choice(list(EVENTS), p=np.divide(list(EVENTS.values()), 100))
        self.events.append(f"{event} {some}")
        match event:
            case "save":
                self.save(some, with_outer_state=rng.random() < 0.8)
            case "kill":
                await self.kill(some)
            case "start":
                self.start(some, seconds=rng.choice([1.0, 1.0, 2.0]))
            case "return":  # and a kill just after the join, of the island itself, its donor or all
                await self.kill(one)
                self.start(one)
                await self.joined(one, steps=rng.integers(3))
                self.save(one * (rng.random() < 0.7))
                await self.kill(rng.choice([one, self.names.replace(one, ""), self.names]))
            case "evaluate" if one in self.running:
                await self.evaluate(one, rng.uniform(5, 40))
                await self.kill(self.names * (rng.random() < 0.5))
            case "link":
                match rng.integers(5):
                    case 0:
                        network.stopped.add(one)
                    case 1:
                        network.loss = rng.choice([0.02, 0.2])
                    case 2:
                        network.latency = 0.7
                    case _:
                        network.parts = [{one}, set(self.names) - {one}]
            case "heal":
                self.heal()
            case "finish":  # and the run is made longer
                self.heal()
                await self.finish(with_outer_state=rng.random() < 0.5)
            case "flip" if not self.is_gossip and one in self.running and (parts := list(self.running[one].bits())):
                bit = np.uint32(1 << rng.integers(24))
                self.running[one].damage(*parts[rng.integers(len(parts))][:2], lambda slow: flip(slow, bit))
        if not self.running:
            self.start("".join(rng.permutation(list(self.names))[: rng.integers(1, len(self.names) + 1)]))

    async def settle(self):
        """All islands start and meet, and then hold the same φ."""
        self.heal()
        self.start(self.names)
        for waited in itertools.count(0, 2 * EVERY):
            await asyncio.sleep(2 * EVERY)
            trainers = self.running.values()
            if not self.checkpoints and not any(trainer.has_joined for trainer in trainers):
                await self.kill(self.names)
                self.start(self.names)
            elif all(x.has_joined and x.counted and len(x.island.labels) == len(trainers) for x in trainers):
                branches = {trainer.island.status()["branch"] for trainer in trainers}
                if len(branches) == 1 and (self.is_gossip or await self.islands.agrees()):
                    return
            assert waited < SOON, self.events

    async def check_the_end(self, caplog):
        """Let all islands meet and end the run. Return the steps that its model holds, by island."""
        saved = max((sum(counts.values()) for _, counts, _ in self.checkpoints.values()), default=0)
        await self.settle()
        await asyncio.sleep(4 * EVERY)  # the outer momentum needs some periods to complete a merge
        held = functools.reduce(operator.or_, (by_name(trainer.island.counts) for trainer in self.running.values()))
        clock, at_risk = self.running["a"].island.clock, self.at_risk.copy()
        caplog.clear()
        endings = await self.finish()
        for ending in endings:
            jax.tree.map(np.testing.assert_array_equal, ending.params, endings[0].params)
        steps = self.steps_in(endings[0].params)
        assert held.total() >= saved, self.events
        for name in self.names:
            assert steps[name] >= 0.9 * (held[name] - at_risk[name]) - 2 * EVERY, (name, self.events)
        assert held.total() >= 0.8 * clock or "a model that lacks" in caplog.text, self.events
        return steps


def flip(slow, bit):
    slow.view(np.uint32)[0] ^= bit


@pytest.fixture
def applied_means(monkeypatch):
    """By part, the versions from and to which its means have led since it was last replaced."""
    applied, advance, drop = {}, replica.Part.advance, replica.Part.drop

    def watched(part, means, *state):
        applied.setdefault(part, []).extend((mean.parent, mean.result) for mean in means)
        advance(part, means, *state)

    def forgetting(part, **keys):
        applied.pop(part, None)
        drop(part, **keys)

    monkeypatch.setattr(replica.Part, "advance", watched)
    monkeypatch.setattr(replica.Part, "drop", forgetting)
    return applied


@pytest.mark.parametrize("seed", sorted({*SEEDS, *ONCE_FAILED}))
def test_no_history_of_saves_kills_and_faults_sets_a_run_back(seed, applied_means, caplog):
    async def scene():
        history = History(("diloco", "diloco", "gossip")[seed % 3], "abcd"[: (2, 3, 2, 3, 4)[seed % 5]], seed)
        history.start(history.names)
        for _ in range(7):
            await asyncio.sleep(history.rng.choice([1.0, 5.0, 30.0], p=[0.3, 0.4, 0.3]))
            await history.inflict()
        await history.check_the_end(caplog)

    run(scene())
    for chain in applied_means.values():  # each mean has begun where the one before it ended, so none was applied twice
        assert all(before[1] == after[0] < after[1] for before, after in itertools.pairwise(chain))


# Histories in which all work is saved or passed on. Each begins after 20 steps, when both islands have saved.


async def b_saves_a_taken_state_before_it_has_phi(history):
    await asyncio.sleep(80)
    await history.kill("b")
    history.start("b")
    await history.joined("b", steps=1)
    history.save("b")
    await history.kill("ab")


async def b_finishes_alone_and_the_run_is_made_longer(history):
    await history.kill("a")
    await asyncio.sleep(80)
    await history.finish()


async def the_donor_leaves_before_phi_has_arrived(history):
    await asyncio.sleep(80)
    await history.kill("b")
    history.start("b")
    await history.joined("b")
    await history.kill("a")
    await asyncio.sleep(20)


async def a_saves_after_a_long_evaluation(history):
    evaluation = asyncio.create_task(history.evaluate("a", 90))
    await asyncio.sleep(80)
    history.save("b")
    await evaluation
    await history.kill("ab")


async def b_saves_and_leaves_while_a_evaluates(history):
    history.running["a"].island.max_lag = 40
    evaluation = asyncio.create_task(history.evaluate("a", 90))
    await asyncio.sleep(80)
    history.save("b")
    await history.kill("b")
    await evaluation
    await asyncio.sleep(20)


async def both_train_apart_and_only_a_saves_phi(history):
    history.network.parts = [{"a"}, {"b"}]
    await asyncio.sleep(80)
    history.save("a")
    history.save("b", with_outer_state=False)
    await history.kill("ab")


async def a_saves_when_it_has_only_heard_of_the_other_side(history):
    history.network.parts = [{"a"}, {"b"}]
    await asyncio.sleep(80)
    history.save("b")
    history.heal()
    await history.running["a"].island._node.status("b")
    history.save("a")
    await history.kill("ab")


async def a_stale_island_only_takes_the_final_average(history):
    await history.kill("a")
    await asyncio.sleep(80)
    history.network.parts = [{"a"}, {"b"}]
    history.start("a")
    await history.joined("a", steps=1)
    await asyncio.sleep(5)
    history.heal()
    await history.finish(with_outer_state=True)
    history.start("a")
    await asyncio.sleep(30)


@pytest.mark.parametrize(
    ("algorithm", "order", "seed"), [("diloco", "ab", 0), ("diloco", "ba", 1), ("gossip", "ab", 0)]
)
@pytest.mark.parametrize(
    "play",
    [
        b_saves_a_taken_state_before_it_has_phi,
        b_finishes_alone_and_the_run_is_made_longer,
        the_donor_leaves_before_phi_has_arrived,
        a_saves_after_a_long_evaluation,
        b_saves_and_leaves_while_a_evaluates,
        both_train_apart_and_only_a_saves_phi,
        a_saves_when_it_has_only_heard_of_the_other_side,
        a_stale_island_only_takes_the_final_average,
    ],
)
def test_a_run_keeps_all_steps_that_were_saved_or_passed_on(play, algorithm, order, seed, caplog):
    async def scene():
        history = History(algorithm, seed=seed)
        history.start("ab")
        await asyncio.sleep(20)
        history.save("ab")
        await play(history)
        for name in order:
            history.start(name)
            await asyncio.sleep(3)
        return await history.check_the_end(caplog)

    assert run(scene())["b"] > 90  # of about 115; going back would leave about 35
    assert "a model that lacks" not in caplog.text


@pytest.mark.parametrize("algorithm", ["diloco", "gossip"])
def test_steps_that_were_counted_and_lost_are_reported(algorithm, caplog):
    async def scene():
        history = History(algorithm)
        history.start("ab")
        await asyncio.sleep(20)
        history.network.parts = [{"a"}, {"b"}]
        await asyncio.sleep(60)
        history.heal()
        await history.running["a"].island._node.status("b")
        await history.kill("b")
        return await history.check_the_end(caplog), history.checkpoints["a"][1]

    steps, counts = run(scene())
    lost = (by_name(counts)["b"] - steps["b"]) / sum(counts.values())
    assert lost > 0.25
    reported = re.search(r"b ends with a model that lacks (\d+) % of the run's samples: those that b had", caplog.text)
    assert int(reported[1]) / 100 == pytest.approx(lost, abs=0.05)


def test_the_clock_forgets_the_steps_of_a_stale_checkpoint():
    async def scene():
        history = History("diloco")
        history.start("ab")
        await asyncio.sleep(10)
        history.network.parts = [{"a"}, {"b"}]
        for name, seconds in ("a", 30), ("b", 60):
            await asyncio.sleep(seconds)
            history.save(name)
            await history.kill(name)
        history.heal()
        history.start("ba")
        await history.joined("a")
        return by_name(history.running["a"].island.known_counts)

    assert run(scene())["a"] <= 10
