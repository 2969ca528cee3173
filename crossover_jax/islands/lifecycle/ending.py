"""The end of a run: the live islands compute their weighted mean, and all get the same bits of it.

Each island publishes its phase in the "ending" field of its status: none while it trains, then `READY`, `AVERAGING` and
`AVERAGED`. `agree` polls the peers until a leader publishes a `Plan`. The islands follow it in `_average_together`. For
a small model, or if that fails, the leader runs `_average_alone`. "Work" is the number of samples, by island, that a
set of parameters contains.
"""

import asyncio
import collections
import contextlib
import gc
import logging
import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from crossover_jax._base.leaves import PyTree, widened
from crossover_jax.islands.lifecycle.spreading import DistributedMean, Plan, References, hash_references, parse_plan
from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.network.stream import Head, LinkError
from crossover_jax.islands.protocol.heads import FINAL, MEAN, as_dict, is_count, is_island
from crossover_jax.islands.protocol.layout import magnitude_limit
from crossover_jax.islands.transfer.state import Pieces, Receiver, Spoiled

log = logging.getLogger("crossover_jax.islands")
READY, AVERAGING, AVERAGED = "ready", "averaging", "averaged"
TRIES = 3  # to get a status, or the mean, from one peer
# Parameter snapshots that a peer may still offer before it finishes: one for its current step, and more until all its
# hosts know that the run has ended.
MAX_SNAPSHOTS = 3
LONGEST_WAIT = 60  # times `within`: for a peer whose steps, evaluation or save take long
SMALL_MODEL_BYTES = 1 << 18  # up to this size in bytes, one island averages the model faster than all together
UNLIMITED_BYTES = 1 << 62  # a batch size in bytes that covers any tree


class Ending(NamedTuple):
    """What `Island.finish` returns."""

    params: PyTree
    model_state: PyTree
    islands: tuple[str, ...]  # the contributors to the mean; only this island if it has met no other
    missing: tuple[str, ...]  # islands that have trained in this run, but were absent at its end
    late: tuple[str, ...] = ()  # islands that take the mean, but whose own parameters were too old to be part of it
    lost: float = 0.0  # the fraction of the counted samples that the model lacks, since they were never passed on


class FinalMean(NamedTuple):
    """The averaged leaves, the `islands` that contributed to them, and the `late` ones that only receive them."""

    mean: list[np.ndarray]
    islands: list[str]
    late: list[str]
    work: dict[str, float]  # the samples, by island, that the mean contains


async def agree(
    node: Node,
    own: list[np.ndarray],
    references: References,
    within: float,
    pause: float,
    waited: float,
) -> FinalMean:
    """Average `own` with the other islands' final arrays. `waited` is the time already spent waiting for them.

    The leader is the first by name of the islands that all can dial. It waits `within` seconds for those that still
    train, and longer for those that are on their way to the end. Every island decides from the status of the others,
    again after each `pause`, so the protocol survives the death of any island. The leader first plans a mean that is
    spread over all links. If that fails, it fetches the parameters of all and computes the mean alone.
    """
    began = asyncio.get_running_loop().time() - waited
    like = Pieces(own)
    node.donor.keep(FINAL, like.batch(0, UNLIMITED_BYTES, list))
    limit = magnitude_limit(await node.blocking(_max_magnitude, own), node.limit)
    with contextlib.closing(DistributedMean(node, own, references, limit)) as spread:
        return await _run_final_average(
            node, like, spread, await node.blocking(hash_references, references), within, pause, began
        )


