"""Runs without a roster, islands that only dial out, and the end of a run, in virtual time."""

import asyncio
import contextlib
import json

import jax.numpy as jnp
import numpy as np
import pytest

from crossover_jax import by_size
from crossover_jax.islands import LongAway, static, through
from crossover_jax.islands.membership import members
from crossover_jax.islands.network.stream import LONGEST_HEAD
from crossover_jax.islands.simulated import Network, SimulatedIsland
from crossover_jax.islands.transfer import boxes
from tests.islands.helpers import run


def value(seed):
    return jnp.asarray(np.random.default_rng(seed).standard_normal(64), jnp.float32)


class Site:
    """An island with a loop that only exchanges."""

    def __init__(self, network, name, roster, *, period=1.0, **keys):
        self.island = SimulatedIsland(network, roster, name, like=value(0), cut=by_size(4), patience=10.0, **keys)
        self.value, self.period = value(ord(name)), period

    async def start(self, **keys):
        self.value = await self.island.joined(self.value, **keys)
        self.task = asyncio.create_task(self.loop())
        return self

    async def loop(self):
        rng = np.random.default_rng(ord(self.island.name))
        while True:
            self.value = self.island.exchange(self.value, self.value)
            await asyncio.sleep(self.period * rng.uniform(0.8, 1.2))

    def kill(self):
        self.task.cancel()
        self.island.kill()

    async def finish(self, after=0.0, **keys):
        await asyncio.sleep(after)
        self.task.cancel()
        ending = await self.island.finished(self.value, {"mean": self.value[:2]}, **keys)
        await self.island.left()
        return ending


async def sites(network, names, dial_out="", **common):
    """The first founds the run, and each other one joins through the last that listens."""
    made = [await Site(network, names[0], through(), label=names[0], **common).start(found=True)]
    for name in names[1:]:
        door = [site.island.name for site in made if site.island.name not in dial_out][-1]
        keys = {"bind": None} if name in dial_out else {}
        made.append(await Site(network, name, through(f"{door}:1"), label=name, **keys, **common).start())
    await asyncio.sleep(6)
    return made


def scatter(made):
    for seed, site in enumerate(made):
        site.value = site.value + value(seed)


def test_a_newcomer_learns_all_members_from_one_and_the_run_goes_on_when_that_one_dies():
    async def scene():
        a, b, c, d = await sites(Network(latency=0.01), "abcd")
        assert [site.island.status()["members"] for site in (a, d)] == [["b", "c", "d"], ["a", "b", "c"]]
        np.testing.assert_array_equal(d.value, value(ord("a")))
        a.kill(), c.kill()
        await asyncio.sleep(5)
        scatter([b, d])
        await asyncio.sleep(20)
        assert b.island.labels == d.island.labels == {"b": "b", "d": "d"}
        np.testing.assert_allclose(b.value, d.value, atol=1e-5)

    run(scene())


