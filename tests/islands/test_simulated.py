"""Whole islands in virtual time."""

import asyncio
import re

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from crossover_jax import whole
from crossover_jax.islands import LinkError, LongAway, NoState, Superseded, static
from crossover_jax.islands.simulated import Network, SimulatedIsland
from crossover_jax.islands.transfer.state import Pieces, Receiver
from tests.islands.helpers import run

ROSTER = static({"a": "a:1", "b": "b:1"})


def tree(value):
    return {"w": jnp.full(8, value, jnp.bfloat16), "none": jnp.zeros((0, 4))}


def module(value):
    """An Equinox module, which has functions among its leaves."""
    made = eqx.nn.MLP(2, 1, 4, 1, key=jax.random.key(0))
    return jax.tree.map(lambda x: jnp.full_like(x, value) if eqx.is_array(x) else x, made)


def island(network, name, incarnation=1, *, roster=ROSTER, like=None, **keys):
    like = tree(0.0) if like is None else like
    made = SimulatedIsland(network, roster, name, like=like, cut=whole(), patience=5.0, **keys)
    made._node.life.incarnation = incarnation  # as from the clock of its machine
    network._answers.setdefault(name, made._node.answer)  # its process runs, and will join
    return made


async def steps(islands, values, count=5):
    for _ in range(count):
        values = [one.exchange(value, value) for one, value in zip(islands, values, strict=True)]
        await asyncio.sleep(1.0)
    return values


async def joined_beside(other, value, newcomer, own, *, compiles=0.0, **keys):
    """What the newcomer begins with, while the other one trains; its first step `compiles` for some seconds."""
    joining = asyncio.create_task(newcomer.joined(own, **keys))
    async with asyncio.timeout(60.0):
        await asyncio.sleep(compiles)
        while not joining.done():
            await steps([other], [value], 1)
    return joining.result()


@pytest.mark.parametrize("tree", [tree, module], ids=["bfloat16 and leaves without elements", "an Equinox module"])
def test_any_model_is_joined_with_and_averaged(tree):
    async def scene():
        network = Network(latency=0.01)
        a, b = (island(network, name, like=tree(0.0)) for name in "ab")
        one = await a.joined(tree(1.0), found=True)
        taken = await joined_beside(a, one, b, tree(3.0))
        return taken, await steps([a, b], [one, tree(3.0)])

    taken, found = run(scene())
    for value, expected in (taken, 1.0), (found[0], 2.0), (found[1], 2.0):
        assert eqx.tree_equal(value, tree(expected))


@pytest.mark.parametrize(
    ("keys", "begins"),
    [({"advertise": "a:1"}, {"found": True}), ({}, {"clock": {f"a@{life}": 64.0 for life in range(1, 200)}})],
    ids=["it advertises an address", "it has the last checkpoint"],
)
def test_a_newcomer_takes_the_state_and_the_clock_of_the_only_other_island(keys, begins):
    async def scene():
        network = Network(latency=0.01)
        a, b = island(network, "a", **keys), island(network, "b")
        one = await a.joined(tree(1.0), **begins)
        taken = await joined_beside(a, one, b, tree(3.0), compiles=20.0)
        assert b.clock == a.clock > 0
        return taken

    np.testing.assert_array_equal(run(scene())["w"], tree(1.0)["w"])


@pytest.mark.parametrize("what", ["the state", "the parameters"])
def test_who_publishes_less_often_than_patience_hands_over_nevertheless(what):
    async def scene():
        network = Network(latency=0.01)
        a, b, observer = island(network, "a", every=16), island(network, "b"), island(network, "c")
        value = await a.joined(tree(1.0), found=True)
        await steps([a], [value], 16 + 8)  # 8 s after a publication, and patience is 5 s
        if what == "the state":
            await joined_beside(a, value, b, tree(3.0))
            return b.status()["origin"]
        observer._node.patience = 600.0  # as in `gather_mean`
        stepping = asyncio.create_task(steps([a], [value], 16))
        head = await observer._node.fetch("a", "params", Receiver(Pieces(a._payload.shapes)), "a:1")
        await stepping
        return f"a, at its step {head['steps']}"

    assert run(scene()) in ("a, at its step 32", "a, at its step 48")


