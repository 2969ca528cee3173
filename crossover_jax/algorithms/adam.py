"""Adam for workers that gossip: the second moment of the average gradient, without averaging the gradients."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.typing import DTypeLike

from crossover_jax._base.axes import Axis, check_num_workers
from crossover_jax._base.checks import at_least
from crossover_jax._base.leaves import OwnGradient, PyTree, is_none
from crossover_jax._base.promotion import with_standard_promotion
from crossover_jax.algorithms.shared_adam import SharedAdamState, measure_moments
from crossover_jax.algorithms.shared_moment import MAX_FEW_WORKERS, Factors, factor_moment, share_moment, sum_moment
from crossover_jax.algorithms.sharing import count_workers, find_shared_axes, mean_together
from crossover_jax.algorithms.sketches import (
    History,
    estimate_signal_share,
    init_history,
    inner_product,
    make_message,
    read_mean,
    update_history,
)
from crossover_jax.backends.gpus import after_gradient, pin_layouts
from crossover_jax.backends.stacks import Stacks
from crossover_jax.exchange.shards import with_auto_axes

Scalar = float | jax.Array  # an array inside `optax.inject_hyperparams`
ScalarOrSchedule = Scalar | optax.Schedule


class ScaleByGossipAdamState(NamedTuple):
    count: jax.Array  # shape=(), dtype=int32
    mu: PyTree
    nu: PyTree
    signal: PyTree  # Σ EMA(q) of each leaf, shape=(), dtype=float32
    last: OwnGradient  # a tuple with a `History` of sketches for each leaf


def is_adam_state(node: Any) -> bool:
    """Whether a node is the state of `scale_by_gossip_adam`, inside the default gossip or outside."""
    return isinstance(node, ScaleByGossipAdamState | SharedAdamState)


def gossip_adamw(
    learning_rate: ScalarOrSchedule,
    num_workers: int | jax.Array,
    b1: Scalar = 0.9,
    b2: Scalar = 0.99,
    eps: Scalar = 1e-8,
    weight_decay: ScalarOrSchedule = 1e-4,
    mask: Callable[[PyTree], PyTree] | PyTree | None = None,
    *,
    eps_root: Scalar = 0.0,
    mu_dtype: DTypeLike | None = None,
    nesterov: bool = False,
    axis: str | None = None,
) -> optax.GradientTransformation:
    """Create an AdamW for gossip that corrects for the noise in one worker's gradient (`scale_by_gossip_adam`).

    `crossover_adamw` contains it. Use it yourself with algorithms that exchange parameters at every step or so, with
    the learning rate of AllReduce; plain AdamW under gossip needs one up to √n times as high. `allreduce_sgd`, whose
    optimizer sees the average gradient, refuses it.

    Args:
      learning_rate: a number or a schedule.
      num_workers: how many workers gossip.
      b1: decay of the first moment.
      b2: decay of the second moment; optax's default is 0.999.
      eps: is added to the second moment's root.
      weight_decay: is multiplied by the learning rate, as in `optax.adamw`.
      mask: which leaves decay, as a tree of booleans or a function of the parameters. None: all.
      eps_root: is added to the second moment, under the root.
      mu_dtype: the dtype in which the first moment is kept; by default that of the parameters.
      nesterov: use Nesterov's momentum, as `optax.nadamw` does.
      axis: the named axis of the workers; by default that of the algorithm or of `per_worker`, or else "worker".

    Returns:
      An optax optimizer, whose updates have the shapes of one worker's parameters. It takes one small all-reduce in
      each step, except in separate jobs, between outer steps or local steps, and with `rank=0`.

    >>> from crossover_jax import crossover_sgd
    >>> algorithm = crossover_sgd(gossip_adamw(1e-3, num_workers=8), num_workers=8)
    >>> state = algorithm.init({"w": jnp.zeros((100, 100))})
    """
    adam = scale_by_gossip_adam(
        num_workers, b1, b2, eps, eps_root=eps_root, mu_dtype=mu_dtype, nesterov=nesterov, axis=axis
    )
    chained = optax.chain(
        adam, optax.add_decayed_weights(weight_decay, mask), optax.scale_by_learning_rate(learning_rate)
    )
    return with_standard_promotion(chained)


def scale_by_gossip_adam(
    num_workers: int | jax.Array,
    b1: Scalar = 0.9,
    b2: Scalar = 0.99,
    eps: Scalar = 1e-8,
    *,
    eps_root: Scalar = 0.0,
    mu_dtype: DTypeLike | None = None,
    nesterov: bool = False,
    axis: str | None = None,
) -> optax.GradientTransformation:
    """Adam with the second moment of the average of `num_workers` gradients, without averaging them.

    A worker's gradient is g = μ + ε: μ is common to all workers, ε is the noise of its own batch. Noise averages out
    over n workers, so E[ḡ²] = v / n + (1 − 1/n) μ², v = E[g²]. Plain Adam under gossip divides by √v instead: where v
    is mostly noise, its steps are up to √n times too short, unevenly over the layers. So for each leaf

        r = clip(EMA(q) / Σ EMA(g²), 0, 1),   v' = v (1/n + (1 − 1/n) r),

    where q estimates |μ|². One all-reduce in each step measures q from a few projections of the workers' previous
    gradients (`sketches.read_mean`). It also averages the sums of the rows and columns of their second moments, from
    which each estimates their mean v (`shared_moment.py`). With one worker, the steps are Adam's.

    Where no all-reduce is possible, v is the worker's own EMA(g²), and q comes from the products of its gradient with
    two earlier ones (`sketches.estimate_signal_share`). That is wrong if the workers' gradients differ by more than
    batch noise. The state is the same in both cases.

    One r serves a whole leaf, and its largest gradients decide it. Parts with more noise than these, such as one of
    several stacked layers, take shorter steps than with Adam on the average gradient. Parts with less take longer ones.

    Updates are NaN if the square of a gradient overflows. Every `Algorithm` leaves such a step out.
    Raises `ValueError` for `num_workers` below 1, and in a step of several workers with another number.

    >>> tx, params = scale_by_gossip_adam(4), {"w": jnp.zeros(1000)}
    >>> keys = jax.random.split(jax.random.key(0), 300)
    >>> state, _ = jax.lax.scan(
    ...     lambda s, key: (tx.update({"w": jax.random.normal(key, (1000,))}, s)[1], None), tx.init(params), keys
    ... )
    >>> float(state.signal[0]) < 120  # little signal in noise: of 1000 numbers of variance 1
    True
    """
    if isinstance(num_workers, jax.Array):
        raise ValueError(
            "`num_workers` must be a number, got an array, which a run that goes on with fewer workers would keep: "
            'pass `static_args="num_workers"` to `optax.inject_hyperparams`.'
        )
    at_least(1, num_workers=num_workers)

    def init(params: PyTree) -> ScaleByGossipAdamState:
        mu, nu = optax.tree.zeros_like(params, dtype=mu_dtype), optax.tree.zeros_like(params)
        leaves = jax.tree.leaves(params, is_leaf=is_none)
        last = tuple(jax.tree.map(init_history, leaves))
        # flax would shard a scalar in a parameter's place like the parameter, so the scalars have a tuple of their own.
        signal = tuple(jnp.zeros((), jnp.float32) for _ in leaves)
        return ScaleByGossipAdamState(jnp.zeros((), jnp.int32), mu, nu, signal, OwnGradient(last))

    def update(
        updates: PyTree, state: Any, params: PyTree = None, *, worker_axes: Axis | None = None, **extra: Any
    ) -> tuple[PyTree, Any]:
        del params, extra
        check_num_workers(num_workers)
        count = jnp.asarray(optax.safe_increment(state.count))
        axes = find_shared_axes(axis if worker_axes is None else worker_axes)
        mu = optax.tree.update_moment(updates, state.mu, b1, 1)
        nu = optax.tree.update_moment_per_elem_norm(updates, state.nu, b2, 2)
        m_hat, v_hat = optax.tree.bias_correction(mu, b1, count), optax.tree.bias_correction(nu, b2, count)
        if nesterov:
            ahead = optax.tree.bias_correction(mu, b1, jnp.asarray(optax.safe_increment(count)))
            m_hat = optax.tree.update_moment(optax.tree.bias_correction(updates, b1, count), ahead, b1, 1)

        (grads, treedef), new = (
            jax.tree.flatten(updates, is_leaf=is_none),
            {"mu": optax.tree.cast(mu, mu_dtype), "nu": nu},
        )
        arguments = grads, treedef.flatten_up_to(state.nu), state, b2, count, num_workers
        corrections, state = (
            measure_moments(*arguments) if isinstance(state, SharedAdamState) else _measure(*arguments, axes)
        )
        leaves = zip(*map(treedef.flatten_up_to, (m_hat, v_hat)), corrections, strict=True)
        divide = partial(_divide, eps=eps, eps_root=eps_root, num_workers=num_workers)
        steps = [None if m is None else divide(m, v, *correction) for m, v, correction in leaves]
        return treedef.unflatten(steps), state._replace(count=count, **new)

    return with_standard_promotion(optax.GradientTransformationExtraArgs(init, update))


def _measure(
    grads: list[Any],
    earlier_nu: list[Any],
    state: ScaleByGossipAdamState,
    b2: Scalar,
    count: jax.Array,
    num_workers: int,
    axes: tuple[str, ...],
) -> tuple[list[Any], ScaleByGossipAdamState]:
    """Do as `shared_adam.measure_moments`, outside of the default gossip: by an all-reduce of its own, or by none."""
    # Only statistics are taken of stacks. Stacked moments would stay in memory until the update proves finite.
    stacks, kept = Stacks(grads, earlier_nu), list(zip(state.signal, state.last.tree, strict=True))
    grads, earlier_nu, before = map(stacks.stack, (grads, earlier_nu, kept))
    shared = [None] * len(grads)
    if count_workers(axes) == num_workers > 1:
        # Both are of the step before, so that CPUs and TPUs can average them beside the gradient.
        own = stacks.map(make_message, [history for _, history in before])
        sum_moments = partial(with_auto_axes, partial(stacks.map, sum_moment), pin_layouts(earlier_nu))

        def share() -> tuple[Any, ...]:
            sums = sum_moments()
            own_sums = sums if num_workers <= MAX_FEW_WORKERS else [[] for _ in sums]
            return *mean_together((own, sums), axes), own_sums

        shared = zip(own, *after_gradient(share, grads), strict=True)

    def measure(grad: jax.Array, nu: jax.Array, before: tuple[jax.Array, History], shared: Any) -> tuple[Any, Any]:
        """Return a leaf's new signal and history, and how its second moment is corrected."""
        (signal, history), square, earlier_total, factors = before, inner_product(grad, grad), _sum(nu), None
        total = optax.tree.bias_correction(b2 * earlier_total + (1 - b2) * square, b2, count)
        if shared:  # the signal and the sums are of the gradients before this one
            own, mean, sums, own_sums = shared
            signal = _start_signal(signal, history, earlier_total)
            history, q = read_mean(history, grad, own, mean, num_workers)
            signal = b2 * signal + (1 - b2) * q
            r = signal / jnp.maximum(earlier_total, 1e-30)
            factors = factor_moment(sums, own_sums, grad.shape, total, earlier_total)
        else:
            history = update_history(history, grad)
            q = estimate_signal_share(history, num_workers) * square
            signal = b2 * signal + (1 - b2) * q
            # There is one q less than there are gradients.
            r = signal / (1 - b2 ** jnp.maximum(state.count, 1)) / jnp.maximum(total, 1e-30)
        # Without a signal there are no two gradients yet: the first ones may be zero, or left out.
        r = jnp.where(signal == 0, 1.0, jnp.clip(r, 0, 1))
        # An overflow would stay in v and hide the signal for ever. With NaN, algorithms leave this step out.
        r = jnp.where(jnp.isfinite(total), r, jnp.nan)
        return (signal, history), (r, factors)

    results = stacks.unstack(stacks.map(measure, grads, earlier_nu, before, shared), [(each, ()) for each in kept])
    signals, histories = (tuple(after[k] for after, _ in results) for k in range(2))
    return [correction for _, correction in results], state._replace(signal=signals, last=OwnGradient(histories))


@partial(jax.jit, static_argnames="num_workers", inline=True)  # traced once for each shape
def _divide(
    m: Any, v: Any, r: jax.Array, factors: Factors | None, *, eps: Scalar, eps_root: Scalar, num_workers: int
) -> jax.Array:
    """Return Adam's step for a second moment of which the share `r` is signal, and the rest noise."""
    share = 1 / num_workers + (1 - 1 / num_workers) * r
    if jnp.finfo(v.dtype).maxexp < jnp.finfo(jnp.float32).maxexp:
        m = jnp.where(jnp.isfinite(v), m, jnp.nan)  # it can overflow before its sum in float32 does
    v = share_moment(v, factors, num_workers) if factors else v
    return m / (jnp.sqrt(v * share.astype(v.dtype) + eps_root) + eps)


def _sum(moment: jax.Array) -> jax.Array:
    return jnp.sum(jnp.real(moment), dtype=jnp.float32)


def _start_signal(signal: jax.Array, history: History, total: jax.Array) -> jax.Array:
    """Count a second moment without any history as all signal: it was copied from Adam on an averaged gradient."""
    is_copied = (signal == 0) & (history.products[0] == 0)
    return jnp.where(is_copied, total, signal)
