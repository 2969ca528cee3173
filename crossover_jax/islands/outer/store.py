"""The global parameters φ, their momentum and the error feedback, sharded over an island's devices.

Only the training thread launches programs here, on all hosts at the same steps and in the same order. The first host
decides the updates, and the others get only the `Plan` that it broadcasts.

The model is split into segments, and each segment into parts, indexed by `row`. A stripe is one part on each device. θ
(`fast`) is the island's local parameters, and a mean is an encoded outer step.
"""

import functools
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from crossover_jax._base.leaves import PyTree, widened
from crossover_jax.exchange.changes import Rows
from crossover_jax.islands.outer import offload
from crossover_jax.islands.outer.arithmetic import STATISTICS, Feedback, Values, Write
from crossover_jax.islands.outer.programs import cached_programs
from crossover_jax.islands.outer.replica import Mean, Restart
from crossover_jax.islands.outer.segments import SegmentedParameters
from crossover_jax.islands.transfer.boxes import committed_sharding
from crossover_jax.islands.transfer.relay import Relay

Leaves = list[Any]


class Update(NamedTuple):
    """What the devices are to do with one part."""

    write: Write
    restart: Restart | None = None
    means: Sequence[Mean] = ()  # after the restart
    feedback: Feedback = Feedback.KEEP


class Plan(NamedTuple):
    """Which programs the updates of a segment need."""

    segment: int
    fetched: list[int]  # stripes with a part that a peer's copy replaces
    begun: list[int]  # stripes in which φ begins anew as θ
    num_steps: int  # the most outer steps that any part takes


class Encoded(NamedTuple):
    """A part's encoded pseudo-gradient, with its statistics."""

    message: np.ndarray
    norm: float  # of φ − θ
    slow_norm: float
    largest: float  # magnitude in θ
    checksum: int  # of φ and the momentum
    is_damaged: int


class Upload(NamedTuple):
    """Encoded outer steps, by row, that have been put on the first host's devices."""

    means: Mapping[int, Mean]
    relay: Relay
    arrays: list[jax.Array]

    def matches(self, means: Mapping[int, Mean], relay: Relay) -> bool:
        """Return whether these mean pseudo-gradients are the ones already uploaded, in the device layout of `relay`."""
        is_alike = relay is self.relay and means.keys() == self.means.keys()
        return is_alike and all(mean is self.means[row] for row, mean in means.items())


class _Sent(NamedTuple):
    """A segment's local parameters at the time when its pseudo-gradient was encoded."""

    fast: Rows
    error: Rows  # the new error feedback, which applies only if that pseudo-gradient is averaged


