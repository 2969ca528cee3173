"""Averages DiLoCo's pseudo-gradients (*changes*) over a mesh, with the messages of `changes.py`.

Each worker owns one row of the values. An all-to-all brings the rows to their owners, and an all-gather returns their
means. φ stands for the outer parameters.

Each worker keeps its quantization error in an *error buffer*, and sends it later (error feedback). Its own row is never
sent, and so has no such error. That row of the buffer instead holds n times the part of the row's mean that is still
unsent. The average of all workers' buffers is therefore exactly the update that φ has not yet received. The buffers
have the shapes of the parameters, whatever the number of workers.
"""

import itertools
import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import PartitionSpec as P
from jaxtyping import Array

from crossover_jax._base.axes import vary
from crossover_jax._base.leaves import PyTree
from crossover_jax.backends import tpus
from crossover_jax.backends.gpus import gradient_token, send_early
from crossover_jax.exchange import changes
from crossover_jax.exchange.changes import Codec, Rows
from crossover_jax.exchange.means import means
from crossover_jax.exchange.packing import map_parts
from crossover_jax.exchange.shards import inner_axes
from crossover_jax.exchange.wire import Wire

# A fault has ended if a recently reset segment has changed this many times less than the average one. With a ratio of
# 16, a small segment can pass by chance, and the reset then lets a lasting fault in.
ENDED_RATIO = 100


class Refusals(NamedTuple):
    """How much of each worker's pseudo-gradient a mean includes, and whether this worker should discard its own."""

    scales: Array  # [workers]: 1 for a usual change, less for an outlier, and 0 for one that is rejected
    is_far_off: Array  # as `Owners` defines it


class _Outgoing(NamedTuple):
    """What a worker sends in one collective, with the values that it needs again when the others' messages arrive."""

    codec: Codec
    worker: Array
    rows: Rows  # the unquantized pseudo-gradient, or the error buffer
    own_row: Rows
    messages: Array
    sent: Rows  # the messages, decoded again


