"""The choice of a joining island's initial state: a peer's, its own checkpoint, or the run's seed.

`acquire_initial_state` repeats three steps: `poll_peers` collects the peers' statuses (heads), `decide` chooses an
`Action`, and the action is tried. A donor is a peer whose state may be copied. The founder is the island that begins
the run from the seed. The "origin" in a status says where that island's state came from, and is empty until it has one.
"""

import asyncio
import contextlib
import dataclasses
import enum
import functools
import random
import socket
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.network.roster import Roster
from crossover_jax.islands.network.stream import Head, LinkError
from crossover_jax.islands.protocol.heads import (
    SAME_VERSION,
    STATE,
    as_dict,
    describe_model_mismatch,
    is_address,
    is_incarnation,
    printable,
)
from crossover_jax.islands.protocol.lineage import Counts, is_stale, lead, parse_branches, parse_counts
from crossover_jax.islands.transfer import handover
from crossover_jax.islands.transfer.state import Receiver, Spoiled

CHECKPOINT = "a checkpoint"
_NO_STATE_MESSAGE = (
    "island {name!r} found nothing to begin with in {seconds:g} s: it has no checkpoint, may not begin the run, and "
    "got the run's state from nobody ({why}). Start an island that has a checkpoint, or begin a new run: in an empty "
    "directory or, with a list, DNS or a bucket, by `found=True` on one island."
)
_SECOND_RUN_MESSAGE = (
    "{peer!r} has begun a second run, which the checkpoint of island {name!r} is no part of: end it, and start it "
    "again without `found=True` once this island runs."
)
_HALF_REPLACED_MESSAGE = (
    "island {name!r} has lost its donor halfway through the state, and nobody else has one: start it again."
)
SEED = "the run's seed"


class NoState(RuntimeError):
    """There is nothing to begin with: no peer, no checkpoint, and the run has begun already."""


class Mismatch(ValueError):
    """The run's islands have other settings, another model or another version, so trying again does not help."""


class Action(enum.Enum):
    """What an island without a first state does next."""

    FETCH = enum.auto()  # ask peers for their state
    CHECKPOINT = enum.auto()  # begin with its own checkpoint
    SEED = enum.auto()  # found the run, if the roster agrees
    WAIT = enum.auto()  # and poll again
    FAIL = enum.auto()


class Deadlines(NamedTuple):
    """The times, on the event loop's clock, at which a joining island stops waiting for peers."""

    settle: float  # after this time, the island uses its checkpoint or the seed even if a peer is silent
    give_up: float  # after this time it fails; it is later, because the founder may have started late


@dataclasses.dataclass
class Poll:
    """The result of asking the roster and all peers once, and the actions that have been tried on it."""

    heads: dict[str, Head]  # the status of each peer that answered and may have a state
    problems: dict[str, str]  # why a peer, or the "roster", cannot supply a state
    has_begun: bool = False  # a peer reports that the run has trained
    is_cut_off: bool = False  # there may be peers, but none answered
    has_tried_fetching: bool = False
    has_tried_founding: bool = False
    counts: Counts | None = None  # the sample counts of this island's own trained state, if it has one
    unable: dict[str, Head] = dataclasses.field(default_factory=dict)  # the status of those that can give no state

    @functools.cached_property
    def states(self) -> dict[str, Counts]:
        """The sample counts of each peer whose state is not stale compared with the most advanced running one."""
        states = {peer: parse_counts(head) for peer, head in self.heads.items()}
        running = [counts for peer, counts in states.items() if self.heads[peer].get("origin")]
        best = max(running, key=lambda counts: sum(counts.values()), default={})
        # Islands of a related branch are never stale: their counts differ only by updates that are still on the way.
        leading = {branch for peer in states if states[peer] is best for branch in parse_branches(self.heads[peer])}
        return {
            peer: counts
            for peer, counts in states.items()
            if leading.intersection(parse_branches(self.heads[peer])) or not is_stale(counts, best)
        }

    @property
    def ahead(self) -> list[str]:
        """The peers that have trained so much more that this island's state is stale. Some may be joining too."""
        if self.counts is None:
            return []
        return [peer for peer, counts in self.states.items() if is_stale(self.counts, counts)]

    @property
    def donors(self) -> list[str]:
        """The peers to fetch a state from: those ahead, and established ones that have all of our training."""
        donors = [peer for peer in self.ahead if self.heads[peer].get("origin")]
        for peer, counts in self.states.items():
            if self.heads[peer].get("donor") and peer not in donors and not lead(self.counts or {}, counts):
                donors.append(peer)
        return donors

    @property
    def loners(self) -> list[str]:
        """The peers that have a state, but have neither founded the run nor exchanged with anybody."""
        return [peer for peer in self.states if self.heads[peer].get("origin") and not self.heads[peer].get("donor")]


