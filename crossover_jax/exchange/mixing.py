"""Builds and combines exchanges between workers. Each is a `Mix`, called as `mix(tree, step)` by one worker.

It runs wherever the axis of the workers has a name: inside `jax.shard_map` over a mesh, where `gossip` becomes
`ppermute`, or inside `jax.vmap(..., axis_name=...)`, where one device simulates all workers.
"""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array

from crossover_jax._base.axes import Axis, all_axes, axis_or_default, check_axis, mesh_platform
from crossover_jax._base.checks import at_least
from crossover_jax._base.leaves import PyTree, flatten
from crossover_jax.backends.cpu_hosts import InTurn
from crossover_jax.exchange.cuts import Cut, check_cut
from crossover_jax.exchange.intervals import Step, apply_every
from crossover_jax.exchange.lowering import LARGEST_INDEX, Pieces, row_at
from crossover_jax.exchange.means import gradient_means, means, round_to_bfloat16, rounded_means
from crossover_jax.exchange.packing import Leaves, map_packed, map_parts
from crossover_jax.exchange.rounds import Rounds, is_channels
from crossover_jax.exchange.shards import inner_axes
from crossover_jax.exchange.wire import Wire, check_wire
from crossover_jax.topology.pool import Pool, check_pool
from crossover_jax.topology.tables import Table, shuffle

# A table, or a function that makes it from the number of segments and the size of the pool.
TableOrFunction = Table | Callable[[int, int], Table]


@dataclasses.dataclass(frozen=True)
class Mix:
    """An exchange between workers: a function `(tree, step) -> tree`, and what an algorithm must know about it.

    Any function with that signature is a mix too; it is assumed to mix all leaves, without a conditional.

    >>> chain(average(), Mix(lambda tree, step: tree, can_overlap=False)).can_overlap
    False
    """

    function: Callable[[PyTree, Step], PyTree]
    axis: Axis | None = None  # None: the axis that names the workers
    leaves: Leaves = None  # chooses the leaves that are sent
    specs: PyTree = None  # how leaves are sharded inside a worker
    can_overlap: bool = True  # False if it compiles to a conditional, which cannot overlap with compute
    # Returns a mask of the elements that are not sent at a step. None if every step sends all chosen leaves.
    stays: Callable[[PyTree, Step], PyTree] | None = None
    wires: tuple[str | None, ...] = ()  # dtypes of messages; None: that of the leaves
    # An alternative to `function` that also returns a mean of the tree, bitwise equal on all workers.
    with_mean: Callable[[PyTree, Step], tuple[PyTree, PyTree]] | None = None
    has_pauses: bool = False  # whether it skips steps; the optimizer then sends nothing

    def __post_init__(self) -> None:
        check_axis_and_leaves(self.axis, self.leaves)

    def __call__(self, tree: PyTree, step: Step) -> PyTree:
        return self.function(tree, step)


AnyMix = Mix | Callable[[PyTree, Step], PyTree]


def check_axis_and_leaves(axis: Any, leaves: Any) -> None:
    """Raise `ValueError` unless `axis` holds axis names and `leaves` is a function. Both may be None."""
    if not isinstance(axis, Sequence | None):
        raise ValueError(f"`axis` must be a name, as 'worker', got {axis}: leave out the number of workers.")
    if leaves is not None and not callable(leaves):
        raise ValueError(f"`leaves` must be a function, as `lambda name: 'lora' in name`, got {leaves!r}.")


def as_mix(mix: AnyMix) -> Mix:
    """Wrap a plain exchange function in a `Mix`. Raises `ValueError` if it cannot be called."""
    if not callable(mix):
        raise ValueError(f"`mix` must be an exchange, as `crossover(8)`, got {mix}.")
    return mix if isinstance(mix, Mix) else Mix(mix)


