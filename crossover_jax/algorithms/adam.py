"""Adam for workers that gossip: the second moment of the average gradient, from one worker's own gradients."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.typing import DTypeLike

from crossover_jax._base.axes import axis_or_default, check_axis, check_num_workers
from crossover_jax._base.checks import at_least
from crossover_jax._base.leaves import OwnGradient, PyTree, is_none
from crossover_jax._base.promotion import with_standard_promotion
from crossover_jax.algorithms.sketches import (
    History,
    estimate_signal_share,
    init_history,
    inner_product,
    measure_histories,
    update_history,
)

Scalar = float | jax.Array  # an array inside `optax.inject_hyperparams`
ScalarOrSchedule = Scalar | optax.Schedule


class ScaleByGossipAdamState(NamedTuple):
    count: jax.Array  # shape=(), dtype=int32
    mu: PyTree
    nu: PyTree
    signal: PyTree  # Σ EMA(q) of each leaf, shape=(), dtype=float32
    last: OwnGradient  # the previous gradient, or a tuple with a `History` of sketches for each leaf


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
    sketch: bool = False,
    measured: bool = False,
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
      sketch: keep small sketches of earlier gradients instead of a copy of the last one. Take it for new runs, as the
        trainer does. It is off by default only so that stored states keep their shapes.
      measured: measure the noise between the workers, as `crossover_adamw` does, by an all-reduce of at most 34 numbers
        per leaf at every step. That is more accurate than one worker's estimate. The state is that of `sketch`.
      axis: with `measured`, the named axis of the workers; by default that of `per_worker`, or else "worker".

    Returns:
      An optax optimizer, whose updates have the shapes of one worker's parameters. It sends nothing unless `measured`.
      Its state holds both moments and, without `sketch` or `measured`, the previous gradient.

    >>> from crossover_jax import crossover_sgd
    >>> algorithm = crossover_sgd(gossip_adamw(1e-3, num_workers=8, sketch=True), num_workers=8)
    >>> state = algorithm.init({"w": jnp.zeros((100, 100))})
    """
    options: dict[str, Any] = {"sketch": sketch, "measured": measured, "axis": axis}
    adam = scale_by_gossip_adam(
        num_workers, b1, b2, eps, eps_root=eps_root, mu_dtype=mu_dtype, nesterov=nesterov, **options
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
    sketch: bool = False,
    measured: bool = False,
    axis: str | None = None,
) -> optax.GradientTransformation:
    """Adam with the second moment of the average of `num_workers` gradients, without averaging them.

    A worker's gradient is g = μ + ε: μ is common to all workers, ε is the noise of its own batch. Noise averages out
    over n workers, so E[ḡ²] = v / n + (1 − 1/n) μ², v = E[g²]. Plain Adam under gossip divides by √v instead: where v
    is mostly noise, its steps are up to √n times too short, unevenly over the layers. For each leaf

        q_t = min(2 |g_t · g_(t−1)|, |g_t|²),   r = clip(EMA(q) / Σ EMA(g²), 0, 1),   v' = EMA(g²) (1/n + (1 − 1/n) r).

    Two batches have only μ in common, so their product estimates |μ|². The magnitude and the factor make a μ that
    oscillates count as signal too, at the price of steps up to √2 times too short where it is steady. Sums are over the
    whole leaf, because the magnitude of a noisy number is biased upwards. EMA(q) has the b2 of EMA(g²) and starts one
    step later; at the first step v' = v. The state keeps the previous gradient: a third model besides the two of Adam.

    With `sketch`, random projections of each leaf onto at most 4,096 values replace that gradient in the state, and q_t
    comes from the products with two earlier gradients (`sketches.estimate_signal_share`). It counts a steady μ once,
    and an oscillation of any period up to twice.

    These estimates are wrong if the workers' gradients differ by more than batch noise (private data). With `measured`,
    q_t comes instead from the mean of a few projections over the workers on `axis`, a step late
    (`sketches.measure_histories`). If each worker clips its gradients, the moment is that of an average of clipped
    gradients. With one worker, the steps are Adam's.

    One r serves a whole leaf, and its largest gradients decide it. Parts with more noise than these, such as the rare
    rows of an embedding or one of several stacked layers, take shorter steps than with Adam on the average gradient,
    though never shorter than with plain Adam. Parts with less noise take longer ones, up to √n times.

    Updates are NaN if the square of a gradient overflows. Every `Algorithm` leaves such a step out.
    Raises `ValueError` for `num_workers` below 1, and in a step of several workers with another number.

    >>> tx, params = scale_by_gossip_adam(4), {"w": jnp.zeros(1000)}
    >>> keys = jax.random.split(jax.random.key(0), 300)
    >>> state, _ = jax.lax.scan(
    ...     lambda s, key: (tx.update({"w": jax.random.normal(key, (1000,))}, s)[1], None), tx.init(params), keys
    ... )
    >>> float(state.signal[0]) < 60  # little signal in noise: of 1000 numbers of variance 1
    True
    """
    if isinstance(num_workers, jax.Array):
        raise ValueError(
            "`num_workers` must be a number, got an array, which a run that goes on with fewer workers would keep: "
            'pass `static_args="num_workers"` to `optax.inject_hyperparams`.'
        )
    at_least(1, num_workers=num_workers)
    sketch, measured = sketch or measured, measured and num_workers > 1

    def init(params: PyTree) -> ScaleByGossipAdamState:
        mu, nu = optax.tree.zeros_like(params, dtype=mu_dtype), optax.tree.zeros_like(params)
        leaves = jax.tree.leaves(params, is_leaf=is_none)
        last = tuple(jax.tree.map(init_history, leaves)) if sketch else optax.tree.zeros_like(params)
        # flax would shard a scalar in a parameter's place like the parameter, so the scalars have a tuple of their own.
        signal = tuple(jnp.zeros((), jnp.float32) for _ in leaves)
        return ScaleByGossipAdamState(jnp.zeros((), jnp.int32), mu, nu, signal, OwnGradient(last))

    def update(updates: PyTree, state: Any, params: PyTree = None) -> tuple[PyTree, ScaleByGossipAdamState]:
        del params
        check_num_workers(num_workers)
        previous_count, count = state.count, jnp.asarray(optax.safe_increment(state.count))

        def update_signal(grad: Any, last: Any, signal: jax.Array) -> jax.Array:
            if grad is None:
                return signal
            if measured:
                q = last
            elif sketch:
                q = estimate_signal_share(last, num_workers) * inner_product(grad, grad)
            else:
                q = jnp.minimum(2 * jnp.abs(inner_product(grad, last)), inner_product(grad, grad))
            return b2 * signal + (1 - b2) * q

        grads, treedef = jax.tree.flatten(updates, is_leaf=is_none)
        if measured:
            check_axis(name := axis_or_default(axis), num_workers)
            last, measurements = measure_histories(state.last.tree, grads, name)
            earlier = map(_start_signal, state.signal, state.last.tree, treedef.flatten_up_to(state.nu))
            signal = tuple(map(update_signal, grads, measurements, earlier))
        elif sketch:
            last = tuple(map(update_history, state.last.tree, grads))
            signal = tuple(map(update_signal, grads, last, state.signal))
        else:
            signal = tuple(map(update_signal, grads, treedef.flatten_up_to(state.last.tree), state.signal))
            last = updates
        mu = optax.tree.update_moment(updates, state.mu, b1, 1)
        nu = optax.tree.update_moment_per_elem_norm(updates, state.nu, b2, 2)
        m_hat, v_hat = optax.tree.bias_correction(mu, b1, count), optax.tree.bias_correction(nu, b2, count)
        if nesterov:
            ahead = optax.tree.bias_correction(mu, b1, jnp.asarray(optax.safe_increment(count)))
            m_hat = optax.tree.update_moment(optax.tree.bias_correction(updates, b1, count), ahead, b1, 1)

        def scale_leaf(m: Any, v: Any, s: jax.Array, earlier_nu: Any) -> jax.Array | None:
            if m is None:
                return None
            total = jnp.sum(jnp.real(v), dtype=jnp.float32)
            if measured:  # s is of the gradients before this one
                r = jnp.clip(s / jnp.maximum(jnp.sum(jnp.real(earlier_nu), dtype=jnp.float32), 1e-30), 0, 1)
            else:
                q = s / (1 - b2 ** jnp.maximum(previous_count, 1))  # there is one q less than there are gradients
                r = jnp.clip(q / jnp.maximum(total, 1e-30), 0, 1)
            r = jnp.where(s == 0, 1.0, r)  # no two gradients yet: the first ones may be zero, or left out
            # An overflow would stay in v and hide the signal for ever. With NaN, algorithms leave this step out.
            r = jnp.where(jnp.isfinite(total), r, jnp.nan)
            return m / (jnp.sqrt(v * (1 / num_workers + (1 - 1 / num_workers) * r).astype(v.dtype) + eps_root) + eps)

        new_state = ScaleByGossipAdamState(count, optax.tree.cast(mu, mu_dtype), nu, signal, OwnGradient(last))
        return jax.tree.map(scale_leaf, m_hat, v_hat, treedef.unflatten(signal), state.nu, is_leaf=is_none), new_state

    return with_standard_promotion(optax.GradientTransformation(init, update))


def _start_signal(signal: jax.Array, history: History, nu: jax.Array | None) -> jax.Array:
    """Count a second moment without any history as all signal: it was copied from Adam on an averaged gradient."""
    if nu is None:
        return signal
    is_copied = (signal == 0) & (history.products[0] == 0)
    return jnp.where(is_copied, jnp.sum(jnp.real(nu), dtype=jnp.float32), signal)
