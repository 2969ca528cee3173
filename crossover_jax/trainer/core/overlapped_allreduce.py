"""Averages the workers' gradients during the backward pass, for `config.allreduce.overlap`.

The traced gradient is replayed with all-reduces between its equations. Each carries one bucket of leaves, or one layer
of a scan, and travels while the next is computed. Only one is in flight at a time: NCCL starts collectives in the order
of their launches, so a queued all-reduce would hold up the collectives inside a worker.

A bucket is a group of gradient leaves that share one all-reduce. Its `complete` leaves are already computed, and its
`stacked` leaves are outputs of a scan over layers. A worker's terms are its gradients divided by the number of workers,
so that their sum over workers is the mean.
"""

import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import PartitionSpec as P

from crossover_jax import Algorithm
from crossover_jax._base.axes import are_devices_shared
from crossover_jax._base.leaves import broadcast_specs, widened
from crossover_jax._base.marks import always_true
from crossover_jax._jaxpr.evaluation import as_function, bind, evaluate
from crossover_jax._jaxpr.gradient_buckets import Bucket, index_leaves, plan_buckets
from crossover_jax._jaxpr.guard import collectives
from crossover_jax._jaxpr.reading import Equation, Program, open_jaxpr, scan_arguments
from crossover_jax._jaxpr.rewriting import without_dead_code
from crossover_jax.backends import cpu_forms, gpus
from crossover_jax.exchange.shards import on_parts

PyTree = Any
Gradient = Callable[[], tuple[PyTree, PyTree]]  # returns one micro-batch's gradient, and any other results
Leaves = dict[int, jax.Array]  # leaves of the gradient, or slices of them, by the leaf's index
MAX_LATE_SHARE = 0.75  # of the gradient that may wait for the end of the backward pass without a warning


class OverlappedAllReduce(NamedTuple):
    """What a training step needs to average gradients during its backward pass."""

    local_algorithm: Algorithm  # applies the mean without communication, and has the state of the blocking form
    wire: str | None  # "bfloat16" sends and sums in that dtype


def find_obstacle(gradient: Gradient) -> str | None:
    """Return the reason why this gradient cannot be averaged during its backward pass, or None if it can."""
    if are_devices_shared():
        return "several workers share a device"
    program, (grads, _) = _trace(gradient)
    leaves = jax.tree.leaves(grads)
    if any(jnp.issubdtype(leaf.dtype, jnp.complexfloating) for leaf in leaves):
        return "the model has complex parameters"
    if any(collectives(open_jaxpr(program), {"worker"})):
        return "the loss itself communicates between workers"
    if not plan_buckets(program, len(leaves)):
        return (
            "nearly all of this model's gradient is complete only at the end of the backward pass, as with alternating "
            "kinds of layers, 16-bit parameters with float32 master weights, or a `jit` around the whole model"
        )
    return None


def measure_late_share(gradient: Gradient) -> float:
    """Return the share of a gradient's elements that can leave only after the backward pass."""
    program, (grads, _) = _trace(gradient)
    sizes = [leaf.size for leaf in jax.tree.leaves(grads)]
    early = [i for bucket in plan_buckets(program, len(sizes)).values() for i in (*bucket.complete, *bucket.stacked)]
    return 1 - sum(sizes[i] for i in early) / sum(sizes)


def average_during_backward_pass(
    gradient: Gradient, earlier: PyTree, *, micro_batches: int, specs: PyTree, wire: str | None
) -> tuple[PyTree, jax.Array, PyTree]:
    """Compute the last micro-batch's gradient, and meanwhile average over all micro-batches and workers.

    `earlier` is the sum of this worker's other gradients, or None. `specs` says how they are sharded inside a worker.
    Returns the mean, the squared norm of each leaf of this worker's own mean, and the other results of `gradient`.
    """
    program, shapes = _trace(gradient)
    leaf_specs = [spec or P() for spec in broadcast_specs(specs, shapes[0])]
    indices = index_leaves(program, len(leaf_specs))
    buckets = plan_buckets(program, len(leaf_specs))
    reducer = _Reducer(jax.tree.leaves(earlier), micro_batches, leaf_specs, wire)
    positions = itertools.count()
    computed: Leaves = {}

    def run_equation(equation: Equation, *operands: Any) -> Sequence[Any]:
        bucket = buckets.get(next(positions), Bucket([], {}))
        complete = {i: computed[i] for i in bucket.complete}
        if bucket.stacked:
            results = reducer.run_scan(equation, operands, bucket.stacked, complete)
        else:
            if complete:
                operands = reducer.start_bucket(complete, operands)
            with equation.ctx.manager:
                results = bind(equation, *operands)
        computed.update({indices[x]: y for x, y in zip(equation.outvars, results, strict=True) if x in indices})
        return results

    grads, others = jax.tree.structure(shapes).unflatten(evaluate(program, [], run_equation))
    leaves, structure = jax.tree.flatten(jax.tree.map(jnp.asarray, grads))
    means, squared_norms = reducer.finish(leaves)
    return structure.unflatten(means), squared_norms, others


