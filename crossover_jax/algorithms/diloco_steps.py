"""The outer step of `diloco`, blocking and streamed: compute pseudo-gradients, average them, and apply the mean.

θ are a worker's own (fast) weights and φ the shared (slow) weights. A change is the pseudo-gradient φ − θ. Each worker
is the owner of one shard of the values: `Owners.scatter` averages each shard on its owner, and `Owners.gather` sends
the means to all workers.

Streaming splits the model into segments. In each step, the pseudo-gradient of the leaving segment is scattered, and the
mean of the arriving segment is gathered and applied.
"""

from functools import partial
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from crossover_jax._base.leaves import PyTree, broadcast_specs, widened
from crossover_jax.algorithms.optimizers import difference
from crossover_jax.algorithms.outer_optimizers import (
    add_refusals,
    apply_mean,
    apply_mean_to_segment,
    find_outer_momentum,
)
from crossover_jax.backends.cpu_forms import all_finite
from crossover_jax.backends.gpus import add_barrier, beside_gradient, needs_single_collective
from crossover_jax.exchange.changes import zero_nonfinite
from crossover_jax.exchange.intervals import Step
from crossover_jax.exchange.quantized_allreduce import Owners
from crossover_jax.exchange.segments import Segments
from crossover_jax.exchange.shards import sums_by_device


class OuterValues(NamedTuple):
    """The weights, error feedback and optimizer state that an outer step updates."""

    fast: PyTree  # θ
    slow: PyTree  # φ
    error: PyTree  # the quantization error that is added to the next pseudo-gradient, or None
    optimizer_state: PyTree


class OuterStep(NamedTuple):
    """A blocking outer step, which updates the whole model at once."""

    owners: Owners
    optimizer: optax.GradientTransformation
    error_decay: float
    refuses_outliers: bool
    has_history: jax.typing.ArrayLike  # whether the outer momentum has seen whole periods

    def __call__(self, values: OuterValues) -> OuterValues:
        """Average the pseudo-gradients, apply the outer optimizer, and reset the worker to the new slow weights."""
        fast, slow, error, state = values
        change = self.with_feedback(_pseudo_gradient(fast, slow), error)
        is_finite = all_finite(jax.tree.leaves(change))
        change = jax.tree.map(lambda x: jnp.where(is_finite, x, 0), change)
        mean, new_error, num_refused = self.owners.mean(change, self.squares(fast, slow, state))
        slow, state = apply_mean(self.optimizer, mean, slow, state)
        if error is not None:
            error = jax.tree.map(lambda new, old: new.astype(old.dtype), new_error, error)
        return OuterValues(slow, slow, error, add_refusals(state, num_refused))

    def with_feedback(self, change: PyTree, error: PyTree) -> PyTree:
        """Add the decayed quantization error of earlier steps to a pseudo-gradient."""
        if error is None:
            return change
        return jax.tree.map(lambda x, error: x + self.error_decay * error.astype(x.dtype), change, error)

    def squares(self, fast: PyTree, slow: PyTree, optimizer_state: PyTree, segment: PyTree = None) -> jax.Array | None:
        """Return the squared norms of pseudo-gradient, weights, momentum and `segment`, if outliers are refused."""
        momentum = find_outer_momentum(optimizer_state, slow)
        trees = fast, slow, slow if momentum is None else momentum, slow if segment is None else segment
        leaf_lists = [jax.tree.leaves(tree) for tree in trees]
        if not self.refuses_outliers or not leaf_lists[0]:
            return None

        def leaf_squared_norms(fast: jax.Array, slow: jax.Array, momentum: jax.Array, segment: jax.Array) -> jax.Array:
            arrays = difference(slow, fast), zero_nonfinite(slow), momentum, segment
            return jnp.stack([jnp.square(jnp.abs(x).astype(jnp.float32)).sum() for x in arrays])

        squares = sums_by_device(
            leaf_squared_norms, leaf_lists, broadcast_specs(self.owners.specs, slow), self.owners.axes[0]
        )
        # The momentum's norm is reported as infinite if there is no momentum, or if it has too little history.
        is_known = jnp.array([[True, True, False, True]]) | (momentum is not None and self.has_history)
        return jnp.where(is_known, squares, jnp.inf)


