"""The distributed final average: each island averages one part of the model, and all fetch that part from it.

A part is an equal share of the flattened parameters, and the island that averages it is its owner. Parts are sent in
chunks, one per message. If all islands have the same reference weights, chunks hold quantized deltas from them.
"""

import asyncio
import hashlib
from collections.abc import AsyncIterator, Awaitable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from crossover_jax._base.leaves import widened
from crossover_jax.islands.membership.node import Node
from crossover_jax.islands.network.stream import Head, LinkError, as_bytes
from crossover_jax.islands.network.transport import Conversation
from crossover_jax.islands.protocol.heads import is_island, is_weight, printable
from crossover_jax.islands.transfer.handover import MAX_WORKING_PATIENCES

CHUNK = 1 << 18  # values in a message
BLOCK = 256  # deltas that share a quantization scale
MOST_NAMES = 4096  # in a plan


class References(NamedTuple):
    """Reference weights, from which deltas are sent if all islands share them. The mean overwrites them in place."""

    leaves: list[np.ndarray | None]  # `DistributedMean.close` empties it
    code_dtype: type[np.signedinteger] = np.int16  # the dtype of a quantized delta


class Plan(NamedTuple):
    """The leader's decision on who contributes to the final average, and who computes it."""

    weights: dict[str, float]  # the averaging coefficient of each contributing island
    owners: list[str]  # those that average a part
    late: list[str]  # those that only take the mean
    reference: str  # the hash of the reference weights if all islands have the same; empty if no deltas are sent


def parse_plan(ending: Head) -> Plan | None:
    """Return the plan for the final average in a peer's status; None unless it is valid."""
    match ending.get("plan"):
        case [dict() as weights, [_, *_] as owners, list() as late, str() as reference]:
            names = [*weights, *owners, *late]
            are_names = len(names) <= MOST_NAMES and all(map(is_island, names))
            if are_names and weights and all(map(is_weight, weights.values())) and len(set(owners)) == len(owners):
                return Plan(weights, list(owners), late, reference)
    return None


def hash_references(references: References) -> str:
    """Hash the exact values of the reference weights; empty if there are none."""
    hasher = hashlib.sha256()
    leaves = {number: leaf for number, leaf in enumerate(references.leaves) if leaf is not None}
    for number, leaf in leaves.items():
        hasher.update(str(number).encode())
        hasher.update(as_bytes(leaf.astype(widened(leaf.dtype), copy=False)))
    return hasher.hexdigest()[:16] if leaves else ""