def test_who_finds_only_another_model_has_found_nothing_to_begin_with():
    async def scene():
        network, other = Network(latency=0.01), {"w": jnp.ones(9)}
        a, b = island(network, "a", like=other), island(network, "b")
        await a.joined(other, clock={})
        with pytest.raises(NoState, match=r"from nobody \(a: it has another model: names, shapes or dtypes"):
            await joined_beside(a, other, b, tree(3.0))
        assert b.clock == 0.0

    run(scene())


def test_a_state_with_one_more_leaf_is_refused_and_not_asked_for_again():
    async def scene():
        network = Network(latency=0.01)
        a, b = (island(network, name) for name in "ab")
        one = await a.joined(tree(1.0), found=True)
        with pytest.raises(ValueError, match="the state of island 'a' must have this one's names, shapes and dtypes"):
            await joined_beside(a, one, b, {**tree(3.0), "more": jnp.ones(3)})

    run(scene())


def test_a_newcomer_takes_no_room_on_the_devices_of_its_donor():
    async def scene():
        a, value = island(Network(), "a", roster=static({})), tree(1.0)
        large = jnp.arange(12345.0)
        await a.joined((value, large), found=True)
        waiting = a._node.donor._order("state", 0, 0)
        a.exchange(value, (value, large))
        assert sum(x.shape == large.shape for x in jax.live_arrays()) == 1
        large.delete()  # as the next step does, if the state is donated
        (arrays,) = (await waiting).pieces
        np.testing.assert_array_equal(arrays[-1], np.arange(12345.0))

    run(scene())


class HttpError(Exception):
    """As in the clients of buckets: no `OSError`."""


class Bucket(static):
    """A roster of which some calls fail."""

    failing = frozenset()

    def reach(self, call):
        if call in self.failing:
            raise HttpError(call)

    def members(self):
        self.reach("members")
        return super().members()

    def announce(self, *args):
        self.reach("announce")

    def withdraw(self, *args):
        self.reach("withdraw")


class Addresses(Bucket):
    """A roster without names, as that of a DNS name."""

    def members(self):
        return {address: address for address in super().members().values()}


def test_an_island_goes_on_while_its_roster_is_away_and_can_join_once_it_is_back():
    async def scene():
        roster = Bucket({})
        a = island(Network(latency=0.01), "a", roster=roster)
        roster.failing = {"announce"}
        with pytest.raises(HttpError):
            await a.joined(tree(1.0), found=True)
        roster.failing = {}
        values = [await a.joined(tree(1.0), found=True)]
        roster.failing = {"members"}
        values = await steps([a], values)
        assert a.status()["errors"]["roster"] == "HttpError: members"
        roster.failing = {}
        await steps([a], values)
        assert "roster" not in a.status()["errors"]
        roster.failing = {"withdraw"}
        await a.left()

    run(scene())


@pytest.mark.parametrize(("seconds", "origin"), [(1.0, "a, at its step"), (100.0, "a checkpoint")])
def test_who_has_a_checkpoint_waits_for_a_roster_that_is_away_but_not_for_ever(seconds, origin):
    async def scene():
        network, roster = Network(latency=0.01), Bucket(ROSTER.members())
        a, b = island(network, "a"), island(network, "b", roster=roster)
        one = await a.joined(tree(1.0), found=True)
        roster.failing = {"members"}
        asyncio.get_running_loop().call_later(seconds, setattr, roster, "failing", {})
        await joined_beside(a, one, b, tree(3.0), clock={"a@1": 1.0})
        assert b.status()["origin"].startswith(origin)

    run(scene())


