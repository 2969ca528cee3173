"""Ready-made algorithms and exchanges: Crossover-SGD, SGP, D-PSGD, AllReduce and local SGD.

Workers split the model into segments (the `cut`) and average each segment with peers. A `pool` lists the possible
rounds, each of which says who receives from whom. A `table` assigns a round to each segment at each step, and the
`wire` is the number format of messages. In formulas, x are the parameters, u is the optimizer's update, and W is the
mixing matrix.

As in `gossip`, `axis` is the mesh axis of the workers, and `specs` say how leaves are sharded inside a worker.
"""

import dataclasses
from collections.abc import Callable
from typing import Any, cast

import jax
from jax.typing import DTypeLike

from crossover_jax._base import marks
from crossover_jax._base.axes import must_begin_equal
from crossover_jax._base.checks import at_least
from crossover_jax._base.leaves import PyTree, contains_node, is_key, is_own_gradient
from crossover_jax.algorithms.algorithm import Algorithm, Optimizer, mix_after, mix_during, mix_relative
from crossover_jax.algorithms.optimizers import apply_if_finite, apply_or_undo, is_line_search
from crossover_jax.algorithms.push_sum import push_sum
from crossover_jax.algorithms.references import check_reference_dtype
from crossover_jax.algorithms.sharing import sharing_over
from crossover_jax.backends import tpus
from crossover_jax.exchange.cuts import Cut, check_cut, whole
from crossover_jax.exchange.intervals import Step
from crossover_jax.exchange.mixing import Mix, TableOrFunction, average, average_gradients, every, gossip, repeat
from crossover_jax.exchange.packing import Leaves
from crossover_jax.exchange.rounds import Rounds
from crossover_jax.exchange.wire import GRADIENT_WIRES, check_wire
from crossover_jax.topology import dense, tables
from crossover_jax.topology.graphs import exponential, ring, strided
from crossover_jax.topology.pool import Pool, check_pool
from crossover_jax.topology.random import advised_pool_size, balanced, latin, pull
from crossover_jax.topology.tables import cycle, sample