@pytest.mark.parametrize("is_large", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_islands_that_only_dial_out_take_their_share_and_know_of_each_other(is_large, monkeypatch):
    if is_large:
        monkeypatch.setattr(boxes, "LARGEST_MESSAGE", 8)

    async def scene():
        network = Network(latency=0.01)
        made = await sites(network, "abcde", dial_out="ce")
        assert network._answers.keys() == set("abd")
        scatter(made)
        before = np.array([site.island._node.stats.exchanged for site in made])
        mean = np.mean([site.value for site in made], 0)
        await asyncio.sleep(35)
        done = np.array([site.island._node.stats.exchanged for site in made]) - before
        assert min(done[[2, 4]]) > 0.7 * np.mean(done)
        for site in made:
            np.testing.assert_allclose(site.value, mean, atol=0.02)
            assert sorted(site.island.labels) == list("abcde")
            assert site.island.status()["errors"] == {}

    run(scene())


def test_an_island_whose_address_cannot_be_reached_is_treated_as_one_that_dials_out():
    async def scene():
        network = Network(latency=0.01)
        a = await Site(network, "a", through()).start(found=True)
        b = await Site(network, "b", through("a:1"), advertise="nowhere:1").start()
        scatter([a, b])
        await asyncio.sleep(10)
        np.testing.assert_allclose(a.value, b.value, atol=1e-5)
        assert (a.island.status()["members"], a.island.status()["addresses"]) == (["b"], {})

    run(scene())


@pytest.mark.parametrize("keys", [{"clock": {"a@1": 3.0, "b@1": 1.0}}, {}], ids=["an old checkpoint", "no disk"])
def test_a_founder_that_comes_back_takes_the_state_of_an_island_that_it_cannot_dial(keys):
    async def scene():
        network = Network(latency=0.01)
        a, b = await sites(network, "ab", dial_out="b")
        a.kill()
        await asyncio.sleep(30)
        b.value = value(7)
        again = await Site(network, "a", through()).start(found=True, **keys)
        assert again.island.status()["origin"].startswith("b, at its step")
        np.testing.assert_array_equal(again.value, value(7))

    run(scene())


def test_what_a_member_says_of_others_moves_nobody_adds_nobody_and_is_bounded():
    async def scene():
        a, b, c = await sites(Network(latency=0.01), "abc")
        node = c.island._node

        async def lie(conversation, head):
            invented = {f"x{number}-{node.training.steps}": "b:1" for number in range(2 * members.MAX_ISLANDS)}
            said = {"b": "c:1", "a": "c:1", "B!": "c:1", "d": ["c:1"], "e": "x" * 1000 + ":1"} | invented
            await conversation.send(node.hello() | {"members": said, "callers": said, "dials": True})

        node.handlers.add_answer("members", lie)
        await asyncio.sleep(4)
        assert a.island.status()["addresses"] == {"b": "b:1", "c": "c:1"}
        own = a.island._members
        assert max(len(own._hints), len(own._distant), len(own._polls) / 2) <= members.MAX_ISLANDS
        assert len(json.dumps(a.island.status())) < LONGEST_HEAD
        assert b.island._node.superseded_error is a.island._node.superseded_error is None

    run(scene())


# The end


def assert_one_mean(endings, mean, names):
    for ending in endings:
        assert ending.islands == tuple(names)
        np.testing.assert_array_equal(ending.params, endings[0].params)
        np.testing.assert_array_equal(ending.model_state["mean"], endings[0].model_state["mean"])
    np.testing.assert_allclose(endings[0].params, mean, atol=1e-6)


@pytest.mark.parametrize("dial_out", ["", "a", "ac"])
def test_all_end_with_the_same_bits_and_these_are_their_mean(dial_out):
    async def scene():
        made = await sites(Network(latency=0.05), "bac", dial_out)
        scatter(made)
        mean = np.mean([site.value for site in made], 0)
        await asyncio.sleep(1.5)  # so that exchanges are under way
        endings = await asyncio.gather(*(site.finish(after) for site, after in zip(made, (0, 2, 0.3), strict=True)))
        assert_one_mean(endings, mean, "abc")
        assert endings[0].missing == ()

    run(scene())


async def apart(network, **keys):
    roster = static({name: f"{name}:1" for name in "abc"})
    made = [Site(network, name, roster, **keys) for name in "abc"]
    for site in made:
        site.island._node.ledger.is_offered = lambda segment: False
    await asyncio.gather(*(site.start(clock={}) for site in made))
    await asyncio.sleep(3)
    return made


@pytest.mark.parametrize("late", range(3))
def test_nobody_waits_longer_than_stated_and_a_late_island_says_that_it_has_another_model(late):
    async def scene():
        made = await apart(Network(latency=0.01))
        slow = made.pop(late)
        began = asyncio.get_running_loop().time()
        endings = await asyncio.gather(*(site.finish(within=5.0) for site in made))
        assert 5.0 < asyncio.get_running_loop().time() - began < 7.0
        names = [site.island.name for site in made]
        assert_one_mean(endings, np.mean([site.value for site in made], 0), names)
        assert endings[0].missing == (slow.island.name,)
        alone = await slow.finish(within=5.0)
        assert (alone.islands, alone.missing) == ((slow.island.name,), tuple(names))
        np.testing.assert_array_equal(alone.params, slow.value)

    run(scene())


@pytest.mark.parametrize("trouble", ["the leader dies", "it has a NaN", "it is absurdly large"])
def test_the_others_end_with_their_mean_without_the_first(trouble):
    async def scene():
        network = Network(latency=0.01, rate=100.0, timeout=4.0)  # a model takes seconds
        a, *others = await apart(network)
        if trouble == "it is absurdly large":
            a, others = others[-1], [a, others[0]]
        a.value = a.value * {"it has a NaN": np.nan, "it is absurdly large": 1e6}.get(trouble, 1.0)
        leading = asyncio.create_task(a.finish())
        if trouble == "the leader dies":
            asyncio.get_running_loop().call_later(3.0, lambda: (leading.cancel(), network.dead.add("a")))
        endings = await asyncio.gather(*(site.finish() for site in others))
        assert_one_mean(endings, np.mean([site.value for site in others], 0), [site.island.name for site in others])

    run(scene())


async def ends_after(site, *pauses):
    """The loop is held up for each of `pauses`, with a step's `exchange` after each, and then finishes."""
    site.task.cancel()
    for seconds in pauses:
        await asyncio.sleep(seconds)
        with contextlib.suppress(LongAway):
            site.value = site.island.exchange(site.value, site.value)
    return await site.finish(within=5.0)


@pytest.mark.parametrize("slow", range(3))
def test_an_island_whose_last_steps_take_longer_than_patience_is_part_of_the_mean(slow):
    async def scene():
        made = await apart(Network(latency=0.01))
        mean = np.mean([site.value for site in made], 0)
        last = made.pop(slow)
        assert_one_mean(await asyncio.gather(ends_after(last, 12, 12), *map(ends_after, made)), mean, "abc")

    run(scene())


def test_an_island_that_hangs_is_waited_for_no_longer_than_stated():
    async def scene():
        hanging, *others = await apart(Network(latency=0.01))
        hanging.task.cancel()
        began = asyncio.get_running_loop().time()
        endings = await asyncio.gather(*(site.finish(within=0.25) for site in others))
        assert 15.0 < asyncio.get_running_loop().time() - began < 17.0
        assert_one_mean(endings, np.mean([site.value for site in others], 0), "bc")

    run(scene())


@pytest.mark.parametrize("after", [0.0, 0.2, 0.4, 0.6, 0.8])  # at any time between two readings of the roster
def test_a_peer_whose_address_has_just_changed_is_part_of_the_mean(after):
    async def scene():
        network, addresses = Network(latency=0.01), {"a": "a:1", "b": "b:1"}
        a, b = Site(network, "a", static(addresses)), Site(network, "b", roster := static(addresses))
        await asyncio.gather(a.start(clock={}), b.start(clock={}))
        roster.members = lambda: addresses | {"a": "before-its-restart:1"}
        await asyncio.sleep(3 + after)
        del roster.members
        mean = (a.value + b.value) / 2
        assert_one_mean(await asyncio.gather(a.finish(2.0), b.finish()), mean, "ab")

    run(scene())


def test_an_island_that_only_dials_out_may_miss_its_calls_at_the_end_for_a_while():
    async def scene():
        network = Network(latency=0.01)
        a, b = await sites(network, "ab", dial_out="b")
        network.parts = [{"a"}, {"b"}]
        asyncio.get_running_loop().call_later(15.0, network.parts.clear)
        endings = await asyncio.gather(a.finish(within=30.0), b.finish(20.0, within=30.0))
        assert_one_mean(endings, a.value, "ab")

    run(scene())


@pytest.mark.parametrize("stalled", range(3))
def test_an_island_that_stalled_until_the_end_takes_the_mean_and_does_not_move_it(stalled):
    async def scene():
        made = await apart(Network(latency=0.01), max_lag=20)
        behind = made.pop(stalled)
        endings = await asyncio.gather(ends_after(behind, 25), *(site.finish(20, within=5.0) for site in made))
        assert_one_mean(endings, np.mean([site.value for site in made], 0), [site.island.name for site in made])
        assert {(ending.late, ending.missing) for ending in endings} == {((behind.island.name,), ())}

    run(scene())


@pytest.mark.parametrize("is_cut_off", [False, True])
def test_an_island_that_stalled_must_join_again_before_it_offers_anything(is_cut_off):
    """If it is cut off, as a stopped process is, it hears of the others' progress only after its first call."""

    async def scene():
        network = Network(latency=0.01)
        a, b, _ = await apart(network, max_lag=8)
        b.task.cancel()
        network.parts = [{"a", "c"}, {"b"}] if is_cut_off else []
        await asyncio.sleep(9)
        if is_cut_off:
            network.parts = []
            b.island.exchange(b.value, b.value)
        await b.island._node.status("a")
        with pytest.raises(LongAway, match="call `join` again"):
            b.island.exchange(b.value, b.value)
        a.island._node.life.is_founder = True
        np.testing.assert_array_equal(await b.island.joined(b.value), a.value)
        endings = await asyncio.gather(a.finish(within=1.0), b.finish(within=1.0))
        assert endings[0].islands == ("a", "b")

    run(scene())


def test_islands_that_trained_on_through_a_partition_both_count():
    async def scene():
        network = Network(latency=0.01)
        a, b = await sites(network, "ab", max_lag=8)
        network.parts = [{"a"}, {"b"}]
        scatter([a, b])
        mean = (a.value + b.value) / 2
        await asyncio.sleep(20)
        network.parts = []
        assert_one_mean(await asyncio.gather(a.finish(40), b.finish(40)), mean, "ab")

    run(scene())


def test_islands_that_were_all_stopped_end_with_the_mean_of_all():
    async def scene():
        network = Network(latency=0.01)
        made = await apart(network)
        for site in made:
            site.task.cancel()
        network.stopped = set("abc")
        asyncio.get_running_loop().call_later(20.0, network.stopped.clear)
        endings = await asyncio.gather(*(ends_after(site, 22) for site in made))
        assert_one_mean(endings, np.mean([site.value for site in made], 0), "abc")

    run(scene())