async def _run_final_average(
    node: Node, like: Pieces, spread: DistributedMean, reference: str, within: float, pause: float, began: float
) -> FinalMean:
    """Poll the peers until this island can lead the final average, take part in it, or fetch its result."""
    now = asyncio.get_running_loop().time
    longest = LONGEST_WAIT * within
    survey = _Survey(node, within)
    failures: collections.Counter[str] = collections.Counter()
    peers: set[str] = set()
    has_warned = False
    while True:
        node.final.announce(_ready_status(node, reference))
        peers = {*node.links.peers, *filter(survey.is_alive, peers)}
        endings = await survey.poll([peer for peer in sorted(peers) if failures[peer] < TRIES])
        phases = {peer: ending.get("phase") for peer, ending in endings.items()}
        # Case 1: a leader has published a plan that includes this island. Only one plan is ever tried.
        plans = [(parse_plan(ending), ending) for ending in endings.values()]
        plans = [(plan, ending) for plan, ending in plans if plan and node.name in (*plan.weights, *plan.late)]
        if plans and spread.plan is None:
            plan, reported = plans[0]
            if agreed := await _average_together(node, survey, spread, plan, parse_work(reported), within, pause):
                return agreed
            continue
        node.final.announce(_ready_status(node, reference))  # it may just have learnt that it is stale
        # Case 2: a peer already has the mean, so fetch it.
        finished = sorted(peer for peer, phase in phases.items() if phase == AVERAGED)
        if finished:
            mean = await _fetch(node, finished[0], MEAN, like)
            if mean is not None:
                reported = endings[finished[0]]
                return _publish_mean(
                    node,
                    FinalMean(
                        mean,
                        _parse_island_names(reported.get("islands")),
                        _parse_island_names(reported.get("late")),
                        parse_work(reported),
                    ),
                )
            failures[finished[0]] += 1
            continue
        # Case 3: elect a leader, which waits for the islands that still train and then makes the plan.
        ready = {peer: endings[peer] for peer, phase in phases.items() if phase == READY}
        ranks = [(ending.get("leads") is not True, peer) for peer, ending in ready.items()]
        is_leader = all((not node.final.status["leads"], node.name) < rank for rank in ranks)
        waited = now() - began
        awaited = [peer for peer, phase in phases.items() if phase is None]
        if waited > within:
            awaited = [peer for peer in awaited if survey.may_still_finish(peer) and waited <= longest]
            if awaited and not has_warned:
                has_warned = True
                log.warning("%s waits up to %g s for the last step of %s", node.name, longest, ", ".join(awaited))
        # Take over from a leader that never begins, but only after its own deadline has passed.
        if AVERAGING not in phases.values() and not awaited and (is_leader or waited > 2 * longest + node.patience):
            ready[node.name] = node.final.status
            plan, works = _make_plan(node.name, ready), {name: parse_work(ending) for name, ending in ready.items()}
            if (
                spread.plan is not None
                or len(ready) == 1
                or sum(array.nbytes for array in like.leaves) <= SMALL_MODEL_BYTES
            ):
                spread.close()  # free the reference weights, to make room for the sums
                if spread.plan is not None:
                    gc.collect()  # tracebacks of the failed attempt keep those weights in reference cycles
                return await _average_alone(node, survey, like, plan, works, within, pause)
            if agreed := await _average_together(
                node, survey, spread, plan, _mean_work(works, plan.weights), within, pause
            ):
                return agreed
        await asyncio.sleep(pause)


def _ready_status(node: Node, reference: str) -> Head:
    """Return the status by which this island tells peers that it is ready for the final average."""
    return {
        "phase": READY,
        "leads": node.is_reachable(),  # whether it can be the leader
        "behind": node.life.is_behind or bool(node.lineage.overtaken_by),
        "weight": node.training.weight,
        "reference": reference,
        "work": node.final.work,
    }


def parse_work(ending: Head) -> dict[str, float]:
    """Return the valid sample counts, by island, in a peer's status."""
    reported = as_dict(ending.get("work")).items()
    return {name: samples for name, samples in reported if is_island(name) and is_count(samples)}


def _mean_work(works: Mapping[str, Mapping[str, float]], weights: Mapping[str, float]) -> dict[str, float]:
    """Return how many samples of each island the weighted mean of the islands' models holds."""
    mean: dict[str, float] = collections.defaultdict(float)
    for island, weight in weights.items():
        for name, samples in works[island].items():
            mean[name] += samples * weight / sum(weights.values())
    return dict(mean)


def _make_plan(leader: str, endings: Mapping[str, Head]) -> Plan:
    """Decide which islands enter the final average, with which weights, and which compute a part of it."""
    names = sorted(endings)  # in this order, two leaders of the same islands get the same bits
    late = [name for name in names if endings[name].get("behind") is True]
    if late == names:  # nobody has newer parameters
        late = []
    unreachable = [name for name in names if endings[name].get("leads") is not True and name != leader]
    # Two islands that only dial out cannot reach each other's parts.
    owners = names if len(unreachable) == 1 else [name for name in names if name not in unreachable]
    reference = endings[leader]["reference"]
    if any(ending.get("reference") != reference for ending in endings.values()):
        reference = ""
    return Plan({name: endings[name]["weight"] for name in names if name not in late}, owners, late, reference)


