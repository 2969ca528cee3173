"""A message of outer steps that has the wrong length, version or size is refused and named, and changes nothing."""

import asyncio
import contextlib
import json
import struct
import zlib

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crossover_jax.islands import Diloco, LinkError
from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.network import stream
from crossover_jax.islands.network.transport import Tcp
from crossover_jax.islands.outer import messages
from crossover_jax.islands.outer.sizes import MOST_MEANS
from crossover_jax.islands.simulated import Network
from tests.islands.helpers import run
from tests.islands.outer_runs import Run


class Tampering(Network):
    """`change(head, body)` rewrites what island b sends; the head of a body is that of the message before it."""

    change = None

    def begin(self, answer, conversation):
        for side in conversation, conversation.other:
            if side.name == "b":
                side.send = self._tampered(side.send)
        super().begin(answer, conversation)

    def _tampered(self, send):
        last = {}

        async def tampered(head, *body):
            last.update(head)
            if self.change is not None:
                head, body = self.change(head, body, "replies" in last)
            await send(head, *body)

        return tampered


def in_bodies(function, *, of_means):
    def change(head, body, is_mean):
        return head, [function(np.array(part)) for part in body] if is_mean == of_means else body

    return change


def in_heads(**fields):
    return lambda head, body, _: (head | fields if fields.keys() <= head.keys() else head, body)


def scaled(factor):
    return lambda message: (message.view(np.float32) * np.float32(factor)).view(np.uint8)


@pytest.mark.parametrize(
    ("change", "named"),
    [
        (in_bodies(lambda x: x[:-1], of_means=False), "1 changes must have 36 bytes, got 35"),
        (in_bodies(lambda x: np.tile(x, 2), of_means=False), "72 bytes where 36 were expected"),
        (in_bodies(scaled(1e9), of_means=False), "a change must be finite and at most 100 times as large"),
        (in_bodies(scaled(np.nan), of_means=False), "a change must be finite"),
        (in_bodies(lambda x: x[:-1], of_means=True), "means must have 36 bytes each, got 35"),
        (in_bodies(scaled(1e9), of_means=True), "a mean must be finite and at most 100 times as large"),
        (in_heads(protocol=2), "protocols 2 and"),
        (in_heads(request=[3, [[7, None, 0, None]]]), "an offer must have one of 1 rows"),
        (in_heads(request=[3, [[0, None, 0, {"b": "all"}]]]), "work must be numbers of samples by name"),
        (in_heads(replies=[[[99, 1, 0, ""], [[-5, 1, False, [{}, {}], 0]]]]), "a mean must lead to a later version"),
        (in_heads(replies=[[[99, 1, 0, ""], [[99, 1, False, [{}, {"a": 1}], 0]]]]), "a receipt must have a tick"),
    ],
)
def test_a_bad_message_is_named_and_not_applied(change, named, caplog):
    async def scene():
        islands = Run("ab", algorithm=Diloco(every=8, wire=None), network=Tampering(latency=0.01))
        await islands.begin("ab")
        await asyncio.sleep(40)
        islands.network.change = change
        await asyncio.sleep(30)
        assert np.abs(islands["a"].params["w"]).max() < 0.5
        islands.network.change = None
        await asyncio.sleep(60)
        assert await islands.agrees()

    run(scene())
    assert any(line.startswith("a, exchange with b") and named in line for line in caplog.messages), caplog.messages


def test_a_change_from_another_version_is_not_counted():
    def older(head, body, _):
        if "request" in head:
            tick, offers = head["request"]
            head = head | {"request": [tick, [x._replace(stamp=x.stamp._replace(digest=1, work=0)) for x in offers]]}
        return head, body

    class Listening(Tampering):
        def loses(self, head):
            if head.get("from") == "a":
                counted.extend("b" in work for _, means in head.get("replies", ()) for *_, (work, _), _ in means)
            return False

    async def scene(change):
        islands = Run("ab", network=Listening(latency=0.01))
        islands.network.change = change
        await islands.begin("ab")
        await asyncio.sleep(20)

    for change, expected in (None, True), (older, False):
        counted = []
        run(scene(change))
        assert any(counted) == expected


