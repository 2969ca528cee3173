"""Peer discovery without a shared roster: islands ask each other, and trust only those that answer by name."""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from typing import Any

from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.network.stream import Head, LinkError
from crossover_jax.islands.network.transport import Conversation
from crossover_jax.islands.protocol.heads import as_dict, is_address, is_island, is_label

MAX_ISLANDS = 256  # the maximum number of islands in each table and in an answer


class Members:
    """The table of peers that an island builds by regularly asking each known peer for its own peers.

    An address that a peer reports, its own or another's, is only a *hint*. An island becomes a *member* when it answers
    at that address with the certificate of its name. A hint never changes the address of a member that still answers.

    A *caller* is an island that connects but cannot be dialled, so it initiates all its exchanges. To ask a caller for
    its status or state, a peer answers its poll with "turn", and then sends a request on the same connection.

    The network's thread owns it. `settings` is what a newcomer is told about the run.
    """

    def __init__(self, node: Node, spawn: Callable[[Coroutine], asyncio.Task], settings: Any):
        self._address: str | None = None
        self._settings = settings
        self._node = node
        self._spawn = spawn
        self._hints: dict[str, str] = {}  # unconfirmed addresses, by name
        # The address of each island that has answered, and when it last did. The longest silent one comes first.
        self._known: dict[str, tuple[str, float]] = {}
        self._distant: dict[str, tuple[str, float]] = {}  # the callers of others: label, and when last heard of
        self._polls: dict[tuple[str | None, str], asyncio.Task] = {}
        self._silent: dict[str, str] = {}  # the last error, by address
        node.handlers.add_answer("members", self._answer)
        node.handlers.add_answer("settings", self._answer_settings)

    def advertise(self, address: str) -> None:
        """Tell peers from now on that they can dial this island there."""
        self._address = address

    async def poll(self, given: Mapping[str, str], seconds: float | None, *, learns: bool) -> dict[str, str]:
        """Ask the `given` islands, and with `learns` all known ones, for their peers. Return the errors by address.

        It waits for at most `seconds`; a slower answer counts at a later call.
        """
        targets: list[tuple[str | None, str]] = []  # (name, address); the name is None if it is not known yet
        if learns:
            targets += [(name, address) for name, (address, _) in self._known.items()]
            targets += self._hints.items()
        self._hints = {}
        answering = self.answering().values()
        for name, address in given.items():
            if name != address:
                targets.append((name, address))
            elif address not in answering and address != self._address:
                targets.append((None, address))
        self._polls = {target: task for target, task in self._polls.items() if not task.done()}
        for target in targets:
            if target not in self._polls and len(self._polls) < 2 * MAX_ISLANDS:
                self._polls[target] = self._spawn(self._ask(*target))
        if self._polls:
            await asyncio.wait(self._polls.values(), timeout=seconds)
        self._silent = {address: self._silent[address] for _, address in targets if address in self._silent}
        return {address: why for address, why in self._silent.items() if address in given.values()}

    def answering(self) -> dict[str, str]:
        """Return the addresses of the islands that have answered within `patience`."""
        return self._recent(self._known)

    def labels(self) -> dict[str, str]:
        """Return the label of every other island that is there, also of those that neither side can dial."""
        node = self._node
        near = node.links.peers
        return self._recent(self._distant) | {name: node.labels[name] for name in near if name in node.labels}

    def _recent(self, table: Mapping[str, tuple[str, float]]) -> dict[str, str]:
        """Return the values of the table's entries that were updated within `patience` seconds."""
        oldest = asyncio.get_running_loop().time() - self._node.patience
        return {name: value for name, (value, updated_at) in table.items() if updated_at >= oldest}

    async def _ask(self, name: str | None, address: str) -> None:
        """Ask one island for its peers, and then answer its own request if it has one waiting."""
        node = self._node
        try:
            async with node.ask(
                name or address, "members", None if name else address, at=address, address=self._address
            ) as (conversation, head):
                self._learn(head, address)
                if head.get("turn") is True:
                    await self._answer_reverse_request(conversation, (name, address))
        except LinkError as error:
            self._silent[address] = str(error)
        else:
            self._silent.pop(address, None)

    async def _answer_reverse_request(self, conversation: Conversation, target: tuple[str | None, str]) -> None:
        """Answer a request on a connection that this island has opened, because the peer cannot dial it."""
        self._polls.pop(target, None)  # sending a state may take hours, and polling must go on
        await self._node.answer(conversation)

    def _learn(self, head: Head, address: str) -> None:
        """Record that a peer answers at `address`, and keep the addresses that it lists as hints."""
        node = self._node
        name = head["from"]
        if name == node.name or not is_island(name):
            return
        now = asyncio.get_running_loop().time()
        _insert_bounded(self._known, name, (address, now))
        node.links.record_reachability(name, head.get("dials") is True)
        answering = self.answering()
        for other, where in list(as_dict(head.get("members")).items())[:MAX_ISLANDS]:
            if is_island(other) and is_address(where) and other != node.name and other not in answering:
                _insert_bounded(self._hints, other, where)
        for other, label in list(as_dict(head.get("callers")).items())[:MAX_ISLANDS]:
            if is_island(other) and is_label(label) and other != node.name:
                _insert_bounded(self._distant, other, (label, now))

    async def _answer(self, conversation: Conversation, head: Head) -> None:
        """Tell a peer which islands this one knows, and lend its connection to a request that waits for it."""
        node = self._node
        links = node.links
        name = head["from"]
        members = dict(list(links.members.items())[:MAX_ISLANDS])
        callers = {caller: node.labels.get(caller, "") for caller in links.callers}
        reply = node.hello() | {"members": members, "callers": callers, "dials": name in links.members}
        lend_connection = None
        if is_island(name) and name != node.name:
            if is_address(head.get("address")) and head["address"] != self.answering().get(name):
                _insert_bounded(self._hints, name, head["address"])
            links.record_call(name, asyncio.get_running_loop().time())
            lend_connection = node.find_waiting_request(name)
        await conversation.send(reply | {"turn": lend_connection is not None})
        if lend_connection is not None:
            await lend_connection(conversation)

    async def _answer_settings(self, conversation: Conversation, head: Head) -> None:
        """Send a newcomer the run's settings."""
        del head
        await conversation.send(self._node.hello() | {"settings": self._settings})


def _insert_bounded(table: dict[str, Any], name: str, value: Any) -> None:
    """Insert an entry as the newest, and drop the oldest of too many: anybody can invent names."""
    table.pop(name, None)
    table[name] = value
    if len(table) > MAX_ISLANDS:
        del table[next(iter(table))]