def _trace(gradient: Gradient) -> tuple[Program, PyTree]:
    """Return the gradient's jaxpr and result shapes. Dead code is removed, because no message can overlap with it."""
    program, shapes = jax.make_jaxpr(gradient, return_shape=True)()
    return without_dead_code(program)[0], shapes


class _LayerState(NamedTuple):
    """What one iteration of the backward scan hands to the next."""

    carry: tuple  # the scan's own
    means: Leaves  # filled in as their parts arrive
    terms: Leaves  # this worker's terms of one layer, which the next iteration sends
    layer: jax.Array  # the index of that layer


class _Reducer:
    """Adds the all-reduces to a backward pass that is being traced, and collects their results."""

    def __init__(self, earlier: list[jax.Array], micro_batches: int, specs: list[P], wire: str | None):
        self._earlier = earlier
        self._micro_batches = micro_batches
        self._specs = specs
        self._wire = wire
        self._in_flight: Leaves = {}
        self._means: Leaves = {}
        self._squared_norms: Leaves = {}

    def start_bucket(self, grads: Leaves, operands: tuple) -> tuple:
        """Wait for the previous bucket and send `grads`. Return the next equation's operands, delayed until then."""
        terms, squared_norms = self._make_terms(grads)
        token, (terms, operands) = _attach_token((terms, operands))
        means = _all_reduce(self._in_flight, self._specs, token)
        # Without the barrier, XLA may leave the gradients of all weights to the end of the backward pass.
        means, self._in_flight, operands = lax.optimization_barrier((means, terms, operands))
        self._means |= means
        self._squared_norms |= squared_norms
        return operands

    def run_scan(self, scan: Equation, operands: tuple, stacked: dict[int, int], complete: Leaves) -> list[jax.Array]:
        """Run a backward scan over layers, in which each iteration sends the gradient of the one before.

        The first iteration has no gradient to send and sends zeros, because a collective inside a conditional would not
        overlap with compute. Each message also takes a slice of the `complete` leaves, such as the output head, along
        an axis that is not sharded.
        """
        num_constants, num_carried = scan_arguments(scan)
        num_layers, reverse = scan.params["length"], scan.params["reverse"]
        constants, xs = operands[:num_constants], operands[num_constants + num_carried :]
        # The complete leaves are not sent at once: each iteration takes `widths[i]` of leaf i along `axes[i]`.
        axes = {i: axis for i, x in complete.items() if (axis := _find_unsharded_axis(x, self._specs[i])) is not None}
        carry = self.start_bucket({i: complete[i] for i in axes}, operands[num_constants:][:num_carried])
        whole, self._in_flight = self._in_flight, {}
        widths = {i: math.ceil(whole[i].shape[axis] / num_layers) for i, axis in axes.items()}
        specs = [P(*spec[1:]) if i in stacked else spec for i, spec in enumerate(self._specs)]

        def store_layer(means: Leaves, received: Leaves, layer: jax.Array) -> Leaves:
            return means | {i: lax.dynamic_update_index_in_dim(means[i], received[i], layer, 0) for i in stacked}

        def run_layer(previous: _LayerState, inputs: tuple) -> tuple[_LayerState, tuple]:
            layer, x = inputs
            results = as_function(scan.params["jaxpr"])(*constants, *previous.carry, *x)
            terms, squared_norms = self._make_terms({i: results[k] for i, k in stacked.items()}, layer)
            # A slice that would pass the end of its leaf is moved back, both for reading and for writing.
            slices = {i: lax.dynamic_slice_in_dim(whole[i], layer * widths[i], widths[i], axes[i]) for i in whole}
            token, (terms, carry) = _attach_token((terms, tuple(results[:num_carried])))
            received = _all_reduce(previous.terms | slices, specs, token)
            means = store_layer(previous.means, received, previous.layer)
            for i in whole:
                means[i] = lax.dynamic_update_slice_in_dim(means[i], received[i], layer * widths[i], axes[i])
            return _LayerState(carry, means, terms, layer), (results[num_carried:], squared_norms)

        shapes = whole | {i: scan.outvars[k].aval for i, k in stacked.items()}
        means = {i: _constrain(jnp.zeros(x.shape, self._wire_dtype(x)), self._specs[i]) for i, x in shapes.items()}
        layers = jnp.arange(num_layers)
        first = _LayerState(carry, means, {i: means[i][0] for i in stacked}, layers[0])
        last, (ys, squared_norms) = lax.scan(run_layer, first, (layers, xs), reverse=reverse)
        # No iteration is left to send the last layer's terms.
        received, carry = lax.optimization_barrier((_all_reduce(last.terms, specs), last.carry))
        self._means |= store_layer(last.means, received, last.layer)
        self._squared_norms |= {i: by_layer.sum() for i, by_layer in squared_norms.items()}
        return [*carry, *ys]

    def finish(self, grads: list[jax.Array]) -> tuple[list[jax.Array], jax.Array]:
        """Send the leaves that no bucket had. Return all means, and the squared norms of this worker's leaves."""
        self.start_bucket({i: leaf for i, leaf in enumerate(grads) if i not in self._squared_norms}, ())
        means = self._means | _all_reduce(self._in_flight, self._specs)
        squared_norms = cpu_forms.concatenate([self._squared_norms[i][None] for i in range(len(grads))])
        return [means[i].astype(leaf.dtype) for i, leaf in enumerate(grads)], squared_norms

    def _make_terms(self, grads: Leaves, layer: jax.Array | None = None) -> tuple[Leaves, Leaves]:
        """Return this worker's terms of the mean in the wire's dtype, and the squared norms of its own gradients."""
        terms, squared_norms = {}, {}
        for i, grad in grads.items():
            total = _constrain(grad, self._specs[i] if layer is None else P(*self._specs[i][1:]))
            if self._earlier:
                total += self._earlier[i] if layer is None else self._earlier[i][layer]
            own = total.astype(widened(total.dtype)) / self._micro_batches
            squared_norms[i] = jnp.square(own).sum().astype(jnp.result_type(float))
            terms[i] = (own / lax.axis_size("worker")).astype(self._wire_dtype(own))
        return terms, squared_norms

    def _wire_dtype(self, leaf: Any) -> Any:
        return jnp.bfloat16 if self._wire == "bfloat16" else widened(leaf.dtype)