@pytest.mark.parametrize("kind", [Bucket, Addresses])
@pytest.mark.parametrize("trouble", ["a partition", "the roster is away"])
def test_who_may_found_begins_no_run_that_has_delivered_something(trouble, kind):
    async def scene():
        network, roster = Network(latency=0.01), kind(ROSTER.members())
        a, b = island(network, "a"), island(network, "b", roster=roster)
        [one] = await steps([a], [await a.joined(tree(1.0), found=True)])

        def end():
            network.parts, roster.failing = [], {}

        asyncio.get_running_loop().call_later(3.0, end)
        if trouble == "a partition":
            network.parts = [{"a"}, {"b"}]
        else:
            roster.failing = {"members"}
        return await joined_beside(a, one, b, tree(3.0), found=True)

    np.testing.assert_array_equal(run(scene())["w"], tree(1.0)["w"])


def test_a_checkpoint_is_not_given_up_for_a_second_run():
    """All machines of a run were lost. The founder comes back first, without its disk, then who has a checkpoint."""

    async def scene():
        network = Network(latency=0.01)
        a, b, again = island(network, "a", 3), island(network, "b"), island(network, "a", 4)
        network.dead.add("b")
        began = asyncio.get_running_loop().time()
        one = await a.joined(tree(1.0), found=True)
        assert asyncio.get_running_loop().time() - began > a.patience  # b might have known of the run
        await steps([a], [one])
        network.dead.clear()
        with pytest.raises(NoState, match="'a' has begun a second run, which the checkpoint of island 'b' is no part"):
            await b.joined(tree(2.0), clock={"b@0": 64.0, "a@1": 64.0})
        a.kill()
        b = island(network, "b", 2)
        two = await b.joined(tree(2.0), clock={"b@0": 64.0, "a@1": 64.0})
        taken = await joined_beside(b, two, again, tree(1.0), found=True)
        assert again.clock == b.clock > 64
        return taken

    np.testing.assert_array_equal(run(scene())["w"], tree(2.0)["w"])


def test_a_run_that_died_before_others_had_its_state_can_begin_again():
    async def scene():
        network = Network(latency=0.01)
        a, b, again = island(network, "a"), island(network, "b"), island(network, "a", 2)
        diverged = await a.joined(tree(np.nan), found=True)
        waiting = asyncio.create_task(b.joined(tree(3.0)))
        await steps([a], [diverged], 3)  # b hears the clock, and does not take the state
        a.kill()
        one = await again.joined(tree(1.0), found=True)
        assert again.status()["origin"] == "the run's seed"
        assert again.clock == 0.0
        with pytest.raises(NoState):
            await waiting
        newer = island(network, "b", 2)
        await joined_beside(again, one, newer, tree(3.0))
        assert newer.clock == again.clock

    run(scene())


@pytest.mark.parametrize("found", [None, True])
def test_an_island_whose_loop_has_ended_gives_nothing_and_keeps_nobody_waiting(found):
    async def scene():
        network = Network(latency=0.01)
        a, b, observer = (island(network, name) for name in ("a", "b", "c"))
        await steps([a], [await a.joined(tree(1.0), found=True)])
        observer._node.patience = 600.0
        async with asyncio.timeout(60.0):
            with pytest.raises(LinkError, match="its loop has not called `exchange` for 5 s"):
                await observer._node.fetch("a", "params", Receiver(Pieces(a._payload.shapes)), "a:1")
            with pytest.raises(NoState, match=re.escape("(a: its training loop has not called `exchange` for 5 s)")):
                await b.joined(tree(3.0), found=found)

    run(scene())