@dataclasses.dataclass
class DownloadProgress:
    """The progress of interrupted downloads of a state, from which the next one may resume."""

    num_pieces: int = 0  # received pieces that the next download may keep
    branches: frozenset[int] = frozenset()  # the training histories of the last donor
    began: float = 0.0
    expires: float = 0.0
    record: int = 0  # the highest `num_pieces` so far

    def first_piece(self, donor: Head, now: float) -> int:
        """Return the piece at which a download from `donor` resumes, or 0 if it must start again.

        Pieces from unrelated training histories, or from distant times, must not be combined into one model.
        """
        return self.num_pieces if now <= self.expires and not self.branches.isdisjoint(parse_branches(donor)) else 0

    def note_break(self, donor: Head, num_pieces: int, asked_at: float, now: float, patience: float) -> None:
        """Record an interrupted download. Its pieces stay valid for as long as they took, and at least `patience`."""
        first = self.first_piece(donor, asked_at)
        if not first:
            self.began = asked_at
        if num_pieces > first:
            self.expires = now + max(patience, now - self.began)
        self.num_pieces, self.branches = num_pieces, frozenset(parse_branches(donor))
        self.record = max(self.record, num_pieces)


def decide(poll: Poll, is_restored: bool, now: float, deadlines: Deadlines) -> Action:
    """Choose a joining island's next action after a poll. `is_restored` says whether it has a trained state."""
    if not poll.has_tried_fetching and (poll.donors or _fallback_donors(poll, is_restored, now, deadlines)):
        return Action.FETCH
    if is_restored:
        # Wait for an unreachable roster or peer: the run may be far ahead of this checkpoint.
        misses_somebody = poll.is_cut_off or any(peer in poll.problems for peer in poll.donors)
        awaits_newer = any(peer not in poll.donors for peer in poll.ahead)
        if (misses_somebody or awaits_newer) and now < deadlines.settle:
            return Action.WAIT
        return Action.CHECKPOINT
    if poll.donors:  # perhaps they are still compiling
        return Action.WAIT
    if not poll.has_tried_founding and _seems_new(poll, now, deadlines):
        return Action.SEED
    if poll.loners or now <= deadlines.give_up:  # loners may be compiling too
        return Action.WAIT
    return Action.FAIL


def _fallback_donors(poll: Poll, is_restored: bool, now: float, deadlines: Deadlines) -> list[str]:
    """Return the peers that have only a checkpoint or the seed, once an island without a state has waited in vain."""
    if is_restored or now <= deadlines.settle:
        return []
    return poll.loners


def _seems_new(poll: Poll, now: float, deadlines: Deadlines) -> bool:
    """Return whether nobody is known to have trained in this run. A silent peer has until `settle` to object."""
    if poll.has_begun or "roster" in poll.problems:
        return False
    return not poll.problems or now > deadlines.settle


