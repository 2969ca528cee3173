"""Weights, stops, restarts, late joins and partitions, in virtual time."""

import asyncio
import itertools

import numpy as np
import pytest

from crossover_jax import whole
from crossover_jax.islands import LinkError, LongAway, Mismatch, static, through
from crossover_jax.islands.membership import census
from crossover_jax.islands.simulated import Network, SimulatedIsland
from tests.islands.helpers import run

LIVES = itertools.count(1)
SEEDS = [*range(2), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 12))]


class Site:
    """Training adds `gain` to the value at each step of a second. A stop leaves value and counts, as a checkpoint."""

    def __init__(self, network, name, roster, *, gain=1.0, period=1.0, **keys):
        self.network, self.name, self.roster, self.keys = network, name, roster, keys
        self.gain, self.period = gain, period
        self.value, self.counts = np.full(4, 10.0, np.float32), None
        self.history = []
        self.task = None

    def start(self, figures=None):
        keys = {"like": self.value, "cut": whole(), "patience": 5.0} | self.keys
        self.island = SimulatedIsland(self.network, self.roster, self.name, **keys)
        self.island._node.life.incarnation = next(LIVES)
        if figures:
            self.island.census.set_metrics(figures)
        self.task = asyncio.create_task(self.live())
        return self

    async def live(self):
        self.value = await self.island.joined(self.value, self.counts, found=self.name == "a")
        while True:
            await asyncio.sleep(self.period)
            if self.name in self.network.stopped:
                continue
            value = np.asarray(self.value) + np.float32(self.gain)
            try:
                self.value = np.asarray(self.island.exchange(value, value))
            except LongAway:
                self.value = await self.island.joined(value, self.island.counts)
            self.counts = self.island.counts
            self.history.append(float(self.value[0]))

    def pause(self):
        assert not self.task.done(), self.task.exception()
        self.task.cancel()
        self.task = None

    def stop(self):
        self.pause()
        self.island.kill()

    async def finish(self):
        self.pause()
        ending = await self.island.finished(self.value)
        await self.island.left()
        return ending


@pytest.fixture(autouse=True)
def lives_from_one(monkeypatch):
    monkeypatch.setitem(globals(), "LIVES", itertools.count(1))  # they seed the islands


def listed(names):
    return static({name: f"{name}:1" for name in names})


def pair(network, kind="listed"):
    if kind == "listed":
        return [Site(network, name, listed("ab")) for name in "ab"]
    return Site(network, "a", through()), Site(network, "b", through("a:1"), bind=None)


async def one_model(sites):
    endings = await asyncio.gather(*(site.finish() for site in sites))
    for ending in endings:
        np.testing.assert_array_equal(ending.params, endings[0].params)
    return endings[0]


@pytest.mark.parametrize("seed", SEEDS)
def test_exchanges_and_the_last_mean_keep_the_weighted_sum_through_partitions_and_late_starts(seed):
    async def scene():
        rng = np.random.default_rng(seed)
        network = Network(latency=0.05, loss=0.01, seed=seed)
        weights = 10 ** rng.uniform(0, 2, 4)
        values = rng.uniform(1, 9, (4, 4)).astype(np.float32)
        sites = []
        for name, weight in zip("abcd", weights, strict=True):
            keys = {"weight": weight, "rounds": 1 + seed % 3, "patience": 60.0}
            sites.append(Site(network, name, listed("abcd"), gain=0.0, period=rng.uniform(0.5, 2), **keys).start())
            await asyncio.sleep(rng.uniform(0, 3))
        while not all(site.history for site in sites):
            await asyncio.sleep(1)
        for site, value in zip(sites, values, strict=True):
            site.value = value
        for _ in range(3):
            part = set(rng.choice(list("abcd"), rng.integers(1, 3), replace=False))
            network.parts = [part, set("abcd") - part]
            await asyncio.sleep(rng.uniform(1, 8))
        network.parts, network.loss = [], 0.0
        await asyncio.sleep(15)
        assert np.std([site.value for site in sites], 0).sum() < 0.5 * np.std(values, 0).sum()
        np.testing.assert_allclose((await one_model(sites)).params, np.average(values, 0, weights), rtol=1e-5)

    run(scene())


