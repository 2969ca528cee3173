"""A state over several connections, and after a break. In virtual time, with pieces of 1 KiB."""

import asyncio
import collections

import numpy as np
import pytest

from crossover_jax import whole
from crossover_jax.islands import LinkError, static
from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.protocol.layout import Layout
from crossover_jax.islands.simulated import Network, SimulatedIsland, _SimulatedConversation
from crossover_jax.islands.transfer import boxes, handover
from crossover_jax.islands.transfer.state import Pieces, Receiver
from tests.islands.helpers import run

PIECE, NUM_PIECES = 1024, 100
STATE = {"w": np.arange(1.0, NUM_PIECES * PIECE // 4 + 1, dtype=np.float32), "step": 7}
FRESH = {"w": np.zeros_like(STATE["w"]), "step": 0}
PARAMS = {"x": np.zeros(1, np.float32)}


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr(boxes, "LARGEST_MESSAGE", PIECE // 4)
    monkeypatch.setattr(handover, "SMALLEST_BATCH", 4 * PIECE)
    monkeypatch.setattr(handover, "FAST_BYTES_PER_SECOND", 2 * PIECE)


@pytest.fixture
def sent(monkeypatch):
    """The connection and number of each piece that leaves. A connection carries `window` bytes a second."""

    class Sent(list):
        window = 4 * PIECE

    found, send = Sent(), _SimulatedConversation.send

    async def limited(self, head, *body):
        if "piece" in head:
            found.append((self, head["piece"]))
            await asyncio.sleep(PIECE / found.window * np.random.default_rng(len(found)).uniform(0.5, 1.5))
        await send(self, head, *body)

    monkeypatch.setattr(_SimulatedConversation, "send", limited)
    return found


async def nodes(network):
    """A donor whose loop hands over `STATE`, and a node that asks."""
    a, b = (Node(name, 1, Layout("model", "same"), network.transport(name), largest_batch=1 << 20) for name in "ab")
    b.links.members = {"a": await a.transport.serve(a.answer)}

    async def loop():
        while True:
            await asyncio.sleep(1.0)
            first, num_bytes = a.donor.next_order("state")
            if num_bytes:
                a.donor.deliver("state", first, Pieces(STATE).batch(first, num_bytes, list))

    async def without_thread(function, *args):
        return function(*args)

    b.blocking = without_thread
    a.loop = asyncio.create_task(loop())
    return a, b


def assert_whole(receiver):
    np.testing.assert_equal(receiver.like.placed(receiver.values), STATE)


@pytest.mark.parametrize(("window", "num_connections"), [(4 * PIECE, handover.CONNECTIONS), (PIECE, 1)])
def test_a_fast_link_gets_several_connections_and_each_piece_travels_once(window, num_connections, sent):
    sent.window, progress = window, []

    async def scene():
        a, b = await nodes(Network(latency=0.01))
        receiver = Receiver(Pieces(FRESH), progress=lambda *done: progress.append(done))
        await b.fetch("a", "state", receiver)
        assert_whole(receiver)
        seconds = asyncio.get_running_loop().time()
        await asyncio.sleep(5)
        assert (a.donor.active, a.donor.orders["state"]) == (0, [])
        return seconds

    seconds = run(scene())
    assert [number for _, number in sent] == list(range(NUM_PIECES))
    assert len({connection for connection, _ in sent}) == num_connections
    assert progress == [(PIECE * (n + 1), PIECE * NUM_PIECES) for n in range(NUM_PIECES)]
    assert (seconds < NUM_PIECES * PIECE / window / 2.5) == (num_connections > 1)  # of virtual time


def test_a_connection_whose_first_answer_is_lost_loses_no_piece(sent):
    async def scene():
        network, hellos = Network(latency=0.01), []
        network.loses = lambda head: "from" in head and "wait" in head and (hellos.append(head) or len(hellos) == 3)
        _, b = await nodes(network)
        receiver = Receiver(Pieces(FRESH))
        await b.fetch("a", "state", receiver)
        assert_whole(receiver)

    run(scene())
    assert len({connection for connection, _ in sent}) == handover.CONNECTIONS - 1


async def fetched_from_script(messages):
    """From a donor that says these heads, each with the piece of the number beside it."""
    batch = Pieces(STATE).batch(0, 1 << 30, list)

    async def answer(conversation, request):
        await conversation.send(a.hello() | {"ready": True, "first": 0} | batch.description | messages[0])
        for head, number in messages[1:]:
            await conversation.send(a.hello() | {"values": batch.values} | head, *batch.pieces[number])

    a, b = await nodes(Network(latency=0.01))
    a._answer_fetch = answer
    receiver = Receiver(Pieces(FRESH))
    receiver.begin(batch.description)
    await b.fetch("a", "state", receiver)


@pytest.mark.parametrize(
    ("messages", "sentence"),
    [
        ([{"first": 3}], "not in this protocol"),
        ([{}, ({"piece": 0}, 0), ({"piece": 0}, 0)], "piece 0 of state has come, and was not asked for"),
        ([{}, ({}, 0)], "piece None of state has come"),
        ([{}, ({"piece": [1]}, 0)], r"piece \[1\] of state has come"),
        ([{}, ({"piece": NUM_PIECES - 1}, 0)], "pieces are missing"),
    ],
)
def test_pieces_that_make_no_state_are_refused(messages, sentence):
    with pytest.raises(LinkError, match=sentence):
        run(fetched_from_script(messages))


@pytest.mark.parametrize(
    ("request_", "expected"),
    [
        *(({"first": first}, {"first": 0}) for first in (-1, 10**400, "3", 2.5)),
        ({"first": NUM_PIECES}, {"refused": f"it has no piece number {NUM_PIECES}"}),
        *(({"handover": number}, {"end": True}) for number in (0, [0], None)),
    ],
)
def test_a_request_for_what_is_not_there_is_answered(request_, expected):
    async def scene():
        _, b = await nodes(Network(latency=0.01))
        async with b.ask("a", "state", body=[b""], **request_) as (conversation, head):
            while not expected.items() <= head.items():
                head, _ = await conversation.receive()

    run(scene())


async def join_with_a_break(sent, donors, at_break, *, related=True, clock=None, state=STATE):
    """What a newcomer gets, if `at_break(network, donor)` happens after 60 pieces. The other donor has it negated."""
    network = Network(latency=0.01)
    roster = static({name: f"{name}:1" for name in [*donors, "new"]})
    islands = {
        name: SimulatedIsland(network, roster, name, like=PARAMS, cut=whole(), patience=5.0)
        for name in [*donors, "new"]
    }
    await asyncio.gather(*(islands[name].joined(state, {"old@1": 100}) for name in donors))
    for name in donors:
        islands[name]._node.life.is_founder = True  # and so a donor
        if related:
            islands[name]._node.lineage.relate(islands[donors[0]]._node.lineage.branches)
        else:  # as behind a partition
            network.parts.append({name, "new"})
            islands[name]._node.lineage.fork(name, {"old@1": 100}, is_restored=False)

    async def breaking():
        while len(sent) < 60:
            await asyncio.sleep(0.01)
        await at_break(network, sent[0][0].name)

    tasks = [asyncio.create_task(islands["new"].joined(FRESH, clock)), asyncio.create_task(breaking())]
    while not tasks[0].done():
        for name in set(donors) - network.dead:
            is_first = not sent or sent[0][0].name == name
            islands[name].exchange(PARAMS, state if is_first else state | {"w": -state["w"]})
        await asyncio.sleep(1.0)
    return tasks[0].result()


def outage(seconds):
    async def at_break(network, donor):
        network.parts = [{donor}]
        await asyncio.sleep(seconds)
        network.parts = []

    return at_break


async def death(network, donor):
    network.dead.add(donor)


@pytest.mark.parametrize("clock", [None, {"old@1": 1}], ids=["fresh", "from a stale checkpoint"])
@pytest.mark.parametrize("window", [PIECE, 4 * PIECE], ids=["one connection", "several"])
def test_a_broken_transfer_goes_on_where_it_stopped(window, clock, sent):
    sent.window = window
    np.testing.assert_equal(run(join_with_a_break(sent, "a", outage(3), clock=clock)), STATE)
    counts = collections.Counter(number for _, number in sent)
    assert {counts[number] for number in range(40)} == {1}
    assert max(counts.values()) == 2


def test_another_peer_gives_the_rest(sent):
    taken = run(join_with_a_break(sent, "ab", death))["w"]
    np.testing.assert_array_equal(np.abs(taken), STATE["w"])
    assert 0.4 < np.mean(taken > 0) <= 0.6


def test_the_state_of_an_unrelated_peer_is_taken_whole(sent):
    np.testing.assert_array_equal(run(join_with_a_break(sent, "ab", death, related=False))["w"], -STATE["w"])


def test_pieces_from_long_ago_are_fetched_again(sent):
    np.testing.assert_equal(run(join_with_a_break(sent, "a", outage(8.5))), STATE)
    assert [number for _, number in sent].count(0) == 2


def test_a_small_state_is_of_one_step_also_after_a_break(sent, monkeypatch):
    monkeypatch.setattr(handover, "SMALLEST_BATCH", NUM_PIECES * PIECE)
    np.testing.assert_array_equal(run(join_with_a_break(sent, "ab", death))["w"], -STATE["w"])