def gossip(
    pool: Pool,
    cut: Cut,
    table: TableOrFunction = shuffle,
    axis: str | None = None,
    *,
    leaves: Leaves = None,
    specs: PyTree = None,
    wire: str | None = None,
    in_flight: int | None = None,
) -> Mix:
    """Build an exchange that averages each segment of the parameters with the peers that `table` chooses.

    It computes x_i <- Σ_j W[i, j] x_j, with W = pool.matrix(round).

    Args:
      pool: who receives from whom; it must be row-stochastic (see `push_sum` for pools that are not).
      cut: which elements are sent together.
      table: at step t segment s takes round `table[t % period, s]` of the pool; −1 leaves it unsent, bit for bit. Or a
        function `(num_segments, pool_size) -> table`, such as `topology.rotate`.
      axis: the axis along which to exchange; by default the one that names the workers.
      leaves: a predicate on names such as "layers/0/kernel" that chooses what is sent. Only floating-point leaves can.
      specs: how parameters are sharded within a worker: PartitionSpecs over the inner axes, or a prefix of such a
        tree. None: whole on every device or, with Explicit axes, as their types say. Each device sends its own part,
        and `by_size` cuts each device's part. JAX cannot differentiate through such an exchange.
      wire: dtype of the messages: "bfloat16", "float16", or "int8" and "int4", where up to 256 values of one leaf share
        a scale. Every wire keeps the sum over workers exactly: x_i <- x_i + Σ_j W[i, j] (Q(x_j) − Q(x_i)). Workers
        agree up to the rounding of Q. A wire that is not narrower than a leaf changes nothing.
      in_flight: how many channels are in flight at once (default: all, but one between CPU hosts, where that is
        fastest). Fewer take less memory; only the last groups overlap with compute on TPUs, and the first on GPUs.

    Returns:
      A `Mix`: `mix(params, step)` gives one worker's parameters after the exchange, in the same shapes and dtypes.

    If all segments are equal and every row of the table uses each round equally often (`is_channels`), each round
    compiles to one static permute, a channel; which segment it carries is random. Any other table compiles to one
    `lax.switch` per segment, which cannot overlap with compute. If `step` is a Python integer, the rounds are chosen
    while tracing. Averages are taken in float32 at least and returned in the leaf's own dtype.

    Raises `ValueError` for arguments that do not fit together, for an unbound axis, for a `step` that differs between
    workers, and if `leaves` chooses no leaf.
    Reference: Crossover-SGD, arXiv:2012.15198.

    >>> import crossover_jax as cj
    >>> exchange = cj.per_worker(cj.gossip(cj.topology.latin(8, 4), cj.by_size(4)), 8, replicated=[1], donate=False)
    >>> x = jnp.arange(80.0).reshape(8, 10)  # [workers, parameters]
    >>> y = exchange(x, 0)
    >>> bool(jnp.allclose(y.mean(0), x.mean(0))), bool(cj.consensus_distance(y) < cj.consensus_distance(x))
    (True, True)
    """
    check_pool(pool)
    if not pool.keeps_agreement:
        raise ValueError("`pool` must keep agreement (rows of W sum to 1); this one does not: use `push_sum` with it.")
    return exchange(pool, cut, table, axis, leaves, specs, wire, in_flight)


