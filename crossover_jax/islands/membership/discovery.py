"""Finds the addresses of the peers that this host dials, from a roster."""

import asyncio
from collections.abc import Mapping

from crossover_jax.islands.membership.members import Members
from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.network.roster import Roster, through
from crossover_jax.islands.network.stream import LinkError
from crossover_jax.islands.protocol.heads import parse_hosts
from crossover_jax.islands.transfer.hosts import Hosts


class Discovery:
    """Keeps the peers' addresses in `node.links.members` up to date. It is their only writer, in the network thread."""

    def __init__(self, node: Node, roster: Roster, members: Members, hosts: Hosts):
        self._node = node
        self._roster = roster
        self._members = members
        self._hosts = hosts
        self._lives: dict[str, int] = {}  # incarnations of other islands whose hosts are known

    async def look_around(self, seconds: float | None = None) -> dict[str, str]:
        """Update the peers' addresses, and return the errors of silent ones. Peers have `seconds` to answer."""
        node = self._node
        links = node.links
        if isinstance(self._roster, through):
            silent = await self._members.poll(self._roster.members(), seconds, learns=True)
            links.members = self._members.answering()
            # Sample counts under other names show that the run has had other islands.
            if not links.peers and any(not life.startswith(f"{node.name}@") for life in node.clock.counts):
                silent.setdefault("the other islands", "none has called")
        else:
            silent = await self._read_roster()
            if not node.listens:
                await self._members.poll(links.members, seconds, learns=False)
        links.prune_callers(asyncio.get_running_loop().time() - node.patience)
        return silent

    async def _read_roster(self) -> dict[str, str]:
        """Update the peers' addresses from the roster, and return the errors of those that did not answer."""
        node, links = self._node, self._node.links
        addresses, silent = {}, {}
        for name, address in (await node.blocking(self._roster.members)).items():
            if address in node.life.hosts:  # skip this island's own hosts, which a DNS name lists too
                continue
            if name == address:  # the roster has no name for this address, so ask the island there
                known = [peer for peer, at in links.members.items() if at == address and peer not in links.errors]
                try:
                    name = known[0] if known else (await node.status(address, address))["from"]
                except LinkError as error:
                    silent[address] = str(error)
            if name not in (node.name, address):
                addresses[name] = address
        links.members = addresses if self._hosts.count == 1 else await self._find_counterparts(addresses, silent)
        return silent

    async def _find_counterparts(self, firsts: Mapping[str, str], silent: dict[str, str]) -> dict[str, str]:
        """Ask each other island's first host for the address of the host that holds the same shards as this one."""
        node, known = self._node, firsts.keys() - self._node.links.errors.keys()
        # A restarted island may have new addresses.
        restarted = {name for name in known if self._lives.get(name) != node.incarnations.get(name)}
        counterparts = {name: at for name, at in node.links.members.items() if name in known - restarted}

        async def ask(name: str, address: str) -> None:
            try:
                head = await node.status(name, address)
                counterparts[name], self._lives[name] = parse_hosts(head)[self._hosts.index], head["incarnation"]
            except (LinkError, IndexError) as error:
                silent[name] = str(error) if isinstance(error, LinkError) else "its hosts have not met"

        await asyncio.gather(*(ask(*first) for first in firsts.items() if first[0] not in counterparts))
        return counterparts