def test_islands_that_were_all_away_at_once_go_on_from_their_own_states():
    async def scene():
        network = Network(latency=0.01)
        a, b = (island(network, name) for name in "ab")
        one = await a.joined(tree(1.0), found=True)
        await joined_beside(a, one, b, one)
        await steps([a, b], [one, one])
        network.stopped = {"a", "b"}  # as when the whole cluster is suspended
        await asyncio.sleep(20.0)
        network.stopped = set()
        for stopped in (a, b):
            with pytest.raises(LongAway):
                stopped.exchange(one, one)
        async with asyncio.timeout(1.0):
            own = await asyncio.gather(a.joined(tree(5.0)), b.joined(tree(7.0)))
        return own, await steps([a, b], own)

    own, found = run(scene())
    for value, expected in zip([*own, *found], (5.0, 7.0, 6.0, 6.0), strict=True):
        np.testing.assert_array_equal(value["w"], tree(expected)["w"])


def test_the_hosts_of_an_island_that_has_moved_are_asked_for_again():
    async def scene():
        network = Network(latency=0.01)
        a, b, moved = island(network, "a"), island(network, "b"), island(network, "b", 2)
        a._hosts.count, a._hosts.index = 2, 1
        await b.joined(tree(1.0), clock={})
        b._node.life.hosts = ["b:1", "old:1"]
        await a._look_around()
        assert a._node.links.members == {"b": "old:1"}
        b.kill()
        await moved.joined(tree(1.0), clock={})
        moved._node.life.hosts = ["b:1", "new:1"]
        await a._open({})
        await moved._node.status("a")  # its exchanges work, so the old address shows no error
        await a._look_around()
        assert a._node.links.members == {"b": "new:1"}

    run(scene())


def test_a_wrong_address_in_the_roster_hides_no_other_island():
    async def scene():
        network, roster = Network(latency=0.01), static({"b": "b:1", "c": "d:1", "e": "e:1"})
        a, b, d = (island(network, name, roster=roster) for name in "abd")
        for other in (b, d):
            other._node.life.hosts = [f"{other.name}:1", f"{other.name}:2"]
        a._hosts.count, a._hosts.index = 2, 1
        assert (await a._look_around()).keys() == {"e"}  # nobody is there
        assert a._node.links.members["b"] == "b:2"

    run(scene())


def test_an_island_that_starts_again_with_a_clock_that_is_behind_is_the_newer_one():
    async def scene():
        network = Network(latency=0.01)
        a, b, again = island(network, "a"), island(network, "b", 700), island(network, "b", 400)
        one = await a.joined(tree(1.0), found=True)
        await joined_beside(a, one, b, one)
        b.kill()
        await joined_beside(a, one, again, one)
        await steps([a, again], [one, one])
        return again

    again = run(scene())
    assert again.life == "b@701"
    assert again._node.stats.exchanged > 0


def test_who_joins_again_after_a_long_stop_does_not_end_the_newer_process_of_its_name():
    async def scene():
        network = Network(latency=0.01)
        a, older, newer = island(network, "a"), island(network, "b", 400), island(network, "b", 700)
        one = await a.joined(tree(1.0), found=True)
        await joined_beside(a, one, older, one)
        await steps([a, older], [one, one])
        network.stopped.add("b")
        await steps([a], [one], 10)
        network.stopped.clear()
        await joined_beside(a, one, newer, one)
        await steps([a, newer], [one, one])
        with pytest.raises(LongAway):
            older.exchange(one, one)
        await joined_beside(a, one, older, one)
        await steps([a, newer], [one, one])
        with pytest.raises(Superseded):
            await steps([older], [one])

    run(scene())


@pytest.mark.parametrize("fault", ["a deleted array", "another kind of leaf"])
def test_a_state_that_cannot_be_copied_is_the_newcomers_error_and_not_the_donors(fault):
    async def scene():
        network = Network(latency=0.01)
        a, b = (island(network, name) for name in "ab")
        one = await a.joined(tree(1.0), found=True)
        state = tree(1.0)
        if fault == "a deleted array":
            state["w"].delete()
        else:
            state["w"] = object()
        joining = asyncio.create_task(b.joined(tree(3.0)))
        for _ in range(3):
            a.exchange(one, state)
            await asyncio.sleep(1.0)
        assert "its state could not be copied" in b.status()["errors"]["a"]
        await steps([a], [one])
        return await joining

    np.testing.assert_array_equal(run(scene())["w"], tree(1.0)["w"])


