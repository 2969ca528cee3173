"""Encodes, checks and averages DiLoCo's pseudo-gradients, here called *changes*.

The functions here do not communicate, so their messages can be sent by collectives or over sockets.

Leaves are concatenated into *buckets*, and each bucket is split into n equal *rows*. Worker j is the *owner* of row j.
Every worker encodes its change and sends row j to owner j. Each owner averages the rows that it receives, and sends the
mean to all workers.

>>> changes = [[jnp.array([1.0, -1.0, 2.0, 2.0])], [jnp.array([3.0, -3.0, 4.0, 4.0])]]  # two workers with one leaf
>>> codec = Codec(changes[0], num_owners=2, wire=Wire("int2"))
>>> sent = jnp.stack([encode_change(codec, codec.to_rows(change))[0] for change in changes])
>>> means = [encode_row(codec, average_changes(codec, sent[:, j], j), j)[0] for j in range(2)]
>>> codec.to_leaves(decode_mean(codec, jnp.stack(means)))[0].tolist()
[2.0, -2.0, 3.0, 3.0]
"""

import itertools
import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jaxtyping import Array, Bool, Float, UInt8

from crossover_jax.backends.cpu_forms import add_rows, concatenate, split
from crossover_jax.exchange.means import BUCKET_BYTES, group_into_buckets
from crossover_jax.exchange.wire import SIGN_BITS, Seams, Wire, find_seams

Rows = list[Array]  # one array per bucket: `[rows, length]`, or `[length]` for a single row
NORM_BYTES = 2  # each message of a change ends with its norm, as a bfloat16
LEAST_RATIO = 16  # an outlier's norm is more than this multiple of the median
HARMLESS_SHARE = 0.01  # a change below this share of the outer parameters' norm is never an outlier
MAX_NORM_GROWTH = 4  # a healthy norm may grow by this factor over earlier ones


class _Bucket(NamedTuple):
    """Leaves of one dtype that are concatenated and quantized together."""

    leaves: list[int]
    row: jax.ShapeDtypeStruct
    seams: Seams | None  # the leaf boundaries in each row