async def acquire_initial_state(
    node: Node,
    receiver: Receiver,
    is_restored: bool,
    look_around: Callable[[], Awaitable[dict[str, str]]],
    roster: Roster,
    found: bool | None,
) -> Head | None:
    """Fetch a peer's state into `receiver` and return its header, or return None to begin with the own state.

    The sources are, in this order: a peer that is ahead, this island's checkpoint, a peer's checkpoint, and the seed.
    Only the founder, which `roster` and `found` determine, uses the seed, and only if no peer reports that the run has
    trained. A silent peer has `patience` seconds to report that.

    Raises `NoState` if there is no source or a peer has begun a second run, `Mismatch`, and `ValueError` if a peer's
    state has other shapes.
    """
    now = asyncio.get_running_loop().time
    deadlines = _make_deadlines(now(), node.patience)
    rng = random.Random(f"{node.name}@{node.life.incarnation}")
    spoiled: dict[str, str] = {}  # an error for each peer whose state has a NaN
    progress = DownloadProgress()
    while True:
        poll = await poll_peers(node, look_around, spoiled, deadlines)
        if is_restored:
            poll.counts = node.lineage.counts
            _check_same_run(node, poll)
        while (action := decide(poll, is_restored, now(), deadlines)) is not Action.WAIT:
            if action is Action.FETCH:
                last_resorts = _fallback_donors(poll, is_restored, now(), deadlines)
                peers = rng.sample(poll.donors, len(poll.donors)) + rng.sample(last_resorts, len(last_resorts))
                most_pieces = progress.record
                if head := await _fetch_state(node, peers, receiver, poll, spoiled, progress):
                    return head
                if progress.record > most_pieces and poll.donors:  # a transfer may take much longer than `patience`
                    deadlines = _make_deadlines(now(), node.patience)
                poll.has_tried_fetching = True
                for peer in (peer for peer in peers if _spoiled_key(peer) in spoiled):
                    # Otherwise the peer with the NaN would make this island stale again and again.
                    node.lineage.relate(parse_branches(poll.heads[peer]))
            elif action is Action.CHECKPOINT:
                node.life.begin_from(node.life.origin or CHECKPOINT)
                _relate_checkpoint(node, poll)
                return None
            elif action is Action.SEED:
                if receiver.has_replaced:
                    raise NoState(_HALF_REPLACED_MESSAGE.format(name=node.name))
                if await node.blocking(roster.may_found, node.name, found):
                    node.life.begin_from(SEED, is_founder=True)
                    return None
                poll.has_tried_founding = True
            else:
                raise NoState(
                    _NO_STATE_MESSAGE.format(name=node.name, seconds=2 * node.patience, why=_explain_no_state(poll))
                )
        if not is_restored:
            deadlines = _extend_deadlines(deadlines, poll, now(), node.patience)
        await asyncio.sleep(min(1.0, node.patience / 10))


def _relate_checkpoint(node: Node, poll: Poll) -> None:
    """Record which peers the own checkpoint may be averaged with, and whether the run has ended without it."""
    counts = node.lineage.counts
    for peer, theirs in poll.states.items():
        if not is_stale(counts, theirs) and not is_stale(theirs, counts):
            node.lineage.relate(parse_branches(poll.heads[peer]))
    for head in poll.unable.values():
        if head.get("is_outlier") and node.is_same_run(head):
            # Otherwise the outlier would make this island stale again and again.
            node.lineage.relate(parse_branches(head))
        if head.get("ending") and node.is_same_run(head) and is_stale(counts, parse_counts(head)):
            node.clock.merge(as_dict(head.get("clock")))
            node.life.fall_behind()


def _make_deadlines(now: float, patience: float) -> Deadlines:
    return Deadlines(settle=now + patience, give_up=now + 2 * patience)


def _extend_deadlines(deadlines: Deadlines, poll: Poll, now: float, patience: float) -> Deadlines:
    """Extend both deadlines while a donor exists, and that for giving up while any peer has a state."""
    if poll.donors:
        return _make_deadlines(now, patience)
    if poll.loners:
        return deadlines._replace(give_up=now + patience)
    return deadlines


