"""Averages over all workers: by an all-reduce, or with quantized messages by an all-to-all and an all-gather.

`parts` are one device's pieces of the leaves. Small ones are concatenated into *buckets*, which share a collective.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import PartitionSpec as P
from jaxtyping import Array

from crossover_jax._base.axes import is_simulated, vary
from crossover_jax._base.leaves import PyTree, travels, widened
from crossover_jax._jaxpr.axis_names import as_mapped
from crossover_jax.backends import tpus
from crossover_jax.backends.cpu_forms import add_rows, concatenate, split
from crossover_jax.exchange.shards import map_shards, on_parts
from crossover_jax.exchange.wire import Wire, find_seams

BUCKET_BYTES = 1 << 22  # leaves are sent together up to this size
SIMULATED_BUCKET_BYTES = 1 << 16  # larger leaves take longer to pack than to average one by one


def means(parts: list[Array], axis: str) -> list[Array]:
    """Average each array over all workers, with one all-reduce per bucket of small arrays.

    Buckets matter on CPU hosts, where an all-reduce is 2 (n − 1) serial messages.
    """
    limit = SIMULATED_BUCKET_BYTES if is_simulated(axis) else BUCKET_BYTES
    return [mean for (mean,) in _map_buckets(lambda x, _: (_mean(x, axis),), parts, limit)]


def rounded_means(parts: list[Array], axis: str, wire: Wire) -> list[Array]:
    """Average arrays over all workers with quantized messages.

    Returns one list of twice the length of `parts`: this worker's new values, followed by the quantized means. Only the
    means are equal on all workers, because the new values keep each worker's quantization error.
    """
    # A simulation has the same buckets as a mesh, because they decide which values share a scale.
    pairs = _map_buckets(lambda x, starts: _rounded_mean(x, starts, axis, wire), parts, BUCKET_BYTES)
    return [mixed for mixed, _ in pairs] + [mean for _, mean in pairs]


def gradient_means(parts: list[Array], axis: str, wire: str) -> list[Array]:
    """Average arrays over all workers, sending bfloat16 or int8 but adding in float32. NaNs reach all workers.

    An all-reduce of bfloat16 would round after each addition, and CPUs would widen it. int8 holds fourth roots: Adam
    learns as much from a small gradient as from a large one, and equal steps would round it to zero.
    """
    values = [_infinities_to_nan(x) for x in parts]
    rounded = rounded_means(values, axis, Wire(wire, keeps_nans=True, takes_roots=True))[len(parts) :]
    return [mean.astype(x.dtype) for mean, x in zip(rounded, parts, strict=True)]


def round_to_bfloat16(leaf: Any) -> Any:
    """Round a floating-point leaf to bfloat16's precision, as `gradient_means` does for a single worker."""
    if not travels(leaf):
        return leaf
    return Wire("bfloat16").quantize(_infinities_to_nan(leaf)).astype(leaf.dtype)


def sum_together(tree: PyTree, axis: str) -> PyTree:
    """Sum small arrays over all workers by a single all-reduce, of which each device of a worker sends a part."""
    leaves, treedef = jax.tree.flatten(tree)
    if not leaves:
        return tree
    dtype = max((x.dtype for x in leaves), key=lambda dtype: dtype.itemsize)
    # Through the concatenation, XLA would spread one array's sharding to the others, and to the leaves they come from.
    whole = map_shards(lambda x, _: x, [[vary(x, axis) for x in leaves]], [P()] * len(leaves), axis, None)
    vector = concatenate([x.astype(dtype).reshape(-1) for x in whole])
    (total,) = on_parts(lambda parts: [vary(lax.psum(parts[0], axis), axis)], [vector], [P()], axis, (), 1)
    sums = split(total, [x.size for x in leaves])
    return treedef.unflatten(y.reshape(x.shape).astype(x.dtype) for x, y in zip(leaves, sums, strict=True))


def distances_to_mean(tree: PyTree, axis: str, others: PyTree) -> tuple[PyTree, PyTree]:
    """Return the workers' mean of small arrays minus this worker's, and the sums of `others`, by a single all-reduce.

    A distance is exactly 0 where all workers are equal, and also where the mean is not finite.
    """
    n = lax.axis_size(axis)

    def subtract(total: Array, own: Array) -> Array:
        return jnp.where(jnp.isfinite(total), (total - n * own) / n, 0)

    tree = jax.tree.map(lambda x: shorten_for_sum(x, n), tree)
    totals, others = sum_together((tree, others), axis)
    return jax.tree.map(subtract, totals, tree), others


def shorten_for_sum(x: Array, num_terms: int) -> Array:
    """Leave room in the mantissa, so that this many equal values add up without rounding."""
    info = jnp.finfo(x.dtype)
    return lax.reduce_precision(x, info.nexp, info.nmant - (num_terms - 1).bit_length())