class Codec:
    """Splits a model into equal rows, one for each worker that averages a part, and encodes each row as bytes.

    Args:
      leaves: arrays or their shapes, in float32 or wider.
      num_owners: the number of rows.
      wire: the encoding. Leaves that it would not make smaller are sent unquantized.
    """

    def __init__(self, leaves: Sequence[Any], num_owners: int, wire: Wire):
        self.num_owners = num_owners
        self._wire = wire
        self._shapes = [leaf.shape for leaf in leaves]
        self._buckets = []
        for members in group_into_buckets(leaves, BUCKET_BYTES):
            *starts, size = itertools.accumulate(leaves[i].size for i in members)
            length = max(1, -(-size // num_owners))
            seams = find_seams([[at % length for at in starts if at // length == j] for j in range(num_owners)])
            self._buckets.append(_Bucket(members, jax.ShapeDtypeStruct((length,), leaves[members[0]].dtype), seams))

    @property
    def row(self) -> list[jax.ShapeDtypeStruct]:
        """The shape and dtype of one worker's part of each bucket of leaves."""
        return [bucket.row for bucket in self._buckets]

    def to_rows(self, leaves: Sequence[Array]) -> Rows:
        """Concatenate the leaves of each bucket, and reshape them to one equally long row per worker."""
        rows = []
        for bucket in self._buckets:
            values = concatenate([leaves[i].reshape(-1) for i in bucket.leaves])
            # In int1 and int2, a block that contains a zero spends a quantization level on it. So avoid zeros.
            padding = jnp.finfo(values.dtype).tiny if self._wire.name in SIGN_BITS else 0
            missing = self.num_owners * bucket.row.size - values.size
            rows.append(jnp.pad(values, (0, missing), constant_values=padding).reshape(self.num_owners, -1))
        return rows

    def to_leaves(self, rows: Rows) -> list[Array]:
        """Split the rows of `to_rows` back into leaves of their original shapes."""
        leaves = {}
        for bucket, values in zip(self._buckets, rows, strict=True):
            sizes = [math.prod(self._shapes[i]) for i in bucket.leaves]
            leaves.update(zip(bucket.leaves, split(values.reshape(-1)[: sum(sizes)], sizes), strict=True))
        return [leaves[i].reshape(shape) for i, shape in enumerate(self._shapes)]

    def encode(self, row: Rows, owner: Any) -> UInt8[Array, " bytes"]:
        """Quantize the part of the model that worker `owner` averages, and return it as bytes."""
        encoded = [self._row_wire(bucket, owner).encode(x) for bucket, x in zip(self._buckets, row, strict=True)]
        return jnp.concatenate([values.view(jnp.uint8) for values in encoded])

    def decode(self, message: UInt8[Array, " bytes"], owner: Any) -> Rows:
        """Dequantize a message that holds worker `owner`'s part of the model."""
        return [
            wire.decode(encoded, row).astype(row.dtype) for wire, encoded, row in self._split_message(message, owner)
        ]

    def largest(self, message: UInt8[Array, " bytes"], owner: Any) -> Float[Array, ""]:
        """Return the largest absolute value in a message, or infinity if any value is not finite.

        A plain maximum may drop NaN.
        """
        sizes = [wire.magnitudes(encoded, row) for wire, encoded, row in self._split_message(message, owner)]
        return jnp.stack([jnp.where(jnp.isfinite(x), x, jnp.inf).max().astype(jnp.float32) for x in sizes]).max()

    def _split_message(
        self, message: UInt8[Array, " bytes"], owner: Any
    ) -> Iterator[tuple[Wire, Array, jax.ShapeDtypeStruct]]:
        """Split a message by bucket, and yield each bucket's encoding, encoded values and decoded shape."""
        start = 0
        for bucket in self._buckets:
            wire = self._row_wire(bucket, owner)
            encoded = jax.eval_shape(self._row_wire(bucket, 0).encode, bucket.row)
            end = start + encoded.size * encoded.dtype.itemsize
            yield wire, message[start:end].view(encoded.dtype), bucket.row
            start = end

    def _row_wire(self, bucket: _Bucket, owner: Any) -> Wire:
        """Return the quantizer for one row of a bucket, which knows where leaves begin in that row."""
        return self._wire._replace(seams=bucket.seams and bucket.seams.of(owner))


def encode_change(codec: Codec, change: Rows, norm: Array | None = None) -> tuple[UInt8[Array, "owners bytes"], Rows]:
    """Quantize a pseudo-gradient into one message per worker. Returns the messages and their decoded values.

    Each message ends with `norm`, if one is given. Pass the norm over the whole model, even if only a segment is sent.
    A segment may hold rarely used rows that only one worker has changed, which would make that worker look like an
    outlier.
    """
    owners = jnp.arange(codec.num_owners)
    messages = lax.optimization_barrier(jax.vmap(codec.encode)(change, owners))  # or XLA:CPU encodes again to decode
    quantized = jax.vmap(codec.decode)(messages, owners)
    if norm is not None:
        norm = lax.bitcast_convert_type(norm.astype(jnp.bfloat16), jnp.uint8)
        messages = jnp.concatenate([messages, jnp.broadcast_to(norm, (codec.num_owners, NORM_BYTES))], axis=1)
    return messages, quantized


def read_norms(messages: UInt8[Array, "senders bytes"]) -> Float[Array, " senders"]:
    """Read each sender's pseudo-gradient norm from the end of its message."""
    return lax.bitcast_convert_type(messages[:, -NORM_BYTES:], jnp.bfloat16).astype(jnp.float32)


def average_changes(
    codec: Codec,
    messages: UInt8[Array, "senders bytes"],
    owner: Any,
    scales: Float[Array, " senders"] | None = None,
    own: tuple[Any, Rows] | None = None,
    shares: Float[Array, " senders"] | None = None,
) -> Rows:
    """Decode and average one part of the pseudo-gradients of any number of senders.

    Args:
      codec: the codec that the senders used.
      messages: for this owner, from `encode_change`.
      owner: the index of this owner's row.
      scales: the factor of each change, as `scale_by_norm` gives it; 0 rejects it. None: all count whole.
      own: the owner's index among the senders, and its own row, which is not sent and so stays unquantized.
      shares: the weights of the changes in the mean, in place of `scales`. None: equal ones.
    """
    changes = jax.vmap(codec.decode, in_axes=(0, None))(messages, owner)
    if own is not None:
        changes = replace_row(changes, *own)
    if shares is not None:
        return [add_rows(x * shares[:, None].astype(x.dtype)) for x in changes]
    if scales is None:
        scales = jnp.ones(len(messages), jnp.float32)
    means = [add_rows(apply_scale(scales[:, None], x) / len(messages)) for x in changes]
    return [rescale_to_accepted(mean, scales > 0) for mean in means]


def encode_row(codec: Codec, row: Rows, owner: Any) -> tuple[UInt8[Array, " bytes"], Rows]:
    """Quantize one worker's part of the model, and return the message and its decoded values."""
    message = lax.optimization_barrier(codec.encode(row, owner))
    return message, codec.decode(message, owner)


def decode_mean(codec: Codec, messages: UInt8[Array, "owners bytes"]) -> Rows:
    """Decode the whole mean pseudo-gradient from the parts that the workers have averaged and sent."""
    return jax.vmap(codec.decode)(messages, jnp.arange(codec.num_owners))


def accept_by_norm(
    norms: Float[Array, " senders"], weights_norm: Float[Array, ""], momentum_norm: Float[Array, ""] | float = 0.0
) -> Bool[Array, " senders"]:
    """Return a mask of the pseudo-gradients whose norms are finite and not outliers.

    A norm may be up to 16 times the median, or up to four times what was usual before.

    The median alone would refuse a worker that still learns while its peers have converged. So the usual norm is
    estimated as n times `momentum_norm`, because the outer momentum holds 1/n of each worker's earlier changes. Pass
    infinity if that history is unknown. This second bound is at least 1 % of the weights' norm, and at most four times
    that norm.

    With n > 16 workers the median's factor is n: a healthy worker that balances all others has n − 1 times their norm.
    Workers without any change do not lower the median.

    >>> accept_by_norm(jnp.array([1.0, 0.0, 0.0, 9.0, 1000.0, jnp.nan, 2.0]), jnp.ones(())).tolist()
    [True, True, True, True, False, False, True]
    """
    return jnp.isfinite(norms) & (norms <= _outlier_bound(norms, weights_norm, momentum_norm))


def scale_by_norm(
    norms: Float[Array, " senders"],
    weights_norm: Float[Array, ""],
    momentum_norm: Float[Array, ""] | float = 0.0,
    *,
    is_streamed: bool = False,
) -> Float[Array, " senders"]:
    """Return the factor with which each pseudo-gradient enters the mean: 1 unless it is an outlier.

    An outlier may be a spike, or a healthy worker with new data. So it is scaled down to half of the bound: a spike
    then does little harm, and a change that lasts raises the outer momentum, and with it the bound. Only an outlier
    of over four times the weights' norm is rejected, as is a change that is not finite.

    In a stream, each segment raises the bound for the next. A quarter of the bound then makes it grow as fast.

    >>> scale_by_norm(jnp.array([1.0, 1.0, 1.0, 32.0, 1000.0, jnp.nan]), jnp.array(10.0)).tolist()
    [1.0, 1.0, 1.0, 0.25, 0.0, 0.0]
    """
    bound = _outlier_bound(norms, weights_norm, momentum_norm)
    scales = jnp.where(norms <= MAX_NORM_GROWTH * weights_norm, bound / (4 if is_streamed else 2) / norms, 0)
    return jnp.where(jnp.isfinite(norms), jnp.where(norms <= bound, 1, scales), 0)


def apply_scale(scale: Array, values: Array) -> Array:
    """Multiply values by a factor of `scale_by_norm`. Those that are rejected become zero, also NaN."""
    return jnp.where(scale > 0, values * scale.astype(values.dtype), 0)


def _outlier_bound(norms: Array, weights_norm: Array, momentum_norm: Array | float) -> Array:
    """Return the norm above which a pseudo-gradient is an outlier, as `accept_by_norm` describes it."""
    has_changed = jnp.isfinite(norms) & (norms > 0)
    median = jnp.sort(jnp.where(has_changed, norms, jnp.inf))[jnp.maximum(has_changed.sum() - 1, 0) // 2]
    by_history = jnp.clip(
        MAX_NORM_GROWTH * len(norms) * momentum_norm, HARMLESS_SHARE * weights_norm, MAX_NORM_GROWTH * weights_norm
    )
    return jnp.maximum(max(LEAST_RATIO, len(norms)) * median, by_history)


def zero_nonfinite(weights: Array) -> Array:
    """Replace NaN and infinities by zero, because a mask of −inf may be among the parameters."""
    return jnp.where(jnp.isfinite(weights), weights, 0)


def rescale_to_accepted(mean: Array, is_accepted: Bool[Array, " senders"]) -> Array:
    """Rescale a mean in which rejected workers counted as zero to the mean of the accepted workers.

    If all are accepted, no bit changes.
    """
    count = jnp.maximum(is_accepted.sum(), 1).astype(jnp.float32)
    return jnp.where(is_accepted.all(), mean, mean * (len(is_accepted) / count).astype(mean.dtype))


def replace_row(rows: Rows, index: Any, row: Rows) -> Rows:
    """Replace row `index` of each array by the matching entry of `row`."""
    is_replaced = jnp.arange(len(rows[0]), dtype=jnp.int32)[:, None] == index
    return [jnp.where(is_replaced, new[None], old) for old, new in zip(rows, row, strict=True)]