def crossover(
    num_workers: int,
    *,
    peers: int = 1,
    pool: Pool | None = None,
    cut: Cut | None = None,
    table: TableOrFunction | None = None,
    wire: str | None = None,
    stream: int = 1,
    in_flight: int | None = None,
    all_pairs: bool = False,
    collective: str | None = None,
    seed: int = 0,
    axis: str | None = None,
    leaves: Leaves = None,
    specs: PyTree = None,
) -> Mix:
    """Create the exchange of Crossover-SGD, which averages each segment of the model with its own random peers.

    For every segment s, x_s <- W_s x_s, with new peers at each step.

    The default is a pool of P = `advised_pool_size` distinct shifts (`latin`) and P equal segments (`by_size`). Each
    step assigns the shifts to the segments at random (`shuffle`). Each worker sends and receives 1/P of the model per
    shift, one model in all.

    With several `peers`, segments take the rounds of `topology.strided` in turn, which mixes faster than random shifts.
    Beside a `pool`, `cut`, `table` or `stream`, each round has that many permutations of the pool (`Pool.with_peers`).

    Args:
      num_workers: how many workers exchange.
      peers: how many workers get each segment at once, or all others if they are fewer. Each costs one model a step.
      pool: who receives from whom; by default `topology.latin`, random shifts.
      cut: which elements are sent together; by default `by_size`, with one segment for each round of the pool.
      table: which round of the pool each segment takes at each step; by default a random one.
      wire: quantizes messages to "bfloat16", "float16", "int8" or "int4". None sends the parameters' own dtype.
      stream: 4 sends a quarter of the model at each step, so each segment at every fourth step.
      in_flight: how many messages travel at once; fewer take less memory. None: all, but one between CPU hosts.
      all_pairs: send equally many segments to every other worker (`topology.all_pairs`). Only such an exchange can be
        one collective, which workers of several GPUs need to overlap it with compute.
      collective: "ppermute" or "all_to_all". None takes the latter for overlap between workers of several GPUs.
      seed: draws the default pool and table. It must be the same on all processes.
      axis: the mesh axis along which to exchange; by default that of the workers.
      leaves: chooses what is sent by name, as `lambda name: "lora" in name`. None: all floating-point leaves.
      specs: PartitionSpecs of the leaves, if they are sharded inside a worker.

    Returns:
      A `Mix`: `mix(params, step)` gives one worker's parameters after the exchange, in the same shapes and dtypes.

    Raises `ValueError` if `pool` is for another number of workers, for `stream` with a `cut` or `table`, or if no
    good pool size divides the number of segments; the message names the nearest numbers that work.
    Reference: Crossover-SGD, arXiv:2012.15198.

    >>> import crossover_jax as cj, jax.numpy as jnp
    >>> exchange = cj.per_worker(cj.crossover(8), 8, replicated=[1], donate=False)
    >>> x = jnp.arange(80.0).reshape(8, 10)  # [workers, parameters]
    >>> y = exchange(x, 0)
    >>> bool(jnp.allclose(y.mean(0), x.mean(0))), bool(cj.consensus_distance(y) < cj.consensus_distance(x))
    (True, True)
    """
    if cut is not None:
        check_cut(cut)
    if stream != 1 and (cut is not None or table is not None):
        raise ValueError(
            f"`stream` cannot be combined with a `cut` or a `table`, got {stream}: compose such an exchange by "
            f"`gossip`, with `topology.stream(segments, rounds, every={stream})` and a pool whose size divides one "
            "step's segments."
        )
    if stream is True:
        raise ValueError("`stream` must be a number, got True: `stream=4` sends a quarter of the model at each step.")
    at_least(1, stream=stream, peers=peers)
    peers = min(peers, max(1, num_workers - 1))  # a run may resume with fewer workers
    has_custom_topology = not (pool is None and cut is None and table is None)
    if all_pairs and has_custom_topology:
        raise ValueError("`all_pairs` cannot be combined with a `pool`, `cut` or `table`: it chooses all three.")
    if all_pairs or (peers > 1 and stream == 1 and not has_custom_topology):
        pool = dense.all_pairs(num_workers, peers, seed) if all_pairs else strided(num_workers, peers)
        table = tables.rotate_streamed(pool.num_rounds, stream)
    else:
        pool = _complete_pool(pool, num_workers, peers, cut, seed)
    cut = Cut(stream * pool.num_rounds, may_pad=all_pairs or stream == 1) if cut is None else cut
    table = tables.stream(cut.num_segments, pool.num_rounds, stream, seed=seed) if table is None else table
    mix = gossip(pool, cut, table, axis, leaves=leaves, specs=specs, wire=wire, in_flight=in_flight)
    rounds = dataclasses.replace(cast(Rounds, mix.function), all_pairs=all_pairs, collective=collective)
    return dataclasses.replace(mix, function=rounds)


def take_hops(num_workers: int, stream: int = 1) -> dict[str, Any]:
    """Return the arguments of `crossover` with which each segment takes the hops 1, 2, 4, ... in turn."""
    at_least(1, stream=stream)
    pool = exponential(num_workers)
    cut = Cut(stream * pool.num_rounds, may_pad=True)
    return {"pool": pool, "cut": cut, "table": tables.rotate_streamed(pool.num_rounds, stream)}


def _complete_pool(pool: Pool | None, num_workers: int, peers: int, cut: Cut | None, seed: int) -> Pool:
    """Check the user's pool, or draw one that suits the cut, and give each of its rounds `peers` permutations."""
    if pool is None:
        segments = cut.num_segments if cut is not None and cut.is_equal else None
        size = advised_pool_size(num_workers, segments)
        pool = latin(num_workers, max(size, peers), seed)
        if size < peers:  # merge `peers` distinct shifts into each round, then keep only `size` rounds
            pool = pool.with_peers(peers)
            return Pool(pool.receive_from[:size], pool.share[:size])
    check_pool(pool)
    if pool.num_workers != num_workers:
        raise ValueError(f"`pool` must be for `num_workers` = {num_workers} workers, got one for {pool.num_workers}.")
    return pool.with_peers(peers) if peers > 1 else pool