def pack_for_sum(x: Array, num_terms: int) -> Array:
    """Round a vector between −1 and 1 to integers, two in each float32, so that this many such vectors add up exactly.

    That halves its bytes in an all-reduce of float32. Eight terms keep nine bits each, and 128 terms five.

    >>> unpack_sum(2 * pack_for_sum(jnp.array([1.0, -1.0, 0.25]), 2), 3).tolist()
    [2046.0, -2046.0, 512.0]
    """
    high, low = jnp.round(jnp.pad(x, (0, len(x) % 2)) * max(1, 2047 // num_terms)).reshape(2, (len(x) + 1) // 2)
    return 4096 * high + low


def unpack_sum(total: Array, length: int) -> Array:
    """Return the sum of the vectors that `pack_for_sum` got, times a factor."""
    high = jnp.round(total / 4096)
    return jnp.concatenate([high, total - 4096 * high])[:length]


def _infinities_to_nan(x: Array) -> Array:
    """Widen `x` to float32 at least, with NaN for infinities, which quantization would clip to a finite number."""
    return jnp.where(jnp.isfinite(x), x, jnp.nan).astype(widened(x.dtype))


def _map_buckets(function: Callable[[Array, list[int]], tuple], parts: list[Array], limit: int) -> list[tuple]:
    """Call `function` once per concatenated bucket of arrays, and split its results by array again.

    The function also gets the offsets of all arrays in the bucket but the first.
    """
    results = {}
    for indices in group_into_buckets(parts, limit):
        if len(indices) == 1:
            results[indices[0]] = function(parts[indices[0]], [])
            continue
        ends = np.cumsum([parts[i].size for i in indices])[:-1]
        bucket = concatenate([parts[i].reshape(-1) for i in indices])
        pieces = [split(y, [parts[i].size for i in indices]) for y in function(bucket, ends.tolist())]
        results |= {i: tuple(each[k].reshape(parts[i].shape) for each in pieces) for k, i in enumerate(indices)}
    return [results[i] for i in range(len(parts))]


def group_into_buckets(parts: Sequence[Any], limit: int) -> list[list[int]]:
    """Group the indices of arrays by dtype into buckets of at most `limit` bytes.

    A larger array gets a bucket of its own. In a single bucket for all, the first array would wait for the last, and
    could not overlap with the gradient.
    """
    groups: list[list[int]] = []
    sizes = [part.size * part.dtype.itemsize for part in parts]
    for i, part in enumerate(parts):
        for bucket in reversed(groups):
            if parts[bucket[0]].dtype == part.dtype and sum(sizes[j] for j in bucket) + sizes[i] <= limit:
                bucket.append(i)
                break
        else:
            groups.append([i])
    return groups


def _mean(leaf: Array, axis: str) -> Array:
    """Average one array over all workers, in float32 or wider."""
    wide = leaf.astype(widened(leaf.dtype))
    if is_simulated(axis):
        return (add_rows(lax.all_gather(wide, axis)) / lax.axis_size(axis)).astype(leaf.dtype)
    return vary(lax.pmean(wide, axis).astype(leaf.dtype), axis)


def _rounded_mean(leaf: Array, starts: list[int], axis: str, wire: Wire) -> tuple[Array, ...]:
    """Average one array over all workers with quantized messages. Returns its new value and the quantized mean.

    An all-reduce cannot add quantized values. So worker j gets row j of every worker's values, and sends their mean to
    all.
    """
    if not wire.is_narrower(leaf):
        return (_mean(leaf, axis),) * 2
    n, wide = lax.axis_size(axis), widened(leaf.dtype)
    rows = jnp.pad(vary(leaf, axis).reshape(-1), (0, -leaf.size % n)).reshape(n, -1)
    length = rows.shape[1]
    seams = find_seams([[start % length for start in starts if start // length == j] for j in range(n)])
    own_wire = wire._replace(seams=seams and seams.of(lax.axis_index(axis)))
    encode = jax.vmap(lambda row, seams: wire._replace(seams=seams).encode(row))
    decode = jax.vmap(lambda message, seams: wire._replace(seams=seams).decode(message, rows[0]).astype(wide))
    decode_own = jax.vmap(lambda message: own_wire.decode(message, rows[0]).astype(wide))

    sent = lax.optimization_barrier(encode(rows, seams))  # or XLA:CPU encodes again for `decode(sent)`
    if is_simulated(axis):  # JAX gets the shape of an `all_to_all` wrong if all workers send the same array
        sent = as_mapped(sent, [axis])
    exact = add_rows(decode_own(tpus.all_to_all(sent, axis)) / n)
    mean = decode(tpus.all_gather(own_wire.encode(exact.astype(leaf.dtype)), axis), seams)
    # Quantizing a row's mean gives all n workers the same error. The worker that averaged the row corrects its own
    # values by n times that error, which preserves the sum over workers.
    mixed, me = rows.astype(wide) + (mean - decode(sent, seams)), lax.axis_index(axis)
    mixed = mixed.at[me].add(n * (exact - mean[me]))
    return tuple(y.reshape(-1)[: leaf.size].reshape(leaf.shape).astype(leaf.dtype) for y in (mixed, mean))