@pytest.mark.parametrize("seed", SEEDS)
def test_no_order_of_stops_and_starts_sets_a_run_back(seed):
    async def scene():
        rng = np.random.default_rng(seed)
        network = Network(latency=0.02, seed=seed)
        sites = [Site(network, name, listed("abc"), weight=10 ** rng.uniform(0, 2)) for name in "abc"]
        for site in sites:
            site.start()
            await asyncio.sleep(rng.uniform(6, 10))
        for _ in range(2):
            first, second, last = rng.permutation(sites)
            for site, seconds in (first, rng.uniform(0, 20)), (second, 70), (last, 5):
                site.stop()
                await asyncio.sleep(seconds)
            reached = last.history[-1]
            last.history.clear()
            network.parts = [{name} for name in "abc"] if rng.random() < 0.4 else []
            for site in rng.permutation(sites):
                site.start()
                await asyncio.sleep(rng.choice([0, 1, 7]))
            network.parts = []
            await asyncio.sleep(25)
            assert min(last.history) >= reached
            assert min(site.history[-1] for site in sites) > reached
        assert (await one_model(sites)).islands == ("a", "b", "c")

    run(scene())


@pytest.mark.parametrize(
    ("kind", "stale", "delay"),
    [
        ("listed", 0, 0),
        ("listed", 1, -20),
        ("dialling", 0, 20),
        ("dialling", 0, 0),
        ("dialling", 1, 20),
        ("dialling", 0, -20),
    ],
)
def test_the_newest_checkpoint_wins_whoever_starts_first(kind, stale, delay):
    async def scene():
        sites = [site.start() for site in pair(Network(latency=0.02), kind)]
        old, new = sites[stale], sites[1 - stale]
        for site, seconds in (old, 10), (new, 60):
            await asyncio.sleep(seconds)
            site.stop()
        reached = new.history[-1]
        new.history.clear()
        for site in (old, new) if delay >= 0 else (new, old):
            site.start()
            await asyncio.sleep(abs(delay))
        await asyncio.sleep(10)
        assert min(*new.history, old.history[-1]) > reached

    run(scene())


def test_of_two_suspended_machines_the_one_that_ran_longer_wins():
    async def scene():
        network = Network(latency=0.02)
        a, b = (site.start() for site in pair(network))
        for name, seconds in ("a", 10), ("b", 40):
            await asyncio.sleep(seconds)
            network.stopped.add(name)
        await asyncio.sleep(20)
        reached = b.history[-1]
        b.history.clear()
        network.stopped.clear()
        await asyncio.sleep(15)
        assert min(*b.history, a.history[-1]) >= reached

    run(scene())


@pytest.mark.parametrize("restarted", ["a", "ab"])
def test_parts_that_both_trained_on_merge_also_after_a_restart(restarted):
    async def scene():
        network = Network(latency=0.02)
        a, b = sites = [site.start() for site in pair(network)]
        await asyncio.sleep(10)
        network.parts, b.gain = [{"a"}, {"b"}], 3.0
        await asyncio.sleep(30)
        a.gain = b.gain = 0.0
        mean = (a.value + b.value) / 2
        for site in sites[: len(restarted)]:
            site.stop()
            site.start()
        network.parts = []
        await asyncio.sleep(35)
        np.testing.assert_allclose([a.value, b.value], [mean, mean], rtol=1e-6)

    run(scene())


