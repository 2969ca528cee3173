"""Outer steps in the network's thread. They go on while the training loop compiles, evaluates or has finished."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from crossover_jax.islands.membership.node import Answer, Node
from crossover_jax.islands.network.stream import Head, LinkError
from crossover_jax.islands.network.transport import Conversation
from crossover_jax.islands.outer.arithmetic import Arithmetic
from crossover_jax.islands.outer.messages import is_tick
from crossover_jax.islands.outer.peers import Peers
from crossover_jax.islands.outer.repairs import Repairs
from crossover_jax.islands.outer.replica import Part, Replica
from crossover_jax.islands.outer.rounds import Rounds
from crossover_jax.islands.outer.schedule import Departure, Schedule
from crossover_jax.islands.outer.sender import Sender, Snapshot
from crossover_jax.islands.outer.updates import Updates
from crossover_jax.islands.protocol.heads import is_island

HOLD = 2  # usual steps, for which a segment that is due waits for the training loop


class Background:
    """Connects the parts of the protocol to a node. `spawn` makes a task, whose failure the training loop hears of."""

    def __init__(
        self,
        node: Node,
        schedule: Schedule,
        replica: Replica,
        arithmetic: Arithmetic,
        spawn: Callable[[Coroutine], Any],
        *,
        pause: float,
        timeout: float,
    ):
        self.called_at = -float("inf")  # when the training loop last called
        self.updates = Updates(node, arithmetic, replica)
        self._node = node
        self._schedule = schedule
        self._replica = replica
        self._spawn = spawn
        self._pause = pause
        self._peers = Peers(node, pause)
        self._rounds = Rounds(
            node, self._peers, replica, arithmetic, self.updates, remind=self._remind, keep_alive=min(1.0, timeout / 2)
        )
        self._sender = Sender(node, self._peers, replica, arithmetic, self.updates, self._rounds)
        self._repairs = Repairs(node, replica, arithmetic, self.updates)
        self._greeting: set[str] = set()
        self._reminders: dict[str, list[Part]] = {}  # by peer
        self._has_ticked = asyncio.Event()
        node.answers["outer"] = self._if_taking_part(self._rounds.answer)
        node.answers["repair"] = self._if_taking_part(self._repairs.answer)
        node.answers["greet"] = self._answer_greeting
        node.listeners.append(self._hear)
        node.more_hello = self._hello

    @property
    def _takes_part(self) -> bool:
        return not self._node.is_joining and not self._node.lineage.overtaken_by

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._stand_in())
            while True:
                for peer in self._node.living() if self._takes_part else ():
                    if not self._peers.is_present(peer) and peer not in self._greeting:
                        self._greeting.add(peer)
                        group.create_task(self._greet(peer))
                self._repair()
                await asyncio.sleep(self._pause)

    async def send(self, departure: Departure, snapshot: Snapshot | None) -> None:
        """Take part in the outer step of a segment that is due."""
        try:
            await self._sender.send(departure, snapshot)
        finally:
            self._schedule.arrive(departure.tick % self._schedule.every)
        self._repair()

    def _repair(self) -> None:
        for donor in self._repairs.new_donors():
            self._spawn(self._fetch(donor))

    async def _fetch(self, donor: str) -> None:
        await self._repairs.fetch(donor)
        self._repair()

    def _remind(self, peer: str, part: Part) -> None:
        if peer not in self._reminders:
            self._spawn(self._compare(peer))
        self._reminders.setdefault(peer, []).append(part)

    async def _compare(self, peer: str) -> None:
        await asyncio.sleep(self._pause / 100)  # the rows of a segment share one conversation
        served_ticks = await self._repairs.compare(peer, self._reminders.pop(peer))
        for part, served_tick in served_ticks.items():
            self._rounds.excuse(peer, part, served_tick)
        if not served_ticks:
            self._peers.give_up(peer)
        self._peers.notify()

    async def _stand_in(self) -> None:
        """Ask for the means without a change while the loop does not call, so that no owner waits for it."""
        while True:
            await self._has_ticked.wait()
            seconds = self.called_at + HOLD * self._node.interval - asyncio.get_running_loop().time()
            if seconds > 1e-3:
                await asyncio.sleep(seconds)
                continue
            self._has_ticked.clear()
            for departure in self._schedule.departures() if self._takes_part else ():
                self._spawn(self.send(departure, None))

    # Who takes part

    def _hello(self) -> Head:
        return {"outer": [self._schedule.tick, self._replica.is_current]} if self._takes_part else {}

    def _is_partner(self, head: Head) -> bool:
        node = self._node
        return (
            is_island(head["from"])
            and head.get("fingerprint") == node.layout.fingerprint
            and node.lineage.is_related(head)
        )

    def _hear(self, head: Head) -> None:
        match head.get("outer"):
            case [tick, bool() as is_ready] if (
                is_tick(tick) and self._is_partner(head) and head["from"] != self._node.name
            ):
                self._peers.hear(head["from"], is_ready=is_ready)
                self._schedule.hear(tick)
                if self._schedule.is_due:
                    self._has_ticked.set()
            case _:
                self._peers.give_up(head["from"])

    def _if_taking_part(self, answer: Answer) -> Answer:
        async def guarded(conversation: Conversation, head: Head) -> None:
            if self._takes_part and self._is_partner(head):
                await answer(conversation, head)
                return
            await conversation.send(self._node.hello() | {"refused": "one of us is joining, or has a stale state"})
            raise LinkError("the changes that follow are not read")

        return guarded

    async def _greet(self, peer: str) -> None:
        try:
            async with self._node.ask(peer, "greet"):
                pass  # `_hear` has read the answer
        except LinkError as error:
            self._node.failed(peer, error)
        finally:
            self._greeting.discard(peer)

    async def _answer_greeting(self, conversation: Conversation, head: Head) -> None:
        del head
        await conversation.send(self._node.hello())