async def poll_peers(
    node: Node, look_around: Callable[[], Awaitable[dict[str, str]]], spoiled: dict[str, str], deadlines: Deadlines
) -> Poll:
    """Read the roster, and ask every peer whose state is not `spoiled` for its status.

    If peers know a later incarnation of this island's name, and it has not begun yet, it takes the next one.
    """
    problems = dict(spoiled)
    try:
        problems |= await look_around()
    except Exception as error:
        _record_problem(node, problems, "roster", f"{type(error).__name__}: {error}")
        has_no_address = getattr(error, "errno", 0) in (socket.EAI_NONAME, socket.EAI_NODATA)
        if has_no_address and asyncio.get_running_loop().time() > deadlines.settle:
            del problems["roster"]  # a DNS name has no address before its first island runs
    heads = await _fetch_statuses(node, problems)
    has_outer_steps = any("outer" in head for head in heads.values())
    if (node.terms or has_outer_steps) and not node.life.origin:
        await _check_terms(node, heads, problems)
    is_cut_off = not heads and any(_spoiled_key(peer) not in spoiled for peer in node.links.peers or problems)
    has_begun = any(head.get("total") and node.is_same_run(head) for head in heads.values())
    # Incarnations come from the wall clock, which may have been ahead on the machine of this island's last start.
    newest = max((_newest_incarnation(head, node.name) for head in heads.values()), default=0)
    if newest > node.life.incarnation and not node.life.origin:
        node.life.supersede(newest)
    for peer, head in heads.items():
        if why := _why_no_donor(head, node):
            _record_problem(node, problems, peer, why)
    able = {peer: head for peer, head in heads.items() if peer not in problems}
    unable = {peer: head for peer, head in heads.items() if peer in problems}
    return Poll(able, problems, has_begun=has_begun, is_cut_off=is_cut_off, unable=unable)


async def _check_terms(node: Node, heads: dict[str, Head], problems: dict[str, str]) -> None:
    """Raise `Mismatch` if no running peer has this island's model, version and required settings."""
    reasons = [_describe_mismatch(node, peer, head) for peer, head in sorted(heads.items()) if head.get("origin")]
    reasons += [why for why in problems.values() if why.endswith(SAME_VERSION)]
    for address, why in problems.items():
        # An island of another run refuses to list its members, but still reports its status.
        if is_address(address) and why.startswith("refused: "):
            with contextlib.suppress(LinkError):
                head = await node.status(address, address)
                reasons.append(_describe_mismatch(node, printable(head["from"]), head))
    if reasons and all(reasons):
        raise Mismatch(f"island {node.name!r} cannot join this run: {reasons[0]}.")


def _describe_mismatch(node: Node, peer: str, head: Head) -> str:
    """Describe how a peer's required settings or model differ from this island's; empty if they do not."""
    theirs = as_dict(head.get("terms"))
    differences = [
        f"{printable(name)} must be as on {peer}, {printable(theirs.get(name, 'none'))}, "
        f"got {node.terms.get(name, 'none')}"
        for name in node.terms | theirs
        if theirs.get(name) != node.terms.get(name)
    ]
    if differences:
        return "; ".join(differences[:8])
    if why := describe_model_mismatch(head, node.layout):
        return f"{peer} has {why}"
    if head.get("fingerprint") != node.layout.fingerprint:
        return f"{peer} has another cut or wire, or other numbers of hosts and devices"
    return ""


def _check_same_run(node: Node, poll: Poll) -> None:
    """Raise `NoState` if a donor founded another run than that of this island's checkpoint."""
    if not node.clock.total or node.life.origin:
        return
    for peer, head in poll.heads.items():
        is_founder = head.get("donor") and head.get("origin") == SEED
        if is_founder and not _shares_history(node.clock.counts, peer, head):
            raise NoState(_SECOND_RUN_MESSAGE.format(peer=peer, name=node.name))