class Owners:
    """A quantized all-reduce with error feedback, in which each worker along `axes` averages one part of the values.

    Methods take one worker's tree, in float32 or wider.

    `squares` are `[devices, 4]`: the squared norms of the whole change, of φ, of the outer momentum and of the change
    of a recently reset segment, in each device's shards. They serve to reject outliers, and with `squares=None` every
    change is accepted. They are summed over a worker's devices only after the messages have arrived. XLA:GPU would
    merge an earlier sum with an all-reduce of the gradient, and the messages would have to wait for it.

    A stream resets a rejected worker segment by segment, unless it is *far off*. That is so in two cases:

    * Its change would be rejected even at `1 / num_segments` of its norm. Then so will the single step after its reset.
    * Its fault has ended, since the recently reset segment has hardly changed. The last segments that still hold the
      fault would otherwise be few enough to count.
    """

    def __init__(self, axes: tuple[str, ...], wire: Wire, specs: PyTree = None, num_segments: int = 1):
        self.axes = axes
        self.wire = wire
        self.specs = specs
        self.num_segments = num_segments
        self.num_workers = math.prod(map(lax.axis_size, axes))
        self._inner_axes = tuple(inner_axes(axes[0]))

    def mean(self, change: PyTree, squares: Array | None) -> tuple[PyTree, PyTree, Array]:
        """Average pseudo-gradients; return the mean, this worker's quantization error, and the number rejected."""
        if self.num_workers == 1:  # nothing is sent
            return change, jax.tree.map(jnp.zeros_like, change), jnp.int32(0)
        return self._map_devices(self._mean, change, squares, results=2)[:3]

    def scatter(self, change: PyTree, squares: Array | None) -> tuple[PyTree, Array, Array]:
        """Reduce-scatter the pseudo-gradients, and keep this worker's part of the mean in its error buffer.

        Returns that buffer, the number of rejected workers, and whether this one is far off.
        """
        if self.num_workers == 1:
            return change, jnp.int32(0), jnp.bool_(False)
        return self._map_devices(self._scatter, change, squares, gradient_token(), results=1)

    def gather(self, error: PyTree) -> tuple[PyTree, ...]:
        """All-gather the mean that `scatter` left in the error buffers, and return it with the remaining error."""
        if self.num_workers == 1:
            return error, jax.tree.map(jnp.zeros_like, error)
        return map_parts(self._gather, error, self.axes[0], None, self.specs, gradient_token(), results=2)

    def scatter_and_gather(self, change: PyTree, error: PyTree, squares: Array | None) -> tuple[tuple, tuple]:
        """Reduce-scatter new pseudo-gradients and all-gather the previous mean, in a single all-to-all.

        The results and the bytes are those of `scatter(change, squares)` and `gather(error)`.
        """
        if self.num_workers == 1:
            return self.scatter(change, squares), self.gather(error)
        specs = None if self.specs is None else (self.specs, self.specs)
        for_pairs = Owners(self.axes, self.wire, specs, self.num_segments)
        (change_error, mean_error), (mean, _), *refusals = for_pairs._map_devices(
            self._scatter_and_gather, (change, error), squares, gradient_token(), results=2
        )
        return (change_error, *refusals), (mean, mean_error)

    def _map_devices(
        self, function: Callable, tree: PyTree, squares: Array | None, *others: Any, results: int
    ) -> tuple:
        """Run a collective `function` on each device's shards, and return its results with the count of rejections.

        `function(parts, squares, *others)` returns lists of parts and `Refusals`. The result has a tree for each list,
        the number of rejected workers, and whether this one is far off.
        """

        def on_device(_: list[str], parts: list[Array], *others: Any) -> list[Array]:
            if squares is None:
                return list(itertools.chain(*function(parts, None, *others)[0]))
            # Without `specs`, a device's row of the squares arrives flat, as every whole leaf does.
            lists, (scales, is_far_off) = function(parts[:-1], parts[-1].reshape(-1), *others)
            counts = jnp.stack([jnp.sum(x, dtype=jnp.float32) for x in (scales == 0, is_far_off)])
            # Results must have the shapes of the inputs, so the counts are padded to the shape of `squares`.
            counts = jnp.pad(counts, (0, 2)).reshape(parts[-1].shape)
            return [part for parts in lists for part in (*parts, counts)]

        specs = None if self.specs is None else (self.specs, P(self._inner_axes))
        pairs = map_parts(on_device, (tree, squares), self.axes[0], None, specs, *others, results=results)
        counts = jnp.zeros(2, jnp.int32) if squares is None else pairs[0][1].astype(jnp.int32).max(0)
        return *(tree for tree, _ in pairs), counts[0], counts[1] > 0

    def _mean(self, parts: list[Array], squares: Array | None) -> tuple[list[list[Array]], Refusals]:
        """Average one device's shards over the accepted workers, quantized wherever that saves bytes."""
        is_quantized = [self.wire.is_narrower(part) for part in parts]
        quantized = [part for part, flag in zip(parts, is_quantized, strict=True) if flag]
        exact = [part for part, flag in zip(parts, is_quantized, strict=True) if not flag]
        if quantized:
            mean, error, refusals = self._quantized_mean(quantized, squares)
        else:
            mean, error, refusals = [], [], self._find_outliers(squares, self._squares_by_all_reduce)
        is_accepted = refusals.scales > 0
        exact = [changes.apply_scale(refusals.scales[self._worker_index()], part) for part in exact]
        for axis in self.axes:
            exact = means(exact, axis)
        quantized_pairs = zip(mean, error, strict=True)
        exact_pairs = ((changes.rescale_to_accepted(part, is_accepted), jnp.zeros_like(part)) for part in exact)
        pairs = [next(quantized_pairs if flag else exact_pairs) for flag in is_quantized]
        return [[mean for mean, _ in pairs], [error for _, error in pairs]], refusals

    def _quantized_mean(self, parts: list[Array], squares: Array | None) -> tuple[list[Array], list[Array], Refusals]:
        """Average by a quantized all-to-all and all-gather; return the mean, the error and the rejections."""
        me, own = self._worker_index(), self._encode_change(parts, squares)
        codec = own.codec
        change, sent, own_mean, refusals = self._average_row(own, self._all_to_all(own.messages), squares)
        message, _ = changes.encode_row(codec, own_mean, me)
        mean = changes.decode_mean(codec, self._all_gather(message))

        def quantization_error(change: Array, sent: Array, own_mean: Array, mean: Array) -> Array:
            # This is change − sent, plus the mean's error in the own row. Keep the order of operations: stored runs
            # depend on its rounding to resume bit for bit.
            return (change + (mean - sent)).at[me].add(self.num_workers * (own_mean - mean[me])) - mean

        return (
            codec.to_leaves(mean),
            codec.to_leaves(list(map(quantization_error, change, sent, own_mean, mean))),
            refusals,
        )

    def _scatter(self, parts: list[Array], squares: Array | None, token: Array | None) -> tuple[list[list], Refusals]:
        """Reduce-scatter one device's shards of the pseudo-gradient, overlapped with the gradient computation."""
        change = self._encode_change(parts, squares)
        error, refusals = self._receive_changes(change, send_early(self._all_to_all, change.messages, token), squares)
        return [error], refusals

    def _gather(self, _: list[str], parts: list[Array], token: Array | None) -> list[Array]:
        """All-gather one device's shards of the mean, and return them followed by the remaining errors."""
        own_mean = self._encode_mean(parts)
        mean, error = self._receive_means(own_mean, send_early(self._all_gather, own_mean.messages, token))
        return mean + error

    def _scatter_and_gather(
        self, parts: list[Array], squares: Array | None, token: Array | None
    ) -> tuple[list[list], Refusals]:
        """Reduce-scatter the first half of one device's shards and all-gather the second, in one all-to-all."""
        half = len(parts) // 2
        change, own_mean = self._encode_change(parts[:half], squares), self._encode_mean(parts[half:])
        messages = jnp.hstack([change.messages, jnp.tile(own_mean.messages, (self.num_workers, 1))])
        received = send_early(self._all_to_all, lax.optimization_barrier(messages), token)
        received_changes, received_means = jnp.split(received, [change.messages.shape[1]], axis=1)
        change_error, refusals = self._receive_changes(change, received_changes, squares)
        mean, mean_error = self._receive_means(own_mean, received_means)
        return [change_error + mean_error, mean + mean], refusals  # each result must have the shapes of `parts`

    def _encode_change(self, parts: list[Array], squares: Array | None) -> _Outgoing:
        """Quantize this worker's pseudo-gradient into one message for each worker."""
        codec, me = Codec(parts, self.num_workers, self.wire), self._worker_index()
        change = codec.to_rows(self._cast_to_varying(parts))
        own_row = [rows[me] for rows in change]
        messages, sent = changes.encode_change(codec, change, None if squares is None else jnp.sqrt(squares[0]))
        # The select is always true, and only makes the messages depend on the worker. Under `vmap`, the all-to-all gets
        # a wrong shape if its operand is unbatched, as in a loop's first step. The select must stay outside of
        # `send_early`, where XLA would move it to the stream of the messages.
        return _Outgoing(codec, me, change, own_row, _zero_unless(self._worker_index() >= 0, messages), sent)

    def _encode_mean(self, parts: list[Array]) -> _Outgoing:
        """Quantize this worker's part of the mean, which waits in its error buffer."""
        codec, me = Codec(parts, self.num_workers, self.wire), self._worker_index()
        error = codec.to_rows(self._cast_to_varying(parts))
        own_mean = [rows[me] / self.num_workers for rows in error]
        return _Outgoing(codec, me, error, own_mean, *changes.encode_row(codec, own_mean, me))

    def _receive_changes(self, own: _Outgoing, received: Array, squares: Array | None) -> tuple[list[Array], Refusals]:
        """Average the received pseudo-gradients into the error buffer, and return it with the rejections."""
        change, sent, own_mean, refusals = self._average_row(own, received, squares)
        error = list(map(jnp.subtract, change, sent))
        error = changes.replace_row(error, self._worker_index(), [self.num_workers * x for x in own_mean])
        return own.codec.to_leaves(error), refusals

    def _receive_means(self, own: _Outgoing, received: Array) -> tuple[list[Array], list[Array]]:
        """Decode the gathered mean, and return it with this worker's error buffer less what was sent."""
        mean = changes.decode_mean(own.codec, received)
        unsent = [self.num_workers * (x - y) for x, y in zip(own.own_row, own.sent, strict=True)]
        error = changes.replace_row(own.rows, own.worker, unsent)
        return own.codec.to_leaves(mean), own.codec.to_leaves(error)

    def _average_row(self, own: _Outgoing, received: Array, squares: Array | None) -> tuple[Rows, Rows, Rows, Refusals]:
        """Average this worker's part of all pseudo-gradients, with outliers scaled down or left out.

        Returns (this worker's change, that change as the owners decoded it, the mean of this worker's row, the
        rejections). The first two have this worker's scale, so that error feedback does not resend the rest.
        """
        refusals = self._find_outliers(squares, lambda _: jnp.square(changes.read_norms(received)))
        scales, me = refusals.scales, own.worker
        own_mean = changes.average_changes(own.codec, received, me, scales, (me, own.own_row))
        sent = changes.replace_row(own.sent, me, own.own_row)
        change, sent = jax.tree.map(partial(changes.apply_scale, scales[me]), (own.rows, sent))
        return change, sent, own_mean, refusals

    def _squares_by_all_reduce(self, own: Array) -> Array:
        """Gather one squared norm from each worker, by an all-reduce of one-hot vectors."""
        return lax.psum(_zero_unless(self._one_hot_worker_index(), own), self.axes)

    def _find_outliers(self, squares: Array | None, gather_squares: Callable[[Array], Array]) -> Refusals:
        """Decide from their norms which workers' pseudo-gradients are scaled down or rejected.

        `squares` are those of this device. Those of the worker's other devices are added here.
        """
        if squares is None:
            return Refusals(jnp.ones(self.num_workers, jnp.float32), jnp.bool_(False))
        norms = jnp.sqrt(lax.psum(jnp.append(gather_squares(squares[0]), squares[1:]), self._inner_axes))
        norms, (weights, momentum, recent), me = norms[:-3], norms[-3:], self._worker_index()
        find_scales = partial(
            changes.scale_by_norm, weights_norm=weights, momentum_norm=momentum, is_streamed=self.num_segments > 1
        )
        scales = find_scales(norms)
        of_one_step = find_scales(jnp.where(self._one_hot_worker_index(), norms / self.num_segments, norms))
        has_ended = ENDED_RATIO * recent < norms[me] / self.num_segments**0.5
        return Refusals(scales, (of_one_step[me] == 0) | ((scales[me] == 0) & has_ended))

    def _one_hot_worker_index(self) -> Array:
        return jnp.arange(self.num_workers, dtype=jnp.int32) == self._worker_index()

    def _worker_index(self) -> Array:
        return lax.axis_index(self.axes)

    def _cast_to_varying(self, parts: list[Array]) -> list[Array]:
        """Mark the arrays as varying between workers, for `shard_map`'s type checks."""
        for axis in self.axes:
            parts = [vary(part, axis) for part in parts]
        return parts

    def _all_to_all(self, messages: Array) -> Array:
        """Send message j to worker j, over one or two mesh axes, and return the messages received."""
        by_level = messages.reshape(*map(lax.axis_size, self.axes), -1)
        for level, axis in enumerate(self.axes):
            by_level = tpus.all_to_all(by_level, axis, level)
        return by_level.reshape(messages.shape)

    def _all_gather(self, message: Array) -> Array:
        """Gather every worker's message as `[workers, bytes]`, over one or two mesh axes."""
        for axis in reversed(self.axes):
            message = tpus.all_gather(message, axis)
        return message.reshape(self.num_workers, -1)


def _zero_unless(condition: Array, values: Array) -> Array:
    return jnp.where(condition, values, 0)