def crossover_sgd(
    optimizer: Optimizer,
    num_workers: int,
    *,
    peers: int = 1,
    overlap: bool = False,
    relative: bool = False,
    reference_dtype: DTypeLike | None = None,
    pool: Pool | None = None,
    cut: Cut | None = None,
    table: TableOrFunction | None = None,
    wire: str | None = None,
    stream: int = 1,
    in_flight: int | None = None,
    all_pairs: bool | None = None,
    collective: str | None = None,
    seed: int = 0,
    axis: str | None = None,
    leaves: Leaves = None,
    specs: PyTree = None,
) -> Algorithm:
    """Create Crossover-SGD: each worker takes an optimizer step, then averages model segments with random peers.

    By default x <- W_s(x + u), which is `mix_after(optimizer, crossover(num_workers, ...))`; see arXiv:2012.15198.

    Its segments are equal, and its permutations are shifts. `crossover_sgd_paper` is the paper's exact algorithm.
    This is the form for research, with every part open. `crossover_adamw` and `with_crossover` have the default
    gossip. With `overlap`, plain and Nesterov SGD are stable up to about AllReduce's largest learning rate, but
    heavy-ball momentum only up to half of it. `update_correlation` shows the oscillation.

    Args:
      optimizer: any optimizer of optax, with its schedule and clipping.
      num_workers: how many workers exchange.
      peers: how many workers get each segment at once, or all others if they are fewer. Each costs one model a step.
      overlap: send while the gradient is computed, with a prediction of the update.
      relative: send deltas from the initial weights. Use it to fine-tune with a `wire`, which would
        round whole weights by more than training moves them.
      reference_dtype: with `relative`, the dtype in which the initial weights are kept; by default their own.
      pool: who receives from whom; by default `topology.latin`, random shifts.
      cut: which elements are sent together; by default `by_size`, with one segment for each round of the pool.
      table: which round of the pool each segment takes at each step; by default a random one.
      wire: quantizes messages to "bfloat16", "float16", "int8" or "int4". None sends the parameters' own dtype.
      stream: 4 sends a quarter of the model at each step, so each segment at every fourth step.
      in_flight: how many messages travel at once; fewer take less memory. None: all, but one between CPU hosts.
      all_pairs: send equally many segments to every other worker, as in `crossover`. None does so with `overlap`, up to
        128 workers, unless `pool`, `cut`, `table` or `in_flight` is given, or the step runs on TPUs. True and False
        give the same peers on all devices.
      collective: "ppermute" or "all_to_all". None takes the latter for overlap between workers of several GPUs.
      seed: draws the default pool and table. It must be the same on all processes.
      axis: the mesh axis along which to exchange; by default that of the workers.
      leaves: chooses what is sent by name, as `lambda name: "lora" in name`. None: all floating-point leaves.
      specs: PartitionSpecs of the leaves, if they are sharded inside a worker.

    Returns:
      An `Algorithm`, whose `update(grads, state, params, step)` gives one worker's new `(params, state)`, in the same
      shapes.

    >>> import crossover_jax as cj, jax.numpy as jnp, optax
    >>> algorithm, x = cj.crossover_sgd(optax.sgd(1.0), num_workers=4), jnp.zeros(())
    >>> x, state = cj.copies((x, algorithm.init(x)), 4)
    >>> update = cj.per_worker(algorithm.update, 4, replicated=[3], donate=False)
    >>> grads = jnp.arange(4.0)  # one for each worker
    >>> x, state = update(grads, state, x, 0)
    >>> x.mean().item(), bool(x.std() < grads.std())
    (-1.5, True)
    >>> to_fine_tune = cj.crossover_sgd(optax.adam(1e-4), 8, wire="int4", relative=True, reference_dtype="bfloat16")
    >>> to_fine_tune.init({"w": jnp.zeros(100)}).reference["w"].dtype
    dtype(bfloat16)
    """
    check_reference_dtype(reference_dtype, relative=relative)
    at_least(1, num_workers=num_workers)
    chooses_routes = overlap and pool is None and cut is None and table is None

    def build(all_pairs: bool) -> Algorithm:
        # Overlapped gossip needs a topology that mixes faster than random shifts do.
        takes_hops = chooses_routes and not all_pairs and peers == 1
        routes: dict[str, Any] = {"pool": pool, "cut": cut, "table": table, "stream": stream}
        mix = crossover(
            num_workers,
            peers=peers,
            **take_hops(num_workers, stream) if takes_hops else routes,
            wire=wire,
            in_flight=in_flight,
            all_pairs=all_pairs,
            collective=collective,
            seed=seed,
            axis=axis,
            leaves=leaves,
            specs=specs,
        )
        if relative:
            return mix_relative(optimizer, mix, overlap=overlap, ahead=overlap, reference_dtype=reference_dtype)
        return mix_during(optimizer, mix, ahead=True) if overlap else mix_after(optimizer, mix)

    if all_pairs is None and chooses_routes and in_flight is None and num_workers <= dense.MAX_ALL_PAIRS_WORKERS:
        return build(True) if collective == "all_to_all" else _with_all_pairs_except_on_tpus(build)
    return build(bool(all_pairs))