def test_an_island_is_not_given_up_because_its_second_host_knows_nothing_of_outer_steps():
    async def scene(host):
        islands = Run("ab")
        await islands.begin("ab")
        await asyncio.sleep(5)
        a, b = (islands[name].island for name in "ab")
        other = Node("b", b._node.life.incarnation, b._node.layout, b._node.transport, host=host)
        a._node.hear(other.hello())
        return a._exchange._background.present

    assert run(scene(host=1)) == ["a", "b"]
    assert run(scene(host=0)) == ["a"]


def test_means_that_wait_take_bounded_memory():
    async def scene():
        islands = Run("ab", shapes={"w": (64, 128)})
        await islands.begin("ab")
        await islands["b"].stop()  # its loop takes no more means
        await asyncio.sleep(200)
        return islands["b"]

    trainer = run(scene())
    assert trainer.island.status()["tick"] > 8 * 2 * MOST_MEANS
    kept = sum(mean.message.nbytes for part in trainer.replica for mean in part.means)
    assert 0 < kept <= 4 * 64 * 128 / 2
    assert not trainer.island._exchange._background._rounds._rounds


JSON = st.recursive(
    st.none() | st.booleans() | st.integers(-2, 3) | st.floats() | st.sampled_from(["", "a", 10**400]),
    lambda inner: st.lists(inner, max_size=5),
)


@settings(max_examples=300, deadline=None, derandomize=True)
@given(said=JSON, size=st.integers(0, 9))
def test_whatever_a_peer_says_raises_nothing_but_a_link_error(said, size):
    stamp = messages.parse_stamp([0, 1, 0, "a"])
    for read in (
        lambda: messages.parse_request({"request": said}, 2),
        lambda: messages.parse_request({"request": [0, [said]]}, 2),
        lambda: messages.parse_replies([said], [stamp], bytearray(size), 4),
        lambda: messages.parse_replies([[list(stamp), [said]]], [stamp], bytearray(size), 4),
        lambda: messages.parse_ledger([{"a": said}, {}]),
        lambda: messages.parse_ledger([{}, {"a": said}]),
        lambda: [messages.parse_outer_status({"outer": said})],
    ):
        with contextlib.suppress(LinkError):
            assert read() is not None


def test_heads_are_deflated_from_the_first_outer_step_on_and_cannot_explode():
    head = {"from": "a", "figures": {f"figure {i}": i * 1.1 for i in range(30)}}

    async def scene():
        heard, errors = [], asyncio.Queue()

        async def answer(conversation):
            try:
                heard.append((await conversation.receive())[0])
            except LinkError as error:
                errors.put_nowait(str(error))
                raise
            await conversation.send({})

        server, client = Tcp("127.0.0.1:0", tls=None), Tcp("127.0.0.1:0", tls=None)
        address, sizes = await server.serve(answer), []
        for do in "status", "status", "outer", "outer", "status":
            before = sum(client.sent_bytes.values())
            async with client.connect(address, None) as conversation:
                await conversation.send(head | {"do": do})
                await conversation.receive()
            sizes.append(sum(client.sent_bytes.values()) - before)
            assert heard[-1] == head | {"do": do}
        _, writer = await asyncio.open_connection(*address.split(":"))
        bomb = zlib.compress(json.dumps({"x": " " * 10**7}).encode(), wbits=-15)
        writer.write(struct.pack("!IQ", stream.DEFLATED_BIT + len(bomb), 0) + bomb)
        error = await errors.get()
        writer.close()
        await client.close()
        await server.close()
        return sizes, error

    sizes, error = asyncio.run(scene())
    assert sizes[0] == sizes[1] == 12 + len(json.dumps(head | {"do": "status"}))
    assert max(sizes[3:]) < sizes[0] / 10
    assert "inflates to more than" in error