def test_a_step_that_takes_longer_than_patience_is_no_absence():
    async def scene():
        network = Network(latency=0.01)
        a, b = (island(network, name) for name in "ab")
        values = await asyncio.gather(a.joined(tree(1.0), clock={}), b.joined(tree(3.0), clock={}))
        for _ in range(4):
            for i, one in enumerate((a, b)):
                values[i] = one.exchange(values[i], values[i])
                await asyncio.sleep(4 * a.patience)
        return values

    for value in run(scene()):
        np.testing.assert_array_equal(value["w"], tree(2.0)["w"])


@pytest.mark.parametrize("case", ["connected", "cut off", "cut off, second hand", "cut off, twice", "saved by 0.9"])
@pytest.mark.parametrize("founder_steps", [0, 20])
def test_a_checkpoint_from_before_the_founders_first_step_is_of_its_run(case, founder_steps):
    """The founder hands over its state while it waits, and still compiles when the other one saves and is killed."""

    async def scene():
        network, roster = Network(latency=0.01), static({name: f"{name}:1" for name in "abc"})
        a, b, c = (island(network, name, roster=roster) for name in "abc")

        async def hand_over(donor, newcomer):
            joining = asyncio.create_task(newcomer.joined(tree(3.0)))
            while not joining.done():
                donor.exchange(one, one, delivered=0)
                await asyncio.sleep(0.5)
            assert newcomer.status()["origin"].startswith(f"{donor.name}, at its step")

        one = await a.joined(tree(1.0), found=True)
        await hand_over(a, c if "second hand" in case else b)
        if "cut off" in case:
            network.parts = [{"a"}, {"b", "c"}]
        if "second hand" in case:
            await hand_over(c, b)
        c.kill()
        await steps([b], [one], 3)
        b.kill()
        if "twice" in case:
            b, counts = island(network, "b", 2), b.counts
            await b.joined(one, counts)
            b.kill()
        counts = {"b@1": 3.0} if case == "saved by 0.9" else b.counts
        assert sum(counts.values()) == 3

        network.parts = []
        await steps([a], [one], founder_steps)
        again = island(network, "b", 3)
        if founder_steps:
            return await joined_beside(a, one, again, tree(2.0), clock=counts)
        return await again.joined(tree(2.0), counts)

    np.testing.assert_array_equal(run(scene())["w"], tree(1.0 if founder_steps else 2.0)["w"])  # the newer state


@pytest.mark.parametrize("how", ["gossip", "a leader's average", "a spread average"])
@pytest.mark.parametrize(("theirs", "expected"), [(0.5, 0.25), (1e9, 0.0), (np.inf, 0.0)])
def test_parameters_that_are_all_zero_are_averaged_with_plausible_ones_only(how, theirs, expected, monkeypatch):
    if how == "a spread average":
        monkeypatch.setattr("crossover_jax.islands.lifecycle.ending.SMALL_MODEL_BYTES", 0)

    async def scene():
        network = Network(latency=0.01)
        a, b = island(network, "a"), island(network, "b")
        zeros = await a.joined(tree(0.0), found=True)
        await joined_beside(a, zeros, b, zeros)
        if how == "gossip":
            ours, _ = await steps([a, b], [zeros, tree(theirs)])
        else:
            ending, _ = await asyncio.gather(a.finished(zeros), b.finished(tree(theirs)))
            ours = ending.params
        assert bool(a.status()["counts"].get("failed")) == (expected == 0)
        return ours

    np.testing.assert_array_equal(run(scene())["w"], tree(expected)["w"])