async def _average_together(
    node: Node,
    survey: "_Survey",
    spread: DistributedMean,
    plan: Plan,
    work: dict[str, float],
    within: float,
    pause: float,
) -> FinalMean | None:
    """Take part in the distributed final average, and return it; None if it fails."""
    node.final.announce({"phase": AVERAGING, "plan": list(plan), "work": work})
    mean = await spread.follow(plan)
    if mean is None:
        node.final.announce({"phase": AVERAGING})
        return None
    agreed = _publish_mean(node, FinalMean(mean, list(plan.weights), plan.late, work))
    node.final.announce(node.final.status | {"plan": list(plan)})
    if node.name in plan.owners:
        await _wait_until_all_have_mean(node, survey, plan, within, pause)
    return agreed


def _publish_mean(node: Node, agreed: FinalMean) -> FinalMean:
    """Offer the mean to whoever asks, until this island leaves."""
    node.donor.keep(MEAN, Pieces(agreed.mean).batch(0, UNLIMITED_BYTES, list))
    node.final.announce({"phase": AVERAGED, "islands": agreed.islands, "late": agreed.late, "work": agreed.work})
    node.final.note_work(agreed.work)
    return agreed


class _Survey:
    """Polls the peers for their progress towards the final average.

    A silent peer counts as gone after `TRIES` failed polls. One that was last seen training gets at least `within`
    seconds, because a busy machine may miss a few polls.
    """

    def __init__(self, node: Node, within: float):
        self._node = node
        self._within = within
        self._now = asyncio.get_running_loop().time
        self._statuses: dict[str, Head] = {}  # each peer's last "ending" status
        self._misses: collections.Counter[str] = collections.Counter()
        self._excused_until = dict.fromkeys(node.links.callers, self._now() + within)
        self._snapshot: dict[str, Any] = {}  # the number of each peer's last parameter snapshot
        self._snapshots: collections.Counter[str] = collections.Counter()  # how often that number has changed

    async def poll(self, peers: Collection[str]) -> dict[str, Head]:
        """Fetch the final status of each peer that is alive. It is empty for one that still trains."""
        await asyncio.gather(*(self._ask(peer) for peer in peers if self.is_alive(peer)))
        return {peer: self._statuses[peer] for peer in peers if peer in self._statuses and self.is_alive(peer)}

    def is_alive(self, peer: str) -> bool:
        """Return whether a peer has answered recently enough to be waited for."""
        return self._misses[peer] < TRIES or self._now() < self._excused_until.get(peer, -math.inf)

    def may_still_finish(self, peer: str) -> bool:
        """Return whether a peer has taken too few steps since the first poll to have noticed that the run has ended."""
        return self._snapshots[peer] < MAX_SNAPSHOTS

    async def _ask(self, peer: str) -> None:
        """Fetch and record one peer's final status, or count that it has not answered."""
        try:
            head = await self._node.status(peer)
        except LinkError:
            self._misses[peer] += 1
            self._statuses.setdefault(peer, {})
            return
        self._misses[peer] = 0
        self._statuses.pop(peer, None)
        self._excused_until.pop(peer, None)
        if not self._node.is_same_run(head) or not head.get("origin"):  # another run, or no state yet
            return
        self._statuses[peer] = as_dict(head.get("ending"))
        if self._statuses[peer].get("phase") == READY:
            is_judged = self._node.lineage.is_related(head) or self._node.lineage.overtaken_by
            if is_judged or self._statuses[peer].get("behind") is True:
                # The weight in the header has been validated.
                self._statuses[peer] = self._statuses[peer] | {"weight": head.get("weight", 1)}
            else:  # one of us may be stale, which a comparison is about to show
                self._statuses[peer] = {}
        if not self._statuses[peer]:
            self._excused_until[peer] = self._now() + self._within
        snapshot = head.get("publication")
        self._snapshots[peer] += snapshot != self._snapshot.get(peer, snapshot)
        self._snapshot[peer] = snapshot