def _with_all_pairs_except_on_tpus(build: Callable[[bool], Algorithm]) -> Algorithm:
    """Return `build(all_pairs=True)`, but take the update of `build(False)` in a step that is traced for TPUs.

    Only NCCL needs all pairs. A TPU would get n − 1 permutes, and overlaps only a limited number. Both have one state.
    """
    default = build(True)

    def update(grads: PyTree, state: PyTree, params: PyTree, step: Step, **extra: Any) -> tuple[PyTree, PyTree]:
        return (build(False) if tpus.are_in_use() else default).update(grads, state, params, step, **extra)

    return default._replace(update=update)


def multi_gossip(
    num_workers: int,
    *,
    rounds: int = 3,
    wire: str | None = "int8",
    axis: str | None = None,
    leaves: Leaves = None,
    specs: PyTree = None,
) -> Mix:
    """Create a blocking exchange of several quantized gossip rounds along the exponential graph.

    The default of three rounds in int8 sends 0.76 of a float32 model. Up to eight workers need only one round.

    Segments take the hops 1, 2, 4, ... in turn, each in its own phase. For 2**k workers, any k rounds in a row average
    them exactly, up to the wire's rounding. Rounds wait for each other, so a step pays the link's latency for each.

    Args:
      num_workers: how many workers exchange.
      rounds: exchanges per step.
      wire: the dtype of messages, as in `crossover`. To fine-tune with it, put the exchange into `mix_relative`.
      axis: the mesh axis along which to exchange; by default that of the workers.
      leaves: chooses what is sent by name, as in `crossover`.
      specs: PartitionSpecs of the leaves, if they are sharded inside a worker.

    Returns:
      A `Mix`: `mix(params, step)` gives one worker's parameters after the exchange, in the same shapes and dtypes.

    >>> import crossover_jax as cj, jax.numpy as jnp, optax
    >>> algorithm = cj.mix_after(optax.sgd(0.1, momentum=0.9), cj.multi_gossip(64))
    >>> exchange = cj.per_worker(cj.multi_gossip(8, wire=None), 8, replicated=[1])
    >>> exchange(jnp.arange(24.0).reshape(8, 3), 0)[5].tolist()
    [10.5, 11.5, 12.5]
    """
    at_least(1, rounds=rounds)
    return repeat(
        rounds, crossover(num_workers, **take_hops(num_workers), wire=wire, axis=axis, leaves=leaves, specs=specs)
    )


def crossover_sgd_paper(
    optimizer: Optimizer,
    num_workers: int,
    cut: Cut,
    *,
    pool_size: int = 16,
    load_balanced: bool = True,
    seed: int = 0,
    axis: str | None = None,
    specs: PyTree = None,
) -> Algorithm:
    """Crossover-SGD as the paper ran it: at each step each segment draws its own permutation by Algorithm 2.

    The cut is at layers (`by_module`). Permutations come from a pool of `pool_size`, compiled to one switch per
    segment. Ablations: `load_balanced=False` pulls from independent random peers, which does not keep the mean;
    `cut=whole()` sends all segments to the same peer. Reference: arXiv:2012.15198, Algorithms 1 and 2.

    Args:
      optimizer: any optimizer of optax, with its schedule and clipping.
      num_workers: how many workers exchange.
      cut: which elements are sent together; in the paper, `by_module(params)`.
      pool_size: how many permutations are compiled.
      load_balanced: whether every worker sends as much as it receives.
      seed: draws the pool and the table. It must be the same on all processes.
      axis: the mesh axis along which to exchange; by default that of the workers.
      specs: PartitionSpecs of the leaves, if they are sharded inside a worker.

    Returns:
      An `Algorithm`, whose `update(grads, state, params, step)` gives one worker's new `(params, state)`, in the same
      shapes.

    >>> import crossover_jax as cj, jax.numpy as jnp, optax
    >>> algorithm = cj.crossover_sgd_paper(optax.sgd(0.0), 2, cj.by_size(2))
    >>> update = cj.per_worker(lambda x: algorithm.update(x, algorithm.init(x), x, 0)[0], 2)
    >>> update(jnp.array([[0.0, 2.0], [4.0, 6.0]])).tolist()
    [[2.0, 4.0], [2.0, 4.0]]
    """
    check_cut(cut)
    pool = (balanced if load_balanced else pull)(num_workers, pool_size, seed)
    table = sample(cut.num_segments, pool.num_rounds, seed=seed)
    return mix_after(optimizer, gossip(pool, cut, table, axis, specs=specs))