class Store:
    """Holds the outer state on the devices, and launches the programs that read and update it.

    Functions that it returns wait for the devices, and may be called by any thread of the first host.
    """

    def __init__(self, parameters: SegmentedParameters):
        self._parameters = parameters
        self._segmentation = parameters.segmentation
        self._in_order = parameters.hosts.in_order
        self._values = offload.OffloadedTrees[Values](parameters.settings.offload)
        self._origins = offload.OffloadedTrees[Rows](is_offloaded=None)  # θ at the join, until φ has come
        self._sent: dict[int, _Sent] = {}
        self._shardings = tuple(parameters.shardings)
        self._programs = cached_programs(self._segmentation, parameters.settings, self._shardings)
        self._relay = Relay(parameters.hosts, self._programs.sharding)
        self.arithmetic = self._programs.arithmetic

    def compilation(self, *, donate: bool) -> Callable[[], None]:
        """Return a function that compiles all programs, for the parameters' latest shardings."""
        leaves = [x.update(sharding=y) for x, y in zip(self._parameters.shapes, self._shardings, strict=True)]
        return functools.partial(self._programs.compile, leaves, donate=donate)

    # Beginning

    def begin(self, leaves: Leaves, momentum: Leaves | None = None) -> float:
        """Initialize the global parameters from these leaves, and return their largest magnitude."""
        self._reshard_if_needed(leaves)
        self._values.clear()
        self.release(sent=(), origins=())
        largest = 0.0
        for segment in range(self._segmentation.every):
            rows = self._read(leaves, segment), momentum and self._read(momentum, segment)
            self._values[segment], magnitudes = self._programs.begin(*rows)
            largest = max(largest, *map(float, self._gather_parts(magnitudes)()))
            self._values.offload_recent()
        return largest

    def restore(self, slow: Leaves, momentum: Leaves) -> float:
        """Load saved global parameters and momentum onto the devices, and return the parameters' largest magnitude."""
        return self.begin(*([*map(_device_put, leaves, self._shardings)] for leaves in (slow, momentum)))

    def begin_provisionally(self, leaves: Leaves) -> float:
        """Keep these leaves as the starting point of local training until the global parameters have been fetched."""
        largest = self.begin(leaves)
        for segment in range(self._segmentation.every):
            self._origins.share(segment, self._values, lambda values: values.slow)
        return largest

    # Each step

    def plan(self, segment: int, updates: Mapping[int, Update]) -> Plan:
        """Summarize which programs a segment's updates need, so that all hosts launch the same ones."""
        restarts = {row: update.restart for row, update in updates.items() if update.restart is not None}
        fetched = {self.stripe_of(row) for row, restart in restarts.items() if restart.body is not None}
        begun = {self.stripe_of(row) for row, restart in restarts.items() if restart.body is None}
        return Plan(segment, sorted(fetched), sorted(begun), max(len(update.means) for update in updates.values()))

    def stripe_of(self, row: int) -> int:
        """Return a part's index among the parts of its segment that lie on the same device."""
        return row // self._programs.num_devices

    def enter(self, leaves: Leaves) -> None:
        """Adapt to the parameters' shardings, and offload what the last step's programs have finished with."""
        self._reshard_if_needed(leaves)
        self._values.offload_recent(may_return=True)
        self._origins.offload_recent()

    def upload(self, means: Mapping[int, Mean]) -> Upload:
        """Put one encoded mean of each part on the devices.

        Another thread may call this ahead of time: for 70B parameters, it would cost the training loop a third of a
        step.
        """
        sizes, relay = self._segmentation, self._relay
        messages = self._stack_parts({row: x.message for row, x in means.items()}, np.uint8, sizes.message_bytes)
        residuals = self._stack_parts({row: x.residual for row, x in means.items()}, np.uint8, sizes.residual_bytes)
        return Upload(means, relay, relay.upload([messages, residuals]))

    def update(
        self, leaves: Leaves, plan: Plan, updates: Mapping[int, Update], upload: Upload | None = None, *, donate: bool
    ) -> Leaves:
        """Apply a segment's outer steps, and return the updated local parameters. A matching `upload` is reused."""
        segment, programs = plan.segment, self._programs
        earlier = self._values[segment]
        values = self._replace_parts(earlier, leaves, plan, updates)
        sent = self._sent.get(segment, _Sent(earlier.slow, earlier.error))
        is_damaged = None
        for number in range(max(plan.num_steps, 1)):
            means = {row: x.means[number] for row, x in updates.items() if number < len(x.means)}
            flags = {row: (row in means, Feedback.KEEP if number else x.feedback) for row, x in updates.items()}
            if upload is None or not upload.matches(means, self._relay):
                upload = self.upload(means)
            on_devices = *self._relay.pass_on(upload.arrays), self._relay.scatter(self._stack_parts(flags, np.uint8, 2))
            values, is_damaged = programs.step(values, sent.error, *on_devices)
        self._values[segment] = values
        origin = self._origins.get(segment) or earlier.slow
        writes = self._scatter_writes({row: update.write for row, update in updates.items()}, others=Write())
        terms = values.slow, earlier.slow, origin, sent.fast
        return self._in_order(programs.write[donate](leaves, np.int32(segment), terms, is_damaged, writes))

    def _replace_parts(self, values: Values, leaves: Leaves, plan: Plan, updates: Mapping[int, Update]) -> Values:
        """Overwrite the parts of a segment's outer state that were fetched from peers or are initialized anew."""
        if not plan.fetched and not plan.begun:
            return values
        programs, count = self._programs, self._programs.num_devices
        restarts = {row: update.restart for row, update in updates.items() if update.restart is not None}
        values = programs.duplicate(values)  # `with_copy` works in place
        for stripe in plan.fetched:
            bodies, is_taken = np.zeros((count, self.arithmetic.values_bytes), np.uint8), np.zeros(count, bool)
            for row, restart in restarts.items():
                if self.stripe_of(row) == stripe and restart.body is not None:
                    bodies[row % count], is_taken[row % count] = restart.body, True
            values = programs.with_copy(
                values, np.int32(stripe), *self._relay.scatter([self.arithmetic.split(bodies), is_taken])
            )
        if plan.begun:
            begun, _ = programs.begin(self._read(leaves, plan.segment), None)
            is_begun = self._stack_parts({row: restart.body is None for row, restart in restarts.items()}, bool)
            for stripe in plan.begun:
                body = programs.copy(begun, np.int32(stripe))
                values = programs.with_copy(values, np.int32(stripe), body, self._relay.scatter(is_begun[:, stripe]))
        return values

    def encode(self, leaves: Leaves, segment: int, scales: Mapping[int, float]) -> Callable[[], list[Encoded]]:
        """Start encoding a segment's pseudo-gradients, and return a function that waits for them.

        The caller may donate the leaves as soon as this returns.
        """
        fast, on_devices = self._read(leaves, segment), self._relay.scatter(self._stack_parts(scales, np.float32))
        messages, error = self._programs.encode(self._values[segment], fast, on_devices)
        self._sent[segment] = _Sent(fast, error)
        messages, size = self._gather_parts(messages), self._segmentation.message_bytes
        return lambda: [Encoded(x[:size], *x[size:].view(STATISTICS).item()) for x in messages()]

    def copy(self, segment: int, stripe: int) -> Callable[[int], np.ndarray]:
        """Start copying one part from each device for a peer, and return a function from a part's row to its bytes."""
        gathered = list(map(self._relay.gather, self._programs.copy(self._values[segment], np.int32(stripe))))
        arrays = functools.cache(lambda: list(map(self._relay.rows, gathered)))
        return lambda row: np.concatenate([rows[row % len(rows)].view(np.uint8) for rows in arrays()])

    def release(self, *, sent: Collection[int], origins: Collection[int]) -> None:
        """Free the snapshots of local parameters, except for the segments in `sent` and in `origins`.

        `sent` keeps the snapshot from a segment's last encoding, and `origins` the one from the join.
        """
        self._sent = {segment: kept for segment, kept in self._sent.items() if segment in sent}
        self._origins.keep_only(origins)

    # For checkpoints and the end

    def checksums(self) -> list[list[int]]:
        """Return the checksum of each part's outer state, by segment and row."""
        checksums = [self._values.load(segment, lambda values: values.checksum) for segment in self._values]
        return [list(map(int, self._gather_parts(each)())) for each in checksums]

    def leaves(self, field: str) -> Leaves:
        """Return the global parameters (`"slow"`) or the `"momentum"`, laid out as the model, in float32 or wider."""
        shapes = zip(self._parameters.shapes, self._shardings, strict=True)
        leaves = [jnp.zeros(leaf.shape, widened(leaf.dtype), device=sharding) for leaf, sharding in shapes]
        writes = self._scatter_writes({}, others=Write(keep=0.0, slow=1.0))
        is_damaged = self._relay.scatter(self._stack_parts({}, bool))
        for segment in self._values:
            rows = self._values.load(segment, lambda values: getattr(values, field))
            terms = ([row.astype(widened(row.dtype)) for row in rows],) * 4
            leaves = self._programs.write[True](leaves, np.int32(segment), terms, is_damaged, writes)
            jax.block_until_ready(leaves)  # or the copies of all segments would be on the devices at once
        return leaves

    # Layouts

    def _read(self, leaves: Leaves, segment: int) -> Rows:
        """Extract a segment from the leaves, with whole parts on each device."""
        return self._in_order(self._programs.read(leaves, np.int32(segment)))

    def _stack_parts(self, by_row: Mapping[int, Any], dtype: Any, *shape: int) -> np.ndarray:
        """Stack the parts' values into a host array `[devices, depth, ...]`, with zeros for missing ones and None."""
        count = self._programs.num_devices
        array = np.zeros((count, self._programs.depth, *shape), dtype)
        for row, value in by_row.items():
            if value is not None:
                array[row % count, row // count] = value
        return array

    def _scatter_writes(self, by_row: Mapping[int, Write], *, others: Write) -> Any:
        """Put each part's update coefficients on its device, with `others` as the default."""
        writes = {row: by_row.get(row, others) for row in range(self._segmentation.num_parts)}
        return self._relay.scatter(self._stack_parts(writes, np.float32, len(Write._fields)))

    def _gather_parts(self, array: jax.Array) -> Callable[[], list[np.ndarray]]:
        """Start gathering a segment's array to the first host, and return a function that waits for its parts."""
        relay, gathered, num_parts = self._relay, self._relay.gather(array), self._segmentation.num_parts

        def by_row() -> list[np.ndarray]:
            devices = relay.rows(gathered)
            return [devices[row % len(devices)][row // len(devices)] for row in range(num_parts)]

        return by_row

    def _reshard_if_needed(self, leaves: Leaves) -> None:
        """Reshard the outer state if the parameters' shardings have changed, as a first step may do."""
        shardings, before = tuple(map(committed_sharding, leaves)), self._programs
        if shardings == self._shardings:
            return
        self._shardings = shardings
        self._programs = programs = cached_programs(self._segmentation, self._parameters.settings, shardings)
        if programs.sharding == before.sharding:
            return
        self._relay = Relay(self._parameters.hosts, programs.sharding)

        def moved(array: Any) -> jax.Array:
            if programs.num_devices != before.num_devices:
                parts = np.asarray(array).swapaxes(0, 1).reshape(-1, *array.shape[2:])[: self._segmentation.num_parts]
                array = self._stack_parts(dict(enumerate(parts)), array.dtype, *array.shape[2:])
            return jax.device_put(array, programs.sharding) if programs.sharding else jnp.asarray(np.asarray(array))

        self._sent = jax.tree.map(moved, self._sent)
        for trees in self._values, self._origins:
            for segment in trees:
                trees[segment] = jax.tree.map(moved, trees[segment])
                trees.offload_recent()


def _device_put(leaf: PyTree, sharding: jax.sharding.Sharding | None) -> jax.Array:
    """Put an array on the devices under a sharding that may span several hosts; uncommitted for None."""
    if sharding is None:
        return jnp.asarray(np.asarray(leaf))
    if isinstance(leaf, jax.Array):
        return jax.device_put(leaf, sharding)
    return jax.make_array_from_callback(np.shape(leaf), sharding, np.asarray(leaf).__getitem__)