def exchange(
    pool: Pool, cut: Cut, table: TableOrFunction, axis: str | None, leaves: Leaves, specs: PyTree, wire, in_flight
) -> Mix:
    """Build a gossip exchange without requiring that the rows of its mixing matrices sum to 1.

    If only the columns do, the result needs the weights of `push_sum`.
    """
    table = make_table(table, pool, cut)
    check_wire(wire)
    if in_flight is not None and in_flight < 1:
        raise ValueError(f"`in_flight` must be None or at least 1, got {in_flight}.")
    # If a worker's own mixing weight is below ½, rounding to nearest could flip the sign of a value (see `Wire`).
    quantizer = Wire(wire, toward_zero=bool(pool.share[:, 0].min() < 0.5))
    rounds = Rounds(pool, cut, table, axis, leaves, specs, quantizer, in_flight)

    def stays(tree: PyTree, step: Step) -> PyTree:
        """Return a mask of the elements whose segments are not sent at this step."""

        def fill(arrays: list[Array], pieces: Pieces, row: Array) -> list[Array]:
            return [fill_segments(row < 0, x, d, bounds) for x, (d, bounds) in zip(arrays, pieces, strict=True)]

        tree = jax.tree.map(jnp.ones_like, tree)  # leaves that `leaves` excludes keep these ones, which mean "not sent"
        filled = map_packed(fill, tree, cut, axis_or_default(axis), leaves, specs, row_at(table, jnp.asarray(step)))
        return jax.tree.map(lambda x: x != 0, filled)

    return Mix(rounds, axis, leaves, specs, is_channels(table, cut), stays if (table < 0).any() else None, (wire,))


def fill_segments(values: Array, like: Array, dimension: int, bounds: tuple[int, ...]) -> Array:
    """Broadcast one value per segment to an array of the shape of `like`."""
    values = values.astype(like.dtype)
    if bounds[-1] <= LARGEST_INDEX:
        along = jnp.repeat(values, np.diff(bounds), total_repeat_length=bounds[-1])
    else:  # the indices inside `jnp.repeat` would overflow int32
        along = jnp.concatenate([jnp.full(n, values[s]) for s, n in enumerate(np.diff(bounds).tolist()) if n])
    return jnp.broadcast_to(jnp.expand_dims(along, [d for d in range(like.ndim) if d != dimension]), like.shape)


def average(axis: Axis | None = None, *, leaves: Leaves = None, specs: PyTree = None, wire: str | None = None) -> Mix:
    """Average over all workers, on two levels too, by all-reduce in float32 at least: x_i <- (1/n) Σ_j x_j.

    Leaves that are not floating-point stay as they are. Each device of a worker reduces its own part of every leaf.

    With a `wire`, as in `gossip`, messages are rounded twice: x_i <- x_i − Q(x_i) + Q((1/n) Σ_j Q(x_j)). For each value
    one worker also takes n times the error of the outer Q, so the sum over workers is kept. That error grows with the
    values: use `mix_relative`, which keeps them small.

    With many workers, prefer int8 to int4. Between TPU slices, at most half of a quantized average overlaps with the
    gradient computation.

    Args:
      axis: the mesh axis over which to average; by default all workers.
      leaves: chooses what is sent by name, as `lambda name: "lora" in name`. None: all floating-point leaves.
      specs: PartitionSpecs of the leaves, if they are sharded inside a worker.
      wire: the dtype of messages, as in `gossip`. None: an exact average.

    Returns:
      A `Mix`: `mix(params, step)` gives one worker's parameters after the exchange, in the same shapes and dtypes.

    Raises `ValueError` for a wire on two levels at once.

    >>> import crossover_jax as cj
    >>> cj.per_worker(cj.average(), 4, replicated=[1])(jnp.arange(4.0), 0).tolist()
    [1.5, 1.5, 1.5, 1.5]
    """
    check_wire(wire)

    def mix(tree: PyTree, _: Step) -> PyTree:
        for along in all_axes(axis):
            check_axis(along)
            if _is_single_sharded_worker(along):
                continue
            (tree,) = map_parts(lambda names, parts, along=along: means(parts, along), tree, along, leaves, specs)
        return tree

    def with_mean(tree: PyTree, _: Step) -> tuple[PyTree, PyTree]:
        axes = all_axes(axis)
        check_axis(along := axis_or_default(axes[0] if len(axes) == 1 else axes))
        return map_parts(lambda _, x: rounded_means(x, along, Wire(wire)), tree, along, leaves, specs, results=2)

    if wire is None:
        return Mix(mix, axis, leaves, specs)
    return Mix(lambda tree, step: with_mean(tree, step)[0], axis, leaves, specs, wires=(wire,), with_mean=with_mean)


