"""The LARS optimizer, which scales each layer's gradient by a trust ratio: about weight norm over gradient norm.

`lars` uses a worker's own norms, or their average over the workers. `gossip_lars` estimates the norm of the workers'
mean gradient without communication.
"""

import itertools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax

from crossover_jax._base.axes import check_num_workers
from crossover_jax._base.checks import at_least
from crossover_jax._base.leaves import OwnGradient, PyTree
from crossover_jax._base.promotion import with_standard_promotion

ScalarOrSchedule = float | jax.Array | optax.Schedule
Mask = Callable[[PyTree], PyTree]  # params -> which leaves have a trust ratio and weight decay
COSINE_DECAY = 0.7  # for the moving average of the cosine between consecutive gradients


class TrustRatioState(NamedTuple):
    count: jax.Array  # shape=(), dtype=int32


class GossipTrustRatioState(NamedTuple):
    count: jax.Array  # shape=(), dtype=int32
    cosines: tuple[jax.Array, ...]  # a moving average for each leaf with a trust ratio, shape=(), dtype=float32
    last: OwnGradient  # the previous gradient


def matrices(params: PyTree) -> PyTree:
    """Return a mask of the leaves with two dimensions or more, which excludes biases and normalization scales.

    >>> matrices({"kernel": jnp.zeros((2, 3)), "bias": jnp.zeros(3)})
    {'bias': False, 'kernel': True}
    """
    return jax.tree.map(lambda x: x.ndim > 1, params)