def crossover_sgd_phases(
    optimizer: Optimizer, num_workers: int, *, axis: str | None = None, specs: PyTree = None
) -> Algorithm:
    """Create Crossover-SGD on the one-peer exponential graph, with each segment at a different hop.

    At step t, segment s takes hop 2**((s + t) mod log2 n). If n is a power of two, each segment is averaged exactly
    every log2 n steps, and a worker receives from log2 n different peers at each step.

    >>> import jax, jax.numpy as jnp, optax
    >>> algorithm, x = crossover_sgd_phases(optax.sgd(0.0), 4), jnp.arange(8.0).reshape(4, 2)
    >>> for t in range(2):
    ...     x, _ = jax.vmap(lambda x: algorithm.update(x, algorithm.init(x), x, t), axis_name="worker")(x)
    >>> x[3].tolist()
    [3.0, 4.0]
    """
    return mix_after(optimizer, multi_gossip(num_workers, rounds=1, wire=None, axis=axis, specs=specs))


def sgp(
    optimizer: Optimizer,
    num_workers: int,
    *,
    peers: int = 1,
    pool: Pool | None = None,
    axis: str | None = None,
    specs: PyTree = None,
) -> Algorithm:
    """Create stochastic gradient push (SGP), which gossips the whole model along the exponential graph.

    On the exponential graph (the default, with any number of peers) every W is doubly stochastic: all weights w stay 1
    and are not stored. A `pool` that keeps only mass needs them, and z = x / w is trained (see `push_sum`).
    Reference: Assran et al., Stochastic Gradient Push, arXiv:1811.10792.

    Args:
      optimizer: any optimizer of optax, with its schedule and clipping.
      num_workers: how many workers exchange.
      peers: to how many peers a worker sends at each step.
      pool: who receives from whom, in place of the exponential graph.
      axis: the mesh axis along which to exchange; by default that of the workers.
      specs: PartitionSpecs of the leaves, if they are sharded inside a worker.

    Returns:
      An `Algorithm`, whose `update(grads, state, params, step)` gives one worker's new `(params, state)`, in the same
      shapes. With push-sum's weights, take the gradient at `algorithm.model(params, state)`.

    >>> import crossover_jax as cj, jax.numpy as jnp, optax
    >>> algorithm, x = cj.sgp(optax.sgd(0.0), 4), jnp.arange(4.0)
    >>> update = cj.per_worker(lambda x, t: algorithm.update(x, algorithm.init(x), x, t)[0], 4, replicated=["t"])
    >>> update(update(x, 0), 1).tolist()
    [1.5, 1.5, 1.5, 1.5]
    """
    if pool is not None and peers != 1:
        raise ValueError(f"`peers` cannot be combined with a `pool`, which has its own, got {peers}.")
    pool = exponential(num_workers, peers) if pool is None else pool
    check_pool(pool)
    if pool.keeps_agreement and pool.keeps_mass:
        return mix_after(optimizer, gossip(pool, whole(), cycle, axis, specs=specs))
    return push_sum(optimizer, pool, whole(), cycle, axis=axis, specs=specs)


def d_psgd(optimizer: Optimizer, num_workers: int, *, axis: str | None = None, specs: PyTree = None) -> Algorithm:
    """Decentralised parallel SGD on a ring: x_i <- W x + u_i, where the worker and both neighbours weigh 1/3 each.
    Reference: Lian et al., Can Decentralized Algorithms Outperform Centralized Algorithms?, arXiv:1705.09056.

    >>> import jax, jax.numpy as jnp, optax
    >>> algorithm, x = d_psgd(optax.sgd(0.0), 4), jnp.array([3.0, 0.0, 0.0, 0.0])
    >>> jax.vmap(lambda x: algorithm.update(x, algorithm.init(x), x, 0)[0], axis_name="worker")(x).round(3).tolist()
    [1.0, 1.0, 0.0, 1.0]
    """
    return mix_during(optimizer, gossip(ring(num_workers), whole(), cycle, axis, specs=specs))


