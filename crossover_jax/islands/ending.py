"""The end of a run: one island computes the mean of all that are there, and every one of them takes those bits."""

import asyncio
import collections
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

import numpy as np

from crossover_jax.islands.heads import FINAL, MEAN, as_dict, is_island
from crossover_jax.islands.node import Node
from crossover_jax.islands.state import Pieces, Receiver, Spoiled
from crossover_jax.islands.stream import Head, LinkError
from crossover_jax.leaves import PyTree, widened

READY, AVERAGING, AVERAGED = "ready", "averaging", "averaged"
TRIES = 3  # to get a status, or the mean, from one peer
EVERYTHING = 1 << 62  # bytes


class Ending(NamedTuple):
    """What `Island.finish` returns."""

    params: PyTree
    model_state: PyTree
    islands: tuple[str, ...]  # whose mean this is; only this island's name if it has met no other
    missing: tuple[str, ...]  # islands that have delivered something in this run, and are no part of the mean


async def agree(node: Node, own: list[np.ndarray], within: float, pause: float) -> tuple[list[np.ndarray], list[str]]:
    """The mean of `own` and the arrays of the other islands, and their names.

    The leader is the first by name of the islands that all can dial. It waits `within` seconds for those that still
    train. Every island decides from the status of the others, again after each `pause`, so any of them may die.
    """
    now = asyncio.get_running_loop().time
    deadline = now() + within
    like = Pieces(own)
    node.donor.kept[FINAL] = like.batch(0, EVERYTHING, list)
    survey = _Survey(node)
    failures: collections.Counter[str] = collections.Counter()
    while True:
        node.ending = {"phase": READY, "leads": node.is_reachable()}
        endings = await survey.of([peer for peer in node.links.peers if failures[peer] < TRIES])
        phases = {peer: ending.get("phase") for peer, ending in endings.items()}
        finished = sorted(peer for peer, phase in phases.items() if phase == AVERAGED)
        if finished:
            mean = await _fetch(node, finished[0], MEAN, like)
            if mean is not None:
                names = _names(endings[finished[0]])
                _keep(node, mean, names)
                return mean, names
            failures[finished[0]] += 1
            continue
        ready = [peer for peer, phase in phases.items() if phase == READY]
        ranks = [(endings[peer].get("leads") is not True, peer) for peer in ready]
        is_leader = all((not node.ending["leads"], node.name) < rank for rank in ranks)
        is_time = len(ready) == len(phases) or now() > deadline
        # A leader that never begins is given up, but only after its own time for waiting has passed.
        if AVERAGING not in phases.values() and is_time and (is_leader or now() > deadline + within + node.patience):
            return await _lead(node, survey, like, ready, within, pause)
        await asyncio.sleep(pause)


def _keep(node: Node, mean: list[np.ndarray], names: list[str]) -> None:
    """Offer the mean to whoever asks, until this island leaves."""
    node.donor.kept = {MEAN: Pieces(mean).batch(0, EVERYTHING, list)}
    node.ending = {"phase": AVERAGED, "islands": names}


class _Survey:
    """What the islands of this run say about their end. One that is silent is believed gone only after some tries."""

    def __init__(self, node: Node):
        self._node = node
        self._said: dict[str, Head] = {}
        self._misses: collections.Counter[str] = collections.Counter()

    async def of(self, peers: Collection[str]) -> dict[str, Head]:
        """The last word of each peer that is there; it is empty for one that still trains."""
        await asyncio.gather(*(self._ask(peer) for peer in peers if self._misses[peer] < TRIES))
        return {peer: self._said[peer] for peer in peers if peer in self._said and self._misses[peer] < TRIES}

    async def _ask(self, peer: str) -> None:
        try:
            head = await self._node.status(peer)
        except LinkError:
            self._misses[peer] += 1
            self._said.setdefault(peer, {})
            return
        self._misses[peer] = 0
        self._said.pop(peer, None)
        if self._node.is_same_run(head) and head.get("origin") and (head.get("ending") or not head.get("idle")):
            self._said[peer] = as_dict(head.get("ending"))


async def _lead(
    node: Node, survey: _Survey, like: Pieces, peers: Sequence[str], within: float, pause: float
) -> tuple[list[np.ndarray], list[str]]:
    node.ending = {"phase": AVERAGING}
    total = Mean()
    names = []
    for name in sorted([node.name, *peers]):  # in this order, two leaders of the same islands get the same bits
        arrays = like.leaves if name == node.name else await _fetch(node, name, FINAL, like)
        if arrays is not None and await node.blocking(total.add, arrays):
            names.append(name)
    mean = await node.blocking(total.result) if names else like.leaves
    names = names or [node.name]
    _keep(node, mean, names)
    now = asyncio.get_running_loop().time
    deadline = now() + max(within, node.patience)
    waiting = set(peers)
    while waiting and (now() < deadline or node.donor.active):
        await asyncio.sleep(pause)
        waiting = {peer for peer, ending in (await survey.of(waiting)).items() if ending.get("phase") == READY}
    return mean, names


async def _fetch(node: Node, peer: str, what: str, like: Pieces) -> list[np.ndarray] | None:
    receiver = Receiver(like)
    try:
        await node.fetch(peer, what, receiver)
        if not await node.blocking(_is_plausible, receiver.values, like.leaves, node.limit):
            raise Spoiled
    except Spoiled:
        why = f"its last parameters must be finite and at most {node.limit:g} times as large as ours, and are not"
        node.links.keep_error(peer, why, "failed")
    except (LinkError, ValueError) as error:
        node.links.keep_error(peer, str(error), "failed")
    else:
        return receiver.values
    return None


def _names(ending: Head) -> list[str]:
    said = ending.get("islands")
    return [name for name in said if is_island(name)] if isinstance(said, list) else []


def _is_plausible(theirs: Sequence[np.ndarray], ours: Sequence[np.ndarray], limit: float) -> bool:
    largest = _largest(theirs)
    return bool(np.isfinite(largest) and not largest > limit * _largest(ours))  # ours may be NaN


def _largest(arrays: Sequence[np.ndarray]) -> float:
    return float(np.max([float(np.abs(array).max(initial=0)) for array in arrays]))


class Mean:
    """The mean of lists of arrays, summed in float32 or wider."""

    def __init__(self) -> None:
        self.count = 0
        self._sums: list[Any] = []
        self._dtypes: list[np.dtype] = []

    def add(self, arrays: Sequence[np.ndarray]) -> bool:
        """Add one island's arrays if they are finite; returns whether they are."""
        if not all(np.isfinite(array).all() for array in arrays):
            return False
        if self.count:
            for total, array in zip(self._sums, arrays, strict=True):
                total += array.astype(total.dtype, copy=False)
        else:
            self._dtypes = [array.dtype for array in arrays]
            self._sums = [np.array(array, widened(array.dtype)) for array in arrays]
        self.count += 1
        return True

    def result(self) -> list[np.ndarray]:
        """The mean, in the dtypes of the first island. It takes the memory of the sums, so call it once."""
        for total in self._sums:
            total /= self.count
        return [total.astype(dtype, copy=False) for total, dtype in zip(self._sums, self._dtypes, strict=True)]