def average_gradients(axis: Axis | None, specs: PyTree, wire: str) -> Mix:
    """Build an exchange that averages over all workers with bfloat16 or int8 messages.

    x_i <- Q((1/n) Σ_j Q(x_j)) has the same bits on all workers. It has a NaN if one x_j is not finite.
    """

    def mix(tree: PyTree, _: Step) -> PyTree:
        for along in all_axes(axis):
            check_axis(along)
            if wire == "bfloat16" and _is_single_sharded_worker(along):
                tree = jax.tree.map(round_to_bfloat16, tree)
                continue
            (tree,) = map_parts(lambda _, x, along=along: gradient_means(x, along, wire), tree, along, None, specs)
        return tree

    return Mix(mix, axis, specs=specs, wires=(wire,))


def _is_single_sharded_worker(axis: str) -> bool:
    """Return whether there is only one worker, and it has several devices.

    A mean would then only divide the leaves among these devices, and gather them again.
    """
    return jax.lax.axis_size(axis) == 1 and bool(inner_axes(axis))


def every(k: int, mix: AnyMix) -> Mix:
    """Apply `mix` after every `k` steps, with the number of exchanges so far as its step. In between nothing is sent.

    `every(k, average())` after an optimizer's update is Local SGD (arXiv:1805.09767). The step must be shared by all
    workers. Raises `ValueError` for k < 1.

    Args:
      k: the number of steps per exchange.
      mix: the exchange, as `crossover(8)`, or any function `(params, step) -> params`.

    Returns:
      A `Mix`: `mix(params, step)` gives one worker's parameters after the exchange, in the same shapes and dtypes.

    >>> import crossover_jax as cj
    >>> exchange = cj.per_worker(cj.every(2, cj.average()), 4, replicated=[1], donate=False)
    >>> x = jnp.arange(4.0)
    >>> exchange(x, 0).tolist(), exchange(x, 1).tolist()
    ([0.0, 1.0, 2.0, 3.0], [1.5, 1.5, 1.5, 1.5])
    """
    at_least(1, k=k)
    mix = as_mix(mix)

    def mix_sometimes(tree: PyTree, step: Step) -> PyTree:
        return apply_every(k, step, mix, tree, mix.axis)

    def stays(tree: PyTree, step: Step) -> PyTree:
        """Return a mask of the elements that are not sent at this step: all of them between exchanges."""
        return jax.tree.map(lambda x: x | (step % k != k - 1), _unsent_mask(mix, tree, step // k))

    periodic_mix = dataclasses.replace(
        mix, function=mix_sometimes, can_overlap=False, stays=stays, with_mean=None, has_pauses=True
    )
    return mix if k == 1 else periodic_mix


def repeat(k: int, mix: AnyMix) -> Mix:
    """Apply `mix` `k` times per step, with steps k·step to k·step + k − 1, which are the next rounds of its table.

    Raises `ValueError` for k < 1.

    >>> from crossover_jax import topology, whole
    >>> mix = repeat(2, gossip(topology.exponential(4), whole(), table=topology.cycle))
    >>> jax.vmap(mix, in_axes=(0, None), axis_name="worker")(jnp.arange(4.0), 0).tolist()
    [1.5, 1.5, 1.5, 1.5]
    """
    at_least(1, k=k)
    mix = as_mix(mix)

    def mix_again(tree: PyTree, step: Step) -> PyTree:
        # Pack the tree once for all rounds. TPUs still pack in each round, the only form that has been compiled for
        # them.
        if isinstance(mix.function, Rounds) and mesh_platform() != "tpu":
            return mix.function.at_steps(tree, [k * step + i for i in range(k)])
        in_turn = InTurn(not mix.can_overlap)
        for i in range(k):
            tree = in_turn(mix, tree, k * step + i)
        return tree

    def stays(tree: PyTree, step: Step) -> PyTree:
        """Return a mask of the elements that none of the `k` rounds sends."""
        return _intersect_masks([_unsent_mask(mix, tree, k * step + i) for i in range(k)])

    return mix if k == 1 else dataclasses.replace(mix, function=mix_again, stays=mix.stays and stays, with_mean=None)


def _unsent_mask(mix: Mix, tree: PyTree, step: Step) -> PyTree:
    """Return a mask of the elements that an exchange does not send at this step."""
    if mix.stays is not None:
        return mix.stays(tree, step)
    names, leaves, treedef = flatten(tree)
    are_sent = [mix.leaves is None or mix.leaves(name) for name in names]
    return treedef.unflatten([jnp.full(x.shape, not is_sent) for x, is_sent in zip(leaves, are_sent, strict=True)])


def _intersect_masks(masks: list[PyTree]) -> PyTree:
    return jax.tree.map(lambda *each: jnp.stack(each).all(0), *masks)


def chain(*mixes: AnyMix) -> Mix:
    """Apply several mixes in order, all with the same step. An empty chain changes nothing.

    Args:
      *mixes: exchanges, or any functions `(params, step) -> params`.

    Returns:
      A `Mix`: `mix(params, step)` gives one worker's parameters after the exchange, in the same shapes and dtypes.

    >>> import crossover_jax as cj
    >>> mix = cj.chain(cj.average(), lambda x, step: x + step)
    >>> cj.per_worker(mix, 4, replicated=[1])(jnp.arange(4.0), 10).tolist()
    [11.5, 11.5, 11.5, 11.5]
    """
    stages = [as_mix(mix) for mix in mixes] or [Mix(lambda tree, step: tree)]

    def mix(tree: PyTree, step: Step) -> PyTree:
        in_turn = InTurn(not can_overlap)
        for stage in stages:
            tree = in_turn(stage, tree, step)
        return tree

    def stays(tree: PyTree, step: Step) -> PyTree:
        """Return a mask of the elements that no stage sends at this step."""
        return _intersect_masks([_unsent_mask(stage, tree, step) for stage in stages])

    choices = [stage.leaves for stage in stages if stage.leaves is not None]
    chosen = (lambda name: any(choose(name) for choose in choices)) if len(choices) == len(stages) else None
    axes = {stage.axis for stage in stages}
    wires = tuple(wire for stage in stages for wire in stage.wires)
    axis = None if None in axes else tuple(sorted({name for axis in axes for name in all_axes(axis)}))
    some_stay = all(stage.stays or stage.leaves for stage in stages)
    can_overlap = all(stage.can_overlap for stage in stages)
    has_pauses = any(stage.has_pauses for stage in stages)
    return Mix(mix, axis, chosen, stages[0].specs, can_overlap, stays if some_stay else None, wires, None, has_pauses)


def make_table(table: TableOrFunction, pool: Pool, cut: Cut) -> Table:
    """Build and validate the table of which permutation each segment takes at each step.

    It is a copy, so that later changes by the caller do not reach the compiled program.
    """
    check_cut(cut)
    table = np.array(table(cut.num_segments, pool.num_rounds) if callable(table) else table)
    if table.ndim != 2 or not table.size or not np.issubdtype(table.dtype, np.integer):
        raise ValueError(f"`table` must hold integers [period, segments], got {table.dtype} of shape {table.shape}.")
    if table.shape[1] != cut.num_segments:
        raise ValueError(f"`table` is for {table.shape[1]} segments, but the cut makes {cut.num_segments}.")
    if table.min() < -1 or table.max() >= pool.num_rounds:
        raise ValueError(
            f"`table` must hold rounds 0..{pool.num_rounds - 1} of the pool or -1, got {table.min()} to {table.max()}."
        )
    return table