def test_a_stale_checkpoint_that_comes_at_the_very_end_only_takes_the_mean():
    async def scene():
        network = Network(latency=0.02)
        a, b = (site.start() for site in pair(network))
        await asyncio.sleep(10)
        a.stop()
        network.parts = [{"a"}, {"b"}]
        await asyncio.sleep(30)
        a.start()
        await asyncio.sleep(10)
        network.parts = []
        ending = await one_model([a, b])
        assert (ending.islands, ending.late) == (("b",), ("a",))

    run(scene())


@pytest.mark.parametrize(
    ("keys", "reason"),
    [
        ({"terms": {"classes": "dog, cat"}}, "classes must be as on a, cat, dog, got dog, cat"),
        ({"like": np.ones(5, np.float32)}, "a has another model"),
        ({"wire": "int8"}, "a has another cut or wire"),
        ({}, "protocols 3 and 4 cannot work together"),
    ],
)
def test_what_would_never_work_is_refused_by_name_at_once(keys, reason):
    async def scene():
        network = Network(latency=0.02)
        terms = {"terms": {"classes": "cat, dog"}}
        a = Site(network, "a", listed("a"), **terms).start()
        await asyncio.sleep(2)
        if not keys:
            hello = a.island._node.hello()
            a.island._node.hello = lambda: hello | {"protocol": 3}
        for roster in listed("ab"), through("a:1"):
            with pytest.raises(Mismatch, match=reason):
                await asyncio.wait_for(Site(network, "b", roster, **terms | keys).start().task, 1.0)

    run(scene())


@pytest.mark.parametrize(
    "weight", [0, -1, float("nan"), float("inf"), 10**400, "1", None, [1]], ids=lambda x: str(x)[:5]
)
def test_a_weight_out_of_bounds_is_refused_from_users_askers_and_answers(weight):
    async def scene():
        a, b = (site.start() for site in pair(Network(latency=0.02)))
        await asyncio.sleep(4)
        with pytest.raises(ValueError, match="`weight` must be a number from"):
            a.island.weight = weight
        hello = b.island._node.hello()
        b.island._node.hello = lambda: hello | {"weight": weight}
        for asker, peer in (a, "b"), (b, "a"):
            with pytest.raises(LinkError, match="a weight must be a number from"):
                await asker.island._node.status(peer)

    run(scene())


def test_figures_reach_islands_that_cannot_dial_each_other_and_are_bounded():
    async def scene():
        network = Network(latency=0.02)
        a = Site(network, "a", through()).start({"examples": 1})
        b, c = (Site(network, name, through("a:1"), bind=None).start({"examples": ord(name)}) for name in "bc")
        await asyncio.sleep(8)
        assert b.island.census.entries()["c"] == ("", {"examples": ord("c")}, 0)
        c.stop()
        await asyncio.sleep(15)
        assert 9 < b.island.census.entries()["c"].absence < 12
        bad = [{"n": -1}, {"n": float("nan")}, {"n": 10**400}, {"n": "1"}, [1], {f"n{i}": 1 for i in range(99)}]
        rows = [[1, 1, "", figures, 1] for figures in bad] + [None, [1], [1, 1, "", {"n": 1}, float("nan")]]
        async with b.island._node.ask("a", "census", census={f"x{i}": row for i, row in enumerate(rows)}):
            assert a.island.census.entries().keys() == {"b", "c"}
        async with b.island._node.ask("a", "census", census={f"x{i}": [1, 1, "", {"n": 1}, 1] for i in range(999)}):
            assert len(a.island.census.entries()) == census.MOST_ISLANDS

    run(scene())


def test_an_advertised_host_gets_the_bound_port():
    async def scene():
        a = Site(Network(), "a", listed(""), advertise="127.0.0.1").start()
        await asyncio.sleep(1)
        assert a.island.status()["hosts"] == ["127.0.0.1:1"]
        for address in "0.0.0.0:7000", "http://a.org:80", "a.org:", "a.org:70000", ":7000":
            with pytest.raises(ValueError, match="host:port"):
                Site(Network(), "a", listed(""), advertise=address).start()

    run(scene())