def _shares_history(counts: Counts, founder: str, status: Head) -> bool:
    """Return whether a checkpoint with these sample counts belongs to the run that `founder` has begun."""
    if f"{founder}@{status['incarnation']}" in counts:
        return True
    if any(count and life.startswith(f"{founder}@") for life, count in counts.items()):
        return False  # it has trained in the checkpoint's run, and then begun again from the seed
    # A checkpoint may omit a founder that had not trained yet. Then the founder's clock knows the checkpoint's samples.
    return not counts.keys().isdisjoint(as_dict(status.get("clock")))


async def _fetch_state(
    node: Node, peers: list[str], receiver: Receiver, poll: Poll, spoiled: dict[str, str], progress: DownloadProgress
) -> Head | None:
    """Ask `peers` in turn for a state without a NaN, and return its header, if any. Record why others gave none."""
    now = asyncio.get_running_loop().time
    for peer in peers:
        checksums = []
        if not poll.has_begun:  # then the same seed has probably given both the same state
            with contextlib.suppress(Exception):  # slicing may need the caller's mesh, which is not set in this thread
                checksums = await node.blocking(receiver.like.checksums)
        asked_at, num_attempts, most_pieces = now(), receiver.num_attempts, progress.record
        first = progress.first_piece(poll.heads[peer], asked_at)
        try:
            head = await node.fetch(peer, STATE, receiver, checksums=checksums, first=first)
        except LinkError as error:
            _record_problem(node, poll.problems, peer, str(error))
            if receiver.num_attempts > num_attempts and receiver.num_bytes > handover.SMALLEST_BATCH:
                progress.note_break(poll.heads[peer], receiver.num_taken, asked_at, now(), node.patience)
            if progress.record > most_pieces:
                return None  # poll again: after a long download, the other statuses may be hours old
        except Spoiled:
            progress.num_pieces = 0
            _record_problem(node, spoiled, _spoiled_key(peer), "it has a NaN in it, and was not taken")
        else:
            node.life.begin_from(f"{peer}, at its step {printable(head.get('steps'))}")
            node.life.catch_up()
            node.clock.replace(as_dict(head.get("clock")))
            node.held.replace(as_dict(head.get("clock")) | as_dict(head.get("held")))
            node.lineage.adopt(parse_branches(head), node.held.counts)
            node.hear(head)
            return head
    return None


def _explain_no_state(poll: Poll) -> str:
    """List why each peer could not give a state, for the message of `NoState`."""
    reasons = dict.fromkeys(poll.heads, "it has none either") | poll.problems
    return "; ".join(f"{peer}: {why}" for peer, why in reasons.items()) or "the roster names no other island"


def _spoiled_key(peer: str) -> str:
    """Return the error key for a NaN in a peer's state. Its link, whose key is its name, may be fine."""
    return f"the state of {peer}"


def _record_problem(node: Node, problems: dict[str, str], who: str, why: str) -> None:
    problems[who] = why
    node.links.record_error(who, why, "failed")


def _why_no_donor(head: Head, node: Node) -> str:
    """Return why a peer that answers cannot give its state; empty if it may."""
    if why := describe_model_mismatch(head, node.layout):
        return f"it has {why}"
    if head.get("ending"):
        return "its run has ended"
    if head.get("is_outlier"):
        return "its changes are refused as outliers"
    return f"its training loop has not called `exchange` for {node.patience:g} s" if head.get("idle") else ""


def _newest_incarnation(head: Head, name: str) -> int:
    """Return the newest incarnation of the island `name` that a peer's status lists, or 0."""
    incarnation = as_dict(head.get("incarnations")).get(name)
    return incarnation if is_incarnation(incarnation) else 0


async def _fetch_statuses(node: Node, problems: dict[str, str]) -> dict[str, Head]:
    """Fetch the status of each peer whose state has had no NaN, and record failures in `problems`."""
    statuses: dict[str, Head] = {}

    async def ask(peer: str) -> None:
        try:
            statuses[peer] = await node.status(peer)
        except LinkError as error:
            _record_problem(node, problems, peer, str(error))

    await asyncio.gather(*(ask(peer) for peer in node.links.peers if _spoiled_key(peer) not in problems))
    return statuses