class _Chunk(NamedTuple):
    """Consecutive values of one flattened leaf. With a reference, they are sent as quantized deltas from it."""

    leaf: int
    place: slice
    values: np.ndarray  # this island's
    reference: np.ndarray | None
    code_dtype: type[np.signedinteger]

    @property
    def num_bytes(self) -> int:
        if self.reference is None:
            return self.values.nbytes
        return np.dtype(self.code_dtype).itemsize * self.values.size + 4 * -(-self.values.size // BLOCK)

    def encode(self, values: np.ndarray) -> bytes:
        """Serialize values, as block-quantized deltas if the chunk has a reference."""
        if self.reference is None:
            return values.astype(self.values.dtype).tobytes()
        largest_level = np.iinfo(self.code_dtype).max
        with np.errstate(all="ignore"):  # NaN or inf makes the scale non-finite, which the receiver detects
            differences = values - self.reference.astype(np.float32)
            scales = np.maximum.reduceat(np.abs(differences), np.arange(0, values.size, BLOCK)) / np.float32(
                largest_level
            )
            levels = np.rint(differences / np.repeat(np.where(scales > 0, scales, 1), BLOCK)[: values.size])
            return scales.tobytes() + levels.clip(-largest_level, largest_level).astype(self.code_dtype).tobytes()

    def decode(self, body: bytes | bytearray) -> np.ndarray:
        """Invert `encode`, by one product and one sum in numpy, which give the same bits on every machine."""
        if self.reference is None:
            return np.frombuffer(body, self.values.dtype)
        scales = np.frombuffer(body, np.float32, -(-self.values.size // BLOCK))
        levels = np.frombuffer(body, self.code_dtype, offset=scales.nbytes)
        with np.errstate(all="ignore"):
            return self.reference.astype(np.float32) + levels * np.repeat(scales, BLOCK)[: levels.size]


class DistributedMean:
    """One island's side of a reduce-scatter and an all-gather. It follows one plan, once.

    Each of n links carries 2 (n − 1) / n models each way. Only its owner computes a part, so all get the same bits.
    """

    def __init__(self, node: Node, leaves: Sequence[np.ndarray], references: References, limit: float):
        self.plan: Plan | None = None
        self._node = node
        self._leaves = leaves
        self._references = references.leaves
        self._code_dtype = references.code_dtype
        self._taken: set[str] = set()  # owners whose mean has begun to replace the references of their part
        self._limit = limit  # the largest magnitude that is accepted
        self._part: list[bytes] | None = None  # the encoded mean of this island's part
        self._is_decided = asyncio.Event()  # set once `_part` is computed, or has failed
        node.handlers.add_answer("part", self._answer)

    async def follow(self, plan: Plan) -> list[np.ndarray] | None:
        """Run the reduce-scatter and the all-gather, and return the mean; None if a peer fails or sends bad values."""
        self.plan = plan
        mean = []
        for number, leaf in enumerate(self._leaves):
            reference = self._reference(plan, number)
            is_usable = reference is not None and (reference.shape, reference.dtype) == (leaf.shape, leaf.dtype)
            mean.append(reference if is_usable else np.empty(leaf.shape, leaf.dtype))

        async def collect(owner: str) -> None:
            chunks = self._chunks(plan, owner)
            if owner == self._node.name:
                self._part = await self._average(plan, chunks)
                self._is_decided.set()
            async for number, values in self._fetch_chunks(plan, owner, chunks, is_mean=True):
                self._taken.add(owner)
                mean[chunks[number].leaf].reshape(-1)[chunks[number].place] = values

        try:
            await _gather_or_cancel(map(collect, plan.owners))
        except LinkError as error:
            self._node.links.record_error("the last mean", f"{error}; one island computes it instead", "failed")
            self._part = None  # nobody may complete this plan once the leader has given it up
            return None
        finally:
            self._is_decided.set()
        return mean

    def close(self) -> None:
        """Free this island's parameters and the reference weights. The list is emptied because callers share it."""
        self._leaves = []
        self._references.clear()

    def _reference(self, plan: Plan, number: int) -> np.ndarray | None:
        """Return the reference weights of leaf `number`, or None if it is not sent as deltas."""
        has_reference = plan.reference and number < len(self._references)  # the model state has none
        return self._references[number] if has_reference and self._leaves[number].dtype == np.float32 else None

    def _chunks(self, plan: Plan, owner: str) -> list[_Chunk]:
        """Return the chunks that `owner` averages: its equal stretch of the concatenated leaves."""
        total = sum(leaf.size for leaf in self._leaves)
        index = plan.owners.index(owner)
        begin = total * index // len(plan.owners)
        end = total * (index + 1) // len(plan.owners)
        chunks = []
        for number, leaf in enumerate(self._leaves):
            reference = self._reference(plan, number)
            for start in range(max(begin, 0), min(end, leaf.size), CHUNK):
                place = slice(start, min(start + CHUNK, end))
                base = None if reference is None else reference.reshape(-1)[place]
                chunks.append(_Chunk(number, place, leaf.reshape(-1)[place], base, self._code_dtype))
            begin -= leaf.size
            end -= leaf.size
        return chunks

    async def _average(self, plan: Plan, chunks: Sequence[_Chunk]) -> list[bytes]:
        """Fetch these chunks from all islands, and return their encoded weighted mean."""
        sums = [np.zeros(chunk.values.size, widened(chunk.values.dtype)) for chunk in chunks]
        heaviest = max(plan.weights.values())
        total = sum(plan.weights.values()) / heaviest

        async def add(name: str) -> None:
            async for number, values in self._fetch_chunks(plan, name, chunks, is_mean=False):
                sums[number] += plan.weights[name] / heaviest * values.astype(sums[number].dtype)

        def encode() -> list[bytes]:
            return [chunk.encode(sums.pop() / total) for chunk in reversed(chunks)][::-1]  # each sum is freed at once

        await _gather_or_cancel(map(add, plan.weights))
        return await self._node.blocking(encode)

    async def _fetch_chunks(
        self, plan: Plan, name: str, chunks: Sequence[_Chunk], *, is_mean: bool
    ) -> AsyncIterator[tuple[int, np.ndarray]]:
        """Yield each chunk of an island's mean, or of its own parameters. Raises `LinkError`."""
        if name == self._node.name:
            for number, chunk in enumerate(chunks):
                values = chunk.decode(self._part[number]) if self._part and is_mean else chunk.values
                yield number, self._check_magnitude(name, values)
                await asyncio.sleep(0)  # peers must be answered meanwhile
            return
        now = asyncio.get_running_loop().time
        async with self._node.ask(name, "part", plan=list(plan), mean=is_mean) as (conversation, head):
            deadline = now() + MAX_WORKING_PATIENCES * self._node.patience
            while "wait" in head and now() < deadline:
                head, _ = await conversation.receive()
                if self._node.donor.active:  # no deadline applies while this island is still sending on a slow link
                    deadline = now() + MAX_WORKING_PATIENCES * self._node.patience
            if "ready" not in head:
                raise LinkError(
                    f"{name} has not handed over its part: {printable(head.get('refused', 'it took too long'))}"
                )
            for number, chunk in enumerate(chunks):
                _, body = await conversation.receive(chunk.num_bytes)
                if len(body) != chunk.num_bytes:
                    raise LinkError(f"{chunk.num_bytes} bytes were asked of {name}, and {len(body)} have come")
                yield number, self._check_magnitude(name, chunk.decode(body))

    def _check_magnitude(self, name: str, values: np.ndarray) -> np.ndarray:
        """Return the values, or raise `LinkError` if they are not finite or too large."""
        if not np.isfinite(values).all() or float(np.abs(values).max()) > self._limit:
            raise LinkError(f"the last parameters of {name} must be finite and at most {self._limit:.3g}, and are not")
        return values

    async def _answer(self, conversation: Conversation, head: Head) -> None:
        """Send a peer the part of this island's parameters, or of the mean, that it asks for."""
        await conversation.send(self._node.hello() | {"wait": True})
        plan = parse_plan(head)
        bodies = None
        if plan is not None and head.get("mean"):
            bodies = await self._wait_for_own_mean(conversation, plan)
        elif plan is not None and head["from"] in plan.owners and self._leaves:
            bodies = self._encode_own_chunks(plan, head["from"])
        if bodies is None:
            await conversation.send({"refused": "it has no part of this mean"})
            return
        with self._node.donor.serving():
            await conversation.send({"ready": True})
            for body in bodies:
                await conversation.send({}, body)

    def _encode_own_chunks(self, plan: Plan, owner: str) -> Iterator[bytes]:
        """Yield the encoded chunks of this island's parameters that `owner` averages."""
        for chunk in self._chunks(plan, owner):
            # Deltas cannot be encoded once the mean has overwritten the references. An owner fetches all its inputs
            # before it has a mean, so this happens only with a second leader or a restarted owner.
            if owner in self._taken or (self._taken and plan != self.plan):
                raise LinkError(f"{owner} asks for a part that a mean has replaced")
            yield chunk.encode(chunk.values)

    async def _wait_for_own_mean(self, conversation: Conversation, plan: Plan) -> list[bytes] | None:
        """Wait for this island's part of the mean, with keep-alives to the asker; None if there will be none."""
        now = asyncio.get_running_loop().time
        deadline = now() + self._node.patience  # for this island to hear of the plan
        while self.plan == plan or (self.plan is None and now() < deadline):
            try:
                async with asyncio.timeout(1.0):
                    await self._is_decided.wait()
                return self._part if self.plan == plan else None
            except TimeoutError:
                await conversation.send({"wait": True})
        return None


async def _gather_or_cancel(awaitables: Iterable[Awaitable[Any]]) -> None:
    """Run awaitables concurrently. The first error cancels the others, and is raised as it is."""
    tasks = [asyncio.ensure_future(awaitable) for awaitable in awaitables]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