async def _average_alone(
    node: Node,
    survey: _Survey,
    like: Pieces,
    plan: Plan,
    works: Mapping[str, Mapping[str, float]],
    within: float,
    pause: float,
) -> FinalMean:
    """Fetch all islands' final parameters, average them here, and serve the mean until all have it."""
    node.final.announce({"phase": AVERAGING})
    total = WeightedMean()
    names = []
    for name, weight in plan.weights.items():
        arrays = like.leaves if name == node.name else await _fetch(node, name, FINAL, like)
        if arrays is not None and await node.blocking(total.add, arrays, weight):
            names.append(name)
        del arrays  # before the next peer's arrive
    if names:
        work = _mean_work(works, {name: plan.weights[name] for name in names})
        agreed = _publish_mean(node, FinalMean(await node.blocking(total.result), names, plan.late, work))
    else:
        agreed = _publish_mean(node, FinalMean(like.leaves, [node.name], [], node.final.work))
    await _wait_until_all_have_mean(node, survey, plan, within, pause)
    return agreed


async def _wait_until_all_have_mean(node: Node, survey: _Survey, plan: Plan, within: float, pause: float) -> None:
    """Keep serving the mean until all islands of the plan have it, or a timeout passes."""
    now = asyncio.get_running_loop().time
    deadline = now() + max(within, node.patience)
    waiting = {*plan.weights, *plan.late} - {node.name}
    while waiting and (now() < deadline or node.donor.active):
        await asyncio.sleep(pause)
        endings = await survey.poll(waiting)
        waiting = {peer for peer, ending in endings.items() if ending.get("phase") in (READY, AVERAGING)}


async def _fetch(node: Node, peer: str, what: str, like: Pieces) -> list[np.ndarray] | None:
    """Fetch a peer's final parameters or mean; None if the link fails or the values are implausible."""
    receiver = Receiver(like)
    try:
        await node.fetch(peer, what, receiver)
        if not await node.blocking(_is_plausible, receiver.values, like.leaves, node.limit):
            raise Spoiled
    except Spoiled:
        why = f"its last parameters must be finite and at most {node.limit:g} times as large as ours, and are not"
        node.links.record_error(peer, why, "failed")
    except (LinkError, ValueError) as error:
        node.links.record_error(peer, str(error), "failed")
    else:
        return receiver.values
    return None


def _parse_island_names(reported: Any) -> list[str]:
    return [name for name in reported if is_island(name)] if isinstance(reported, list) else []


def _is_plausible(theirs: Sequence[np.ndarray], ours: Sequence[np.ndarray], limit: float) -> bool:
    """Return whether a peer's arrays are finite and at most `limit` times as large as ours."""
    largest = _max_magnitude(theirs)
    return bool(np.isfinite(largest) and not largest > magnitude_limit(_max_magnitude(ours), limit))  # ours may be NaN


def _max_magnitude(arrays: Sequence[np.ndarray]) -> float:
    return float(np.max([float(np.abs(array).max(initial=0)) for array in arrays]))


class WeightedMean:
    """The weighted mean of lists of arrays, summed in float32 or wider."""

    def __init__(self) -> None:
        self.count = 0
        self._unit = 1.0  # weights are divided by the first one, so that equal weights cause no rounding
        self._weight = 0.0  # the total weight, in that unit
        self._sums: list[Any] = []
        self._dtypes: list[np.dtype] = []

    def add(self, arrays: Sequence[np.ndarray], weight: float = 1.0) -> bool:
        """Add one island's arrays if they are finite; returns whether they are."""
        if not all(np.isfinite(array).all() for array in arrays):
            return False
        if self.count:
            for total, array in zip(self._sums, arrays, strict=True):
                total += weight / self._unit * array.astype(total.dtype, copy=False)
        else:
            self._unit = weight
            self._dtypes = [array.dtype for array in arrays]
            self._sums = [np.array(array, widened(array.dtype)) for array in arrays]
        self.count += 1
        self._weight += weight / self._unit
        return True

    def result(self) -> list[np.ndarray]:
        """Return the mean, in the first island's dtypes. This divides the sums in place, so call it only once."""
        for total in self._sums:
            total /= self._weight
        return [total.astype(dtype, copy=False) for total, dtype in zip(self._sums, self._dtypes, strict=True)]
