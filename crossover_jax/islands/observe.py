"""Queries of a running group of islands from outside: their status, settings and mean parameters."""

import asyncio
import concurrent.futures
import contextlib
import time
from collections.abc import Coroutine
from typing import Any

from crossover_jax._base.leaves import PyTree
from crossover_jax.islands.lifecycle.ending import WeightedMean
from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.network.roster import OBSERVER, Roster, through
from crossover_jax.islands.network.stream import Head, LinkError, OtherVersion
from crossover_jax.islands.network.transport import Tcp, Tls
from crossover_jax.islands.protocol.heads import PARAMS, as_dict, is_address, is_island, parse_hosts
from crossover_jax.islands.protocol.layout import Layout
from crossover_jax.islands.transfer.parameters import Parameters
from crossover_jax.islands.transfer.state import Pieces, Receiver, Spoiled

_NOT_FINITE_MESSAGE = "its parameters must be finite, and are not"
_EMPTY_LAYOUT = Layout("", "")  # the layout of a node that has no model


def look(roster: Roster, *, tls: Tls | None, timeout: float = 10.0) -> dict[str, Head]:
    """Return the status of each island in the roster, by name; {"error": ...} for an island that does not answer."""
    return _run(_fetch_all_statuses(roster, tls, timeout))


def gather_mean(
    roster: Roster, *, like: PyTree, tls: Tls | None, timeout: float = 10.0, patience: float = 600.0
) -> PyTree:
    """Fetch all islands' parameters and return their weighted mean. The islands do not change.

    `like` has the names, shapes and dtypes of the parameters; leaves that islands never exchange are taken from it.
    Each island hands over what it has after its next exchange, for which this waits up to `patience` seconds. An island
    that does not answer, whose training loop has ended, or whose parameters are not finite is left out. Raises
    `LinkError` if none is left.
    """
    parameters = Parameters(like)
    observer = _make_observer(Layout(parameters.model, ""), tls, timeout, patience)
    return parameters.with_leaves(like, _run(_fetch_and_average(roster, Pieces(parameters.shapes), observer)))


def settings_of(roster: Roster, name: str, *, tls: Tls | None, timeout: float = 10.0) -> Any:
    """Fetch the run's `settings` for the newcomer `name`, from the first island that answers. Raises `LinkError`."""
    return _run(_fetch_settings(roster, Node(name, 0, _EMPTY_LAYOUT, Tcp("127.0.0.1:0", tls=tls, timeout=timeout))))


async def _fetch_settings(roster: Roster, node: Node) -> Any:
    errors = []
    try:
        for name, address in roster.members().items():
            try:
                async with node.ask(name, "settings", address) as (_, head):
                    return head.get("settings")
            except OtherVersion:
                raise
            except LinkError as error:
                errors.append(str(error))
    finally:
        await node.transport.close()
    raise LinkError("; ".join(errors) or "the roster is empty")


async def _find_addresses(roster: Roster, node: Node) -> dict[str, str]:
    """Return the islands' addresses by name. A `through` roster lists none, so ask its first peer that answers."""
    given = roster.members()
    if not isinstance(roster, through):
        return given
    for address in given:
        with contextlib.suppress(LinkError):
            async with node.ask(address, "members", address) as (_, head):
                members = as_dict(head.get("members")).items()
                return {name: at for name, at in members if is_island(name) and is_address(at)} | {
                    head["from"]: address
                }
    return given


def _run(coroutine: Coroutine) -> Any:
    """Run a coroutine in a thread of its own: a notebook's thread has a running event loop already."""
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        return pool.submit(asyncio.run, coroutine).result()


async def _fetch_all_statuses(roster: Roster, tls: Tls | None, timeout: float) -> dict[str, Head]:
    node = _make_observer(_EMPTY_LAYOUT, tls, timeout)
    statuses: dict[str, Head] = {}

    async def fetch_host_errors(name: str, i: int, address: str) -> dict[str, str]:
        try:
            errors = as_dict((await node.status(name, address)).get("errors"))
        except LinkError as error:
            return {f"host {i}": str(error)}
        return {f"{peer}, host {i}": why for peer, why in errors.items()}

    async def ask(name: str, address: str) -> None:
        try:
            head = await node.status(name, address)
            statuses[head["from"]] = head
            # Add the link errors of the island's other hosts.
            for i, other in enumerate(parse_hosts(head)[1:16], 1):
                head["errors"] = as_dict(head.get("errors")) | await fetch_host_errors(head["from"], i, other)
        except LinkError as error:
            statuses[name] = {"error": str(error)}

    await asyncio.gather(*(ask(name, address) for name, address in (await _find_addresses(roster, node)).items()))
    await node.transport.close()
    return dict(sorted(statuses.items()))


async def _fetch_and_average(roster: Roster, like: Pieces, node: Node) -> list[Any]:
    """Fetch every island's parameters, and return the leaves of their weighted mean."""
    # Leaves and weight, keyed by island because a DNS name may list several hosts of one island.
    fetched: dict[str, tuple[list[Any], float]] = {}
    errors: list[str] = []

    async def fetch(name: str, address: str) -> None:
        receiver = Receiver(like)
        try:
            head = await node.fetch(name, PARAMS, receiver, address)
            fetched[head["from"]] = receiver.values, head.get("weight", 1)
        except Spoiled:
            errors.append(f"{name}: {_NOT_FINITE_MESSAGE}")
        except (LinkError, ValueError) as error:
            errors.append(f"{name}: {error}")

    await asyncio.gather(*(fetch(name, address) for name, address in (await _find_addresses(roster, node)).items()))
    await node.transport.close()
    mean = WeightedMean()
    errors += [f"{name}: {_NOT_FINITE_MESSAGE}" for name in sorted(fetched) if not mean.add(*fetched[name])]
    if not mean.count:
        raise LinkError(f"no island has handed over its parameters: {'; '.join(errors) or 'the roster is empty'}")
    return mean.result()


def _make_observer(layout: Layout, tls: Tls | None, timeout: float, patience: float = 0.0) -> Node:
    """Make a network endpoint that may query islands, but not exchange with them."""
    transport = Tcp("127.0.0.1:0", tls=tls, timeout=timeout)
    return Node(OBSERVER, time.time_ns() // 1000, layout, transport, patience=patience)