class StreamedOuterStep:
    """One step of Streaming DiLoCo: a segment is sent to its owners, and the mean of an earlier one arrives.

    Between scatter and gather, a mean is stored in its owner's error buffer. So streaming adds nothing to the state.

    The outer step overwrites the inner updates that a segment got during the delay. All segments lose equally much only
    if every step has an update, which is not so with gradient accumulation. For that case there is `keeps_work`: a
    segment of θ is reset to φ when it is sent, and later gets the same outer update as φ.
    """

    def __init__(self, whole: OuterStep, step: Step, every: int, delay: int, keeps_work: bool):
        def segment_due_after(earlier_step: Step) -> jax.Array:
            """Return the index of the segment whose turn follows `earlier_step`, or −1 before the first step."""
            return jnp.where(earlier_step < 0, -1, earlier_step % every)

        self._whole = whole
        self._segments = Segments(every, whole.owners.axes[0], whole.owners.specs)
        self._delay = delay
        self._keeps_work = keeps_work
        self._leaving = segment_due_after(step - min(self._delay, 1))
        self._arriving = segment_due_after(step - self._delay)
        # Reset about a quarter of a period ago. With accumulation, only the oldest segment is sure to have changed.
        self._recent = self._leaving if keeps_work else (self._arriving - 2 - every // 4) % every
        self._read: tuple[PyTree, PyTree, jax.Array | None] | None = None  # the result of `_read_leaving`

    def before_inner_step(self, grads: PyTree, params: PyTree, values: OuterValues) -> tuple[PyTree, PyTree]:
        """Read the outgoing pseudo-gradient, and return the `grads` and `params` to use in the inner update."""
        if not self._delay:
            return grads, params
        # The barriers make the inner update wait until the segment has been read. Otherwise XLA:GPU would copy all the
        # weights, to read from the copy.
        read = self._read_leaving(*add_barrier((values.fast, values.slow, values.optimizer_state)))
        params, self._read = add_barrier((params, read))
        return add_barrier((grads, params))

    def __call__(self, values: OuterValues) -> OuterValues:
        """Send one segment's pseudo-gradient, and apply the outer optimizer to the segment whose mean arrives."""
        fast, slow, error, state = values
        owners, segments = self._whole.owners, self._segments
        change, fast_before, squares = self._read or self._read_leaving(fast, slow, state)
        change = jax.tree.map(zero_nonfinite, self._whole.with_feedback(change, segments.read(error, self._leaving)))
        pending_mean = jax.tree.map(_upcast, segments.read(error, self._arriving))
        error, change, pending_mean = add_barrier((error, change, pending_mean))

        run_overlapped = partial(beside_gradient, updates=fast)
        if self._delay > 1 and needs_single_collective():
            (scattered, num_refused, is_far_off), (mean, remaining_error) = run_overlapped(
                owners.scatter_and_gather, change, pending_mean, squares
            )
            error = segments.write(error, self._leaving, scattered)
        elif self._delay > 1:
            scattered, num_refused, is_far_off = run_overlapped(owners.scatter, change, squares)
            error = segments.write(error, self._leaving, scattered)
            mean, remaining_error = run_overlapped(owners.gather, pending_mean)
        else:  # the segment that leaves is the one that arrives
            scatter = partial(run_overlapped, owners.scatter) if self._delay else owners.scatter
            scattered, num_refused, is_far_off = scatter(change, squares)
            mean, remaining_error = owners.gather(scattered)
        error = segments.write(error, self._arriving, remaining_error)

        old_segments = None
        if self._keeps_work:
            fast, slow, old_segments = self._restart_leaving(fast, slow, fast_before)
        new_slow_segment, slow, state = apply_mean_to_segment(
            self._whole.optimizer, mean, slow, state, segments, self._arriving
        )
        state = add_refusals(state, jnp.where(self._leaving < 0, 0, num_refused))
        fast = segments.write(
            fast,
            self._arriving,
            new_slow_segment if old_segments is None else _add_local_progress(new_slow_segment, *old_segments),
        )
        # Reset a worker that is far off entirely. Its other segments would corrupt each segment that was reset alone.
        if squares is not None:
            fast, slow = add_barrier((fast, slow))  # fused with the reset, their writes would not be in place
            fast = jax.tree.map(partial(jnp.where, is_far_off), slow, fast)
        return OuterValues(fast, slow, error, state)

    def _restart_leaving(self, fast: PyTree, slow: PyTree, before: PyTree) -> tuple[PyTree, PyTree, list[PyTree]]:
        """Reset the outgoing segment of the fast weights to the slow weights plus this step's update.

        Returns θ, φ, and the arriving segments of φ and θ.
        """
        read = self._segments.read
        # The segment indices pass the barrier too. Otherwise XLA:GPU would fuse the reads that share a mask, and the
        # messages would wait for the gradient.
        fast, slow, leaving, arriving = add_barrier((fast, slow, self._leaving, self._arriving))
        fast, segment = add_barrier((fast, _add_local_progress(read(slow, leaving), before, read(fast, leaving))))
        fast = add_barrier(self._segments.write(fast, leaving, segment))
        return add_barrier((fast, slow, [read(slow, arriving), read(fast, arriving)]))

    def _read_leaving(self, fast: PyTree, slow: PyTree, state: PyTree) -> tuple[PyTree, PyTree, jax.Array | None]:
        """Return the outgoing segment's pseudo-gradient, its fast weights if needed later, and the squared norms."""
        segment = self._segments.read(fast, self._leaving)
        change = _pseudo_gradient(segment, self._segments.read(slow, self._leaving))
        recent = _pseudo_gradient(self._segments.read(fast, self._recent), self._segments.read(slow, self._recent))
        return change, segment if self._keeps_work else None, self._whole.squares(fast, slow, state, recent)


def _pseudo_gradient(fast: PyTree, slow: PyTree) -> PyTree:
    """Return slow minus fast weights, in float32 or wider."""
    return jax.tree.map(lambda x, y: _upcast(difference(x, y).astype(x.dtype)), slow, fast)


def _add_local_progress(weights: PyTree, before: PyTree, after: PyTree) -> PyTree:
    """Add `after − before` to the weights, wherever that difference is finite."""
    return jax.tree.map(lambda x, old, new: _upcast(x) + zero_nonfinite(difference(new, old)), weights, before, after)


def _upcast(x: jax.Array) -> jax.Array:
    return x.astype(widened(x.dtype))