def lars(
    learning_rate: ScalarOrSchedule,
    *,
    momentum: float = 0.9,
    weight_decay: ScalarOrSchedule = 0.0,
    coefficient: float = 0.001,
    eps: float = 1e-9,
    nesterov: bool = False,
    mask: Mask = matrices,
    axis: str | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Layer-wise adaptive rate scaling: m <- β m + γ f (g + λ w), w <- w − m, with one trust ratio f per leaf.

    The buffer includes the learning rate, as in the paper and its reference code, so a change of the rate does not
    rescale earlier terms.

    Args:
      learning_rate: γ, a number or a schedule.
      momentum: β.
      weight_decay: λ, a number or a schedule.
      coefficient: η of the trust ratio f = η |w| / (|g| + λ |w| + ε).
      eps: ε of that ratio.
      nesterov: whether the momentum has Nesterov's form.
      mask: a function of the parameters that says which leaves have a trust ratio and decay; by default matrices.
      axis: a mesh axis over which the norms are averaged. None: each worker takes its own.

    Returns:
      An optax optimizer, whose updates have the shapes of one worker's parameters.

    Reference: You et al., Large Batch Training of Convolutional Networks, arXiv:1708.03888, Algorithm 1.

    >>> tx, params = lars(1.0, momentum=0.9, coefficient=0.1), {"w": jnp.full((2, 2), 3.0)}
    >>> updates, _ = tx.update({"w": jnp.full((2, 2), 5.0)}, tx.init(params), params)  # of 0.1 of the norm of w
    >>> round(updates["w"][0, 0].item(), 4)
    -0.3
    """
    trust_ratio = scale_by_trust_ratio(coefficient, weight_decay=weight_decay, eps=eps, mask=mask, axis=axis)
    return _with_momentum(trust_ratio, learning_rate, momentum, nesterov)


def gossip_lars(
    learning_rate: ScalarOrSchedule,
    num_workers: int,
    *,
    momentum: float = 0.9,
    weight_decay: ScalarOrSchedule = 0.0,
    coefficient: float = 0.001,
    eps: float = 1e-9,
    nesterov: bool = False,
    mask: Mask = matrices,
) -> optax.GradientTransformationExtraArgs:
    """Create a LARS for gossip, which estimates the mean gradient's trust ratios without communication.

    A worker's own gradient is up to √n times as long as the mean of n, so under gossip `lars` takes too short steps.
    With independent noise, |mean g|² = |g|² (1/n + (1 − 1/n) r), where r = |E g|² / |g|². Two batches have only E g in
    common, so r is estimated by a moving average of the cosine between a leaf's consecutive gradients. Its magnitude is
    taken, because E g may flip between steps. The state keeps the previous gradient: one model more than that of LARS.

    Use it with `mix_after(opt, multi_gossip(n))`, at half of AllReduce's learning rate. With one worker it is `lars`,
    whose arguments it has. The estimate is wrong if gradients differ by more than batch noise (non-IID data).
    `allreduce_sgd`, whose optimizer sees the mean gradient, refuses it.

    Args:
      learning_rate: a number or a schedule.
      num_workers: how many workers gossip.
      momentum: as in `lars`.
      weight_decay: as in `lars`.
      coefficient: as in `lars`.
      eps: as in `lars`.
      nesterov: as in `lars`.
      mask: as in `lars`.

    Returns:
      An optax optimizer, whose updates have the shapes of one worker's parameters. It sends nothing itself.

    Raises `ValueError` for `num_workers` below 1, and in a step of several workers with another number.

    >>> from crossover_jax import mix_after, multi_gossip
    >>> algorithm = mix_after(gossip_lars(4.0, num_workers=64, momentum=0.96), multi_gossip(64))
    >>> state = algorithm.init({"w": jnp.ones((100, 100))})
    """
    at_least(1, num_workers=num_workers)

    def init(params: PyTree) -> GossipTrustRatioState:
        # In a tree like the parameters, Flax would shard each scalar like its parameter. So the cosines are a tuple.
        cosines = tuple(jnp.ones((), jnp.float32) for _ in _select_leaves(params, params, mask))
        return GossipTrustRatioState(jnp.zeros((), jnp.int32), cosines, OwnGradient(optax.tree.zeros_like(params)))

    def update(updates: PyTree, state: Any, params: PyTree = None) -> tuple[PyTree, GossipTrustRatioState]:
        check_num_workers(num_workers)
        weights, grads, last_grads = (_select_leaves(tree, params, mask) for tree in (params, updates, state.last.tree))
        cosines = tuple(map(_update_cosine_average, state.cosines, grads, last_grads))
        norm_ratios = [jnp.sqrt(1 / num_workers + (1 - 1 / num_workers) * jnp.abs(cosine)) for cosine in cosines]
        norms = [(_norm(w), ratio * _norm(g)) for w, g, ratio in zip(weights, grads, norm_ratios, strict=True)]
        decay = weight_decay(state.count) if callable(weight_decay) else weight_decay
        new = GossipTrustRatioState(jnp.asarray(optax.safe_increment(state.count)), cosines, OwnGradient(updates))
        return _apply_trust_ratios(updates, params, mask, norms, coefficient, decay, eps), new

    return _with_momentum(optax.GradientTransformation(init, update), learning_rate, momentum, nesterov)


def scale_by_trust_ratio(
    coefficient: float = 0.001,
    *,
    weight_decay: ScalarOrSchedule = 0.0,
    eps: float = 1e-9,
    mask: Mask = matrices,
    axis: str | None = None,
) -> optax.GradientTransformation:
    """Scale a gradient relative to its parameter: f (g + λ w), f = η |w| / (|g| + λ |w| + ε), or 1 if a norm is zero.

    Leaves for which `mask` is False stay unchanged. Unlike in `optax.scale_by_trust_ratio`, the norm is that of the
    gradient alone, not of its sum with the decay.

    In gossip, every worker divides by the norm of its own gradient, which is noisier the smaller its batch is. With
    more workers at the same global batch, the ratios shrink and differ between workers. With an `axis`, which must be
    bound, norms are first averaged over its workers (one all-reduce, two float32 per leaf), so all use the same ratio.

    Raises `ValueError` if `update` gets no parameters.

    >>> tx, params = scale_by_trust_ratio(0.1, weight_decay=0.5), {"w": jnp.full((2, 2), 3.0), "b": jnp.zeros(2)}
    >>> updates, _ = tx.update({"w": jnp.full((2, 2), 0.5), "b": jnp.ones(2)}, tx.init(params), params)
    >>> round(updates["w"][0, 0].item(), 4), updates["b"].tolist()
    (0.3, [1.0, 1.0])
    """

    def init(params: PyTree) -> TrustRatioState:
        del params
        return TrustRatioState(jnp.zeros((), jnp.int32))

    def update(updates: PyTree, state: PyTree, params: PyTree = None) -> tuple[PyTree, TrustRatioState]:
        norms = _norms(
            list(zip(_select_leaves(params, params, mask), _select_leaves(updates, params, mask), strict=True)), axis
        )
        decay = weight_decay(state.count) if callable(weight_decay) else weight_decay
        scaled = _apply_trust_ratios(updates, params, mask, norms, coefficient, decay, eps)
        return scaled, TrustRatioState(jnp.asarray(optax.safe_increment(state.count)))

    return with_standard_promotion(optax.GradientTransformation(init, update))


def _with_momentum(
    trust_ratio: optax.GradientTransformation, learning_rate: ScalarOrSchedule, momentum: float, nesterov: bool
) -> optax.GradientTransformationExtraArgs:
    """Chain a trust ratio with the learning rate and momentum, which completes LARS."""
    chained = optax.chain(trust_ratio, optax.scale_by_learning_rate(learning_rate), optax.trace(momentum, nesterov))
    return with_standard_promotion(chained)


def _select_leaves(tree: PyTree, params: PyTree, mask: Mask) -> list[jax.Array]:
    """Return the leaves of `tree` whose parameters have a trust ratio."""
    if params is None:
        raise ValueError("`params` must be passed to `update`, as `tx.update(grads, state, params)`, got None.")
    leaves, treedef = jax.tree.flatten(tree)
    return list(itertools.compress(leaves, treedef.flatten_up_to(mask(params))))


def _apply_trust_ratios(
    updates: PyTree, params: PyTree, mask: Mask, norms: Any, coefficient: float, decay: Any, eps: float
) -> PyTree:
    """Add weight decay to each masked gradient, and scale it by its trust ratio.

    `norms` has a pair for each masked leaf: the norm of its weights, and that of the gradient.
    """
    grads, treedef = jax.tree.flatten(updates)
    weights = treedef.flatten_up_to(params)
    masked_indices = itertools.compress(range(len(grads)), treedef.flatten_up_to(mask(params)))
    for i, (weight_norm, grad_norm) in zip(masked_indices, norms, strict=True):
        ratio = coefficient * weight_norm / (grad_norm + decay * weight_norm + eps)
        ratio = jnp.where((weight_norm == 0) | (grad_norm == 0), 1, ratio)
        grads[i] = (ratio * (grads[i] + decay * weights[i])).astype(grads[i].dtype)
    return treedef.unflatten(grads)


def _update_cosine_average(average: jax.Array, grad: jax.Array, last: jax.Array) -> jax.Array:
    """Update the moving average of the cosine between consecutive gradients, unless one is zero (the first step)."""
    norm_product = _norm(grad) * _norm(last)
    cosine = jnp.sum(grad.astype(jnp.float32) * last.astype(jnp.float32)) / norm_product
    return jnp.where(norm_product > 0, COSINE_DECAY * average + (1 - COSINE_DECAY) * cosine, average)


def _norm(leaf: jax.Array) -> jax.Array:
    return optax.tree.norm(leaf.astype(jnp.float32))


def _norms(pairs: list[tuple[Any, Any]], axis: str | None) -> jax.Array | list:
    """Return the norms of each (parameter, gradient) pair as `[pairs, 2]`, averaged over `axis` if given."""
    if not pairs:
        return []
    norms = jnp.stack([jnp.stack([_norm(x) for x in pair]) for pair in pairs])
    return norms if axis is None else lax.pmean(norms, axis)