def allreduce_sgd(
    optimizer: Optimizer, axis: str | None = None, *, specs: PyTree = None, wire: str | None = None
) -> Algorithm:
    """Synchronous data parallelism: every worker steps with the gradient averaged over all workers.

    If one gradient is not finite, no worker steps, and no schedule advances. Only gradients are averaged: if the
    optimizer reads the loss, pass it the average, `value=jax.lax.pmean(loss, "worker")`. The average begins when the
    gradient is complete, and does not overlap with the backward pass of scanned layers.

    Args:
      optimizer: any optimizer of optax, with its schedule and clipping.
      axis: the mesh axis over which to average; by default all workers.
      specs: PartitionSpecs of the gradients, if they are sharded inside a worker.
      wire: "bfloat16" halves the bytes, and "int8" quarters them. Gradients and their mean are rounded, the sum is
        taken in float32, and all workers get the same bits. int8 holds fourth roots, so small gradients survive.

    Returns:
      An `Algorithm`, whose `update(grads, state, params, step)` gives one worker's new `(params, state)`, in the same
      shapes.

    `init` raises `ValueError` for optimizers whose steps would differ between workers, because they draw random numbers
    or search along a line: workers would drift apart for ever. It also raises it for `gossip_adamw`, which needs a
    worker's own gradient, unless `axis` is given (that of a group). `per_worker` refuses workers that begin with
    different parameters, which would stay so.

    >>> import crossover_jax as cj, jax.numpy as jnp, optax
    >>> algorithm, x = cj.allreduce_sgd(optax.sgd(1.0)), jnp.zeros(())
    >>> x, state = cj.copies((x, algorithm.init(x)), 4)
    >>> update = cj.per_worker(algorithm.update, 4, replicated=[3], donate=False)
    >>> grads = jnp.arange(4.0)  # one for each worker
    >>> x, state = update(grads, state, x, 0)
    >>> x.tolist()
    [-1.5, -1.5, -1.5, -1.5]
    """
    check_wire(wire, GRADIENT_WIRES)
    optimizer = sharing_over(optimizer, ())  # it gets the mean gradient
    mean = average(axis, specs=specs) if wire in (None, "float32") else average_gradients(axis, specs, wire)
    # Only a user's loop may undo one worker's step. The trainer's schedules count all steps.
    apply = apply_or_undo if marks.ARE_NEEDED.get() else apply_if_finite

    def init(params):
        state = optimizer.init(params)
        if contains_node(state, is_line_search) or any(map(is_key, jax.tree.leaves(state))):
            raise ValueError(
                "`optimizer` must take the same step on all workers, but this one draws random numbers or searches "
                "along a line, on each worker its own: use `local_sgd(optimizer)`, which averages parameters."
            )
        if axis is None and contains_node(state, is_own_gradient):
            raise ValueError(
                "`optimizer` must take the average gradient, got `gossip_adamw` or `gossip_lars`, which take a "
                "worker's own: use `optax.adamw`. For LARS, use `lars`."
            )
        return state

    def update(grads, state, params, step, **extra):
        if axis is None:  # with an `axis`, separate groups of workers may start from different weights
            must_begin_equal(params)
        updates, new = optimizer.update(mean(grads, step), state, params, **extra)
        return apply(params, updates, new, state)

    return Algorithm(init, update)


def local_sgd(
    optimizer: Optimizer, local_steps: int = 1, *, axis: str | None = None, specs: PyTree = None
) -> Algorithm:
    """Local SGD: all workers average their parameters after every `local_steps` steps; 1 is parameter averaging.

    Args:
      optimizer: any optimizer of optax, with its schedule and clipping.
      local_steps: the number of steps per average.
      axis: the mesh axis over which to average; by default all workers.
      specs: PartitionSpecs of the leaves, if they are sharded inside a worker.

    Returns:
      An `Algorithm`, whose `update(grads, state, params, step)` gives one worker's new `(params, state)`, in the same
      shapes.

    Reference: Stich, Local SGD Converges Fast and Communicates Little, arXiv:1805.09767.

    >>> import crossover_jax as cj, jax.numpy as jnp, optax
    >>> algorithm, x = cj.local_sgd(optax.sgd(1.0), local_steps=2), jnp.zeros(())
    >>> x, state = cj.copies((x, algorithm.init(x)), 4)
    >>> update = cj.per_worker(algorithm.update, 4, replicated=[3], donate=False)
    >>> grads = jnp.arange(4.0)  # one for each worker
    >>> for t in range(2):
    ...     x, state = update(grads, state, x, t)
    >>> x.tolist()
    [-3.0, -3.0, -3.0, -3.0]
    """
    at_least(1, local_steps=local_steps)
    return mix_after(optimizer, every(int(local_steps), average(axis, specs=specs)))