def _attach_token(values: PyTree) -> tuple[jax.Array, PyTree]:
    """Return a boolean token that depends on `values` through an optimization barrier, and the barrier's `values`."""
    token, values = lax.optimization_barrier((jnp.bool_(True), values))
    return always_true(token), values


def _all_reduce(terms: Leaves, specs: list[P], token: jax.Array | None = None) -> Leaves:
    """Sum `terms` over the workers in a single collective, whose result is not read before `token` is computed."""
    if not terms:
        return {}

    def sum_shards(shards: list[jax.Array], token: jax.Array | None) -> list[jax.Array]:
        message = jnp.concatenate([shard.reshape(-1) for shard in shards])
        total = gpus.wait_for(token, gpus.psum_on_own_stream(message, "worker"))
        sums = cpu_forms.unpack(total, [shard.shape for shard in shards])
        return [x.astype(shard.dtype) for x, shard in zip(sums, shards, strict=True)]

    sums = on_parts(sum_shards, list(terms.values()), [specs[i] for i in terms], "worker", (token,), results=1)
    return dict(zip(terms, sums, strict=True))


def _find_unsharded_axis(leaf: jax.Array, spec: P) -> int | None:
    """Return the longest axis of a leaf that `spec` does not shard, if there is one."""
    axes = [axis for axis in range(leaf.ndim) if axis >= len(spec) or not spec[axis]]
    return max(axes, key=lambda axis: leaf.shape[axis], default=None)


def _constrain(x: jax.Array, spec: P) -> jax.Array:
    """Shard `x` as `spec` says, if the worker has several devices."""
    return lax.with_sharding_constraint(x, spec) if jax.sharding.get_abstract_mesh().auto_axes else x
