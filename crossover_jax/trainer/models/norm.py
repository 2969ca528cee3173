"""Normalisation layers: BatchNorm with unsynchronised groups or frozen statistics, and GroupNorm."""

from collections.abc import Callable
from functools import partial

import jax
import jax.numpy as jnp
from flax import nnx

MOMENTUM = 0.9  # share of a running statistic that is kept; PyTorch's `momentum=0.1` is 1 - MOMENTUM
EPSILON = 1e-5


class BatchNorm(nnx.Module):
    """Batch normalisation of `[batch, ..., features]`, with separate statistics for each of `groups` equal parts.

    `groups > 1` models a worker whose devices do not synchronise their statistics, like the members of a group in
    Hierarchical Crossover-SGD. Part `k` starts at example `k * batch / groups`, as on device `k` of a sharded batch.
    The running statistics then follow the averages of the parts' means and variances.

    Computes in float32 or higher, whatever the input's dtype. The variance is biased, also in the running statistic (as
    in flax; PyTorch's running variance is larger by n / (n - 1)). Raises `ValueError` if `groups` does not divide the
    batch.

    Reference: Ioffe and Szegedy, arXiv:1502.03167, algorithm 1.
    """

    def __init__(self, features: int, *, groups: int = 1, scale: float = 1.0):
        self.groups = groups
        self.scale = nnx.Param(jnp.full(features, scale, jnp.float32))
        self.bias = nnx.Param(jnp.zeros(features, jnp.float32))
        self.mean = nnx.BatchStat(jnp.zeros(features, jnp.float32))
        self.var = nnx.BatchStat(jnp.ones(features, jnp.float32))

    def __call__(self, x: jax.Array, train: bool) -> jax.Array:
        wide = x.astype(jnp.promote_types(x.dtype, jnp.float32))
        if not train:
            return self._normalize(wide, _expand(self.mean[...], x.ndim), _expand(self.var[...], x.ndim)).astype(
                x.dtype
            )
        parts = wide.reshape(self.groups, self._part_size(len(x)), *x.shape[1:])
        axes = tuple(range(1, parts.ndim - 1))
        # One pass: if the batch is sharded, a single all-reduce carries both moments.
        mean, square = parts.mean(axes, keepdims=True), jnp.square(parts).mean(axes, keepdims=True)
        var = jnp.maximum(square - jnp.square(mean), 0.0)
        _update_running_average(self.mean, mean)
        _update_running_average(self.var, var)
        return self._normalize(parts, mean, var).reshape(x.shape).astype(x.dtype)

    def _part_size(self, batch: int) -> int:
        """Return the number of examples in each group; raise `ValueError` if the groups do not divide the batch."""
        if batch % self.groups:
            raise ValueError(f"`bn_groups` must divide the worker's batch of {batch}, got {self.groups}.")
        return batch // self.groups

    def _normalize(self, x: jax.Array, mean: jax.Array, var: jax.Array) -> jax.Array:
        scale, bias = _expand(self.scale[...], x.ndim), _expand(self.bias[...], x.ndim)
        return (x - mean) * (jax.lax.rsqrt(var + EPSILON) * scale) + bias


class FrozenBatchNorm(BatchNorm):
    """Normalises by its stored statistics in training too, and never changes them. Scale and bias are trained.

    Reference: Wu and Johnson, Rethinking "Batch" in BatchNorm, arXiv:2105.07576.
    """

    def __call__(self, x: jax.Array, train: bool) -> jax.Array:
        del train
        return super().__call__(x, train=False)


def _expand(v: jax.Array, ndim: int) -> jax.Array:
    """Reshape `[features]` to `[1, ..., features]`."""
    return v.reshape((1,) * (ndim - 1) + v.shape)


def _update_running_average(running: nnx.BatchStat, batch: jax.Array) -> None:
    """Move a running statistic `[features]` towards the average of `batch`, `[groups, 1, ..., features]`."""
    average = batch.mean(tuple(range(batch.ndim - 1))).astype(running[...].dtype)
    running.set_value(MOMENTUM * running[...] + (1 - MOMENTUM) * average)


class GroupNorm(nnx.Module):
    """Group normalisation of `[batch, ..., features]`. Every example is normalised alone, independent of the batch.

    32 groups as published, but at least 4 features per group, so that narrow layers do not become instance
    normalisation. Computes in float32 or higher. Raises `ValueError` if the groups do not divide `features`.

    Reference: Wu and He, arXiv:1803.08494.
    """

    def __init__(self, features: int, *, scale: float = 1.0):
        self.groups = max(1, min(32, features // 4))
        if features % self.groups:
            raise ValueError(f"`norm='group'` needs features divisible into {self.groups} groups, got {features}.")
        self.scale = nnx.Param(jnp.full(features, scale, jnp.float32))
        self.bias = nnx.Param(jnp.zeros(features, jnp.float32))

    def __call__(self, x: jax.Array, train: bool) -> jax.Array:
        del train
        wide = x.astype(jnp.promote_types(x.dtype, jnp.float32))
        centred = wide - self._group_means(wide)
        factor = jax.lax.rsqrt(self._group_means(jnp.square(centred)) + EPSILON) * _expand(self.scale[...], x.ndim)
        return (centred * factor + _expand(self.bias[...], x.ndim)).astype(x.dtype)

    def _group_means(self, x: jax.Array) -> jax.Array:
        """Average each example over its positions and each group of features, as `[batch, 1, ..., features]`.

        Positions are averaged first, because CPUs are slow with a last axis of a few values.
        """
        feature_means = x.mean(tuple(range(1, x.ndim - 1)), keepdims=True)
        grouped = feature_means.reshape(len(x), self.groups, -1)
        return jnp.broadcast_to(grouped.mean(-1, keepdims=True), grouped.shape).reshape(feature_means.shape)


def normalization(norm: str, *, bn_groups: int) -> Callable[..., nnx.Module]:
    """Return the constructor `(features, scale=1.0) -> layer` of the norm called "batch", "frozen" or "group".

    Raises `ValueError` for another name, and if `bn_groups` is not 1 without BatchNorm.
    """
    layers = {"batch": partial(BatchNorm, groups=bn_groups), "frozen": FrozenBatchNorm, "group": GroupNorm}
    if norm not in layers:
        raise ValueError(f"`norm` must be 'batch', 'frozen' or 'group', got {norm!r}.")
    if bn_groups < 1 or (norm != "batch" and bn_groups != 1):
        raise ValueError(
            f"`bn_groups` must be at least 1, and 1 unless `norm` is 'batch', got {bn_groups} for {norm!r}."
        )
    return layers[norm]
