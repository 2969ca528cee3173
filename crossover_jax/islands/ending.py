"""The end of a run: one island computes the mean of all that are there, and every one of them takes those bits."""

import asyncio
import collections
import logging
import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from crossover_jax.islands.heads import FINAL, MEAN, as_dict, is_island
from crossover_jax.islands.node import Node
from crossover_jax.islands.state import Pieces, Receiver, Spoiled
from crossover_jax.islands.stream import Head, LinkError
from crossover_jax.leaves import PyTree, widened

log = logging.getLogger("crossover_jax.islands")
READY, AVERAGING, AVERAGED = "ready", "averaging", "averaged"
TRIES = 3  # to get a status, or the mean, from one peer
SNAPSHOTS = 3  # that a peer may offer before it ends: of its step under way, and those until all its hosts know
LONGEST_WAIT = 60  # times `within`: for a peer whose steps, evaluation or save take long
EVERYTHING = 1 << 62  # bytes


class Ending(NamedTuple):
    """What `Island.finish` returns."""

    params: PyTree
    model_state: PyTree
    islands: tuple[str, ...]  # whose mean this is; only this island's name if it has met no other
    missing: tuple[str, ...]  # islands that have delivered something in this run, and were not met at its end
    late: tuple[str, ...] = ()  # islands that take the mean, but whose own parameters were too old to be part of it


class Agreed(NamedTuple):
    """The mean, the islands whose mean it is, and those that only take it."""

    mean: list[np.ndarray]
    islands: list[str]
    late: list[str]


async def agree(node: Node, own: list[np.ndarray], within: float, pause: float) -> Agreed:
    """The mean of `own` and the arrays of the other islands.

    The leader is the first by name of the islands that all can dial. It waits `within` seconds for those that still
    train, and longer for those that are on their way to the end. Every island decides from the status of the others,
    again after each `pause`, so any of them may die.
    """
    now = asyncio.get_running_loop().time
    began = now()
    longest = LONGEST_WAIT * within
    like = Pieces(own)
    node.donor.kept[FINAL] = like.batch(0, EVERYTHING, list)
    survey = _Survey(node, within)
    failures: collections.Counter[str] = collections.Counter()
    peers: set[str] = set()
    has_told = False
    while True:
        node.ending = {"phase": READY, "leads": node.is_reachable(), "behind": node.is_behind}
        peers = {*node.links.peers, *filter(survey.is_there, peers)}
        endings = await survey.of([peer for peer in sorted(peers) if failures[peer] < TRIES])
        phases = {peer: ending.get("phase") for peer, ending in endings.items()}
        finished = sorted(peer for peer, phase in phases.items() if phase == AVERAGED)
        if finished:
            mean = await _fetch(node, finished[0], MEAN, like)
            if mean is not None:
                said = endings[finished[0]]
                return _kept(node, Agreed(mean, _names(said.get("islands")), _names(said.get("late"))))
            failures[finished[0]] += 1
            continue
        ready = {peer: endings[peer] for peer, phase in phases.items() if phase == READY}
        ranks = [(ending.get("leads") is not True, peer) for peer, ending in ready.items()]
        is_leader = all((not node.ending["leads"], node.name) < rank for rank in ranks)
        waited = now() - began
        awaited = [peer for peer, phase in phases.items() if phase is None]
        if waited > within:
            awaited = [peer for peer in awaited if survey.is_on_its_way(peer) and waited <= longest]
            if awaited and not has_told:
                has_told = True
                log.warning("%s waits up to %g s for the last step of %s", node.name, longest, ", ".join(awaited))
        # A leader that never begins is given up, but only after its own time for waiting has passed.
        if AVERAGING not in phases.values() and not awaited and (is_leader or waited > 2 * longest + node.patience):
            return await _lead(node, survey, like, ready, within, pause)
        await asyncio.sleep(pause)


def _kept(node: Node, agreed: Agreed) -> Agreed:
    """Offer the mean to whoever asks, until this island leaves."""
    node.donor.kept = {MEAN: Pieces(agreed.mean).batch(0, EVERYTHING, list)}
    node.ending = {"phase": AVERAGED, "islands": agreed.islands, "late": agreed.late}
    return agreed


class _Survey:
    """What the islands of this run say about their end.

    One that is silent is believed gone after some tries, and no sooner than after `within` seconds if it has just been
    seen to train: a busy machine may miss a few calls.
    """

    def __init__(self, node: Node, within: float):
        self._node = node
        self._within = within
        self._now = asyncio.get_running_loop().time
        self._said: dict[str, Head] = {}
        self._misses: collections.Counter[str] = collections.Counter()
        self._excused_until = dict.fromkeys(node.links.callers, self._now() + within)
        self._snapshot: dict[str, Any] = {}  # the last one of each peer
        self._snapshots: collections.Counter[str] = collections.Counter()  # new ones since it was first asked

    async def of(self, peers: Collection[str]) -> dict[str, Head]:
        """The last word of each peer that is there; it is empty for one that still trains."""
        await asyncio.gather(*(self._ask(peer) for peer in peers if self.is_there(peer)))
        return {peer: self._said[peer] for peer in peers if peer in self._said and self.is_there(peer)}

    def is_there(self, peer: str) -> bool:
        return self._misses[peer] < TRIES or self._now() < self._excused_until.get(peer, -math.inf)

    def is_on_its_way(self, peer: str) -> bool:
        """Whether a peer has had no chance yet to act on the clock, which it learns when it is first asked."""
        return self._snapshots[peer] < SNAPSHOTS

    async def _ask(self, peer: str) -> None:
        try:
            head = await self._node.status(peer)
        except LinkError:
            self._misses[peer] += 1
            self._said.setdefault(peer, {})
            return
        self._misses[peer] = 0
        self._said.pop(peer, None)
        self._excused_until.pop(peer, None)
        if not self._node.is_same_run(head) or not head.get("origin"):
            return
        self._said[peer] = as_dict(head.get("ending"))
        if not self._said[peer]:
            self._excused_until[peer] = self._now() + self._within
        snapshot = head.get("publication")
        self._snapshots[peer] += snapshot != self._snapshot.get(peer, snapshot)
        self._snapshot[peer] = snapshot


async def _lead(
    node: Node, survey: _Survey, like: Pieces, ready: Mapping[str, Head], within: float, pause: float
) -> Agreed:
    endings = {**ready, node.name: node.ending}
    node.ending = {"phase": AVERAGING}
    late = sorted(name for name, ending in endings.items() if ending.get("behind") is True)
    if len(late) == len(endings):  # nobody has newer parameters
        late = []
    total = Mean()
    names = []
    for name in sorted(endings.keys() - late):  # in this order, two leaders of the same islands get the same bits
        arrays = like.leaves if name == node.name else await _fetch(node, name, FINAL, like)
        if arrays is not None and await node.blocking(total.add, arrays):
            names.append(name)
    if names:
        agreed = _kept(node, Agreed(await node.blocking(total.result), names, late))
    else:
        agreed = _kept(node, Agreed(like.leaves, [node.name], []))
    now = asyncio.get_running_loop().time
    deadline = now() + max(within, node.patience)
    waiting = set(ready)
    while waiting and (now() < deadline or node.donor.active):
        await asyncio.sleep(pause)
        waiting = {peer for peer, ending in (await survey.of(waiting)).items() if ending.get("phase") == READY}
    return agreed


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


def _names(said: Any) -> list[str]:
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
