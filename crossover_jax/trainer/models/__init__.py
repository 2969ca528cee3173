"""Offers the built-in models as pure functions: `build`, `apply` and `recalibrate`.

Parameters and model state are plain nested dicts of arrays, without keys or counters, so every leaf can get a leading
axis of workers. Parameter names are paths such as 'layer1/0/conv1/kernel'.
"""

import inspect
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.sharding import PartitionSpec as P

from crossover_jax.trainer.models.decoder import Decoder as Decoder
from crossover_jax.trainer.models.decoder import decoder
from crossover_jax.trainer.models.mlp import MLP as MLP
from crossover_jax.trainer.models.mlp import mlp
from crossover_jax.trainer.models.norm import MOMENTUM
from crossover_jax.trainer.models.resnet import ResNet as ResNet
from crossover_jax.trainer.models.resnet import imagenet_resnet, small_resnet
from crossover_jax.trainer.models.segments import coarse as coarse
from crossover_jax.trainer.models.segments import fine as fine

PyTree = Any
HEAD = "fc"  # the last layer of every classifier
# Folded into the seed, so that the initialization key differs from the keys of steps and workers.
INIT_SEED_SALT = 0x57E16475

MODELS: dict[str, Callable[..., nnx.Module]] = {
    "mlp": mlp,
    "resnet8": partial(small_resnet, depth=8),
    "resnet14": partial(small_resnet, depth=14),
    "resnet20": partial(small_resnet, depth=20),
    "resnet32": partial(small_resnet, depth=32),
    "resnet44": partial(small_resnet, depth=44),
    "resnet56": partial(small_resnet, depth=56),
    "resnet18": partial(imagenet_resnet, depth=18),
    "resnet34": partial(imagenet_resnet, depth=34),
    "resnet50": partial(imagenet_resnet, depth=50),
    "decoder": decoder,
}


def build(
    name: str, *, num_classes: int, image_shape: Sequence[int], seed: int | jax.Array, **options: Any
) -> tuple[nnx.GraphDef, PyTree, PyTree]:
    """Initialize the model called `name` in `MODELS`, and return one worker's `(graphdef, params, model_state)`.

    `image_shape` is (height, width, channels), or (sequence,) for text; `options` go to the constructor. `params` and
    `model_state` are nested dicts of float32 arrays. `model_state` holds the BatchNorm statistics; it is empty for
    models without BatchNorm. The graphdef is static and hashable; `jax.eval_shape(lambda: build(...)[1:])` gives shapes
    without computing anything. Raises `ValueError` for an unknown name.
    """
    return build_from(name, key=weights_key(seed), num_classes=num_classes, image_shape=image_shape, **options)


def weights_key(seed: int | jax.Array) -> jax.Array:
    """Derive the random key that initializes the weights from a seed.

    The key is separate from the training keys. Otherwise the first step's dropout masks would correlate with the
    weights.
    """
    return jax.random.fold_in(jax.random.key(seed), INIT_SEED_SALT)


def build_from(
    name: str, *, key: jax.Array, num_classes: int, image_shape: Sequence[int], **options: Any
) -> tuple[nnx.GraphDef, PyTree, PyTree]:
    """Initialize a built-in model from a random key, and return its `(graphdef, params, model_state)`."""
    if name not in MODELS:
        raise ValueError(f"`name` must be one of {', '.join(MODELS)}, got {name!r}.")
    model = MODELS[name](num_classes=num_classes, image_shape=image_shape, rngs=nnx.Rngs(key), **options)
    graphdef, params, statistics = nnx.split(model, nnx.Param, nnx.BatchStat)
    return graphdef, nnx.to_pure_dict(params), nnx.to_pure_dict(statistics)


def apply(
    graphdef: nnx.GraphDef,
    params: PyTree,
    model_state: PyTree,
    images: jax.Array,
    *,
    train: bool,
    key: jax.Array | None,
) -> tuple[jax.Array, PyTree]:
    """Run a model on images `[batch, height, width, channels]`; return float32 logits and its new state.

    A decoder maps tokens `[batch, sequence]` to logits `[batch, sequence, classes]`.

    With `train`, BatchNorm uses the batch's statistics and updates the running ones, and dropout draws from `key`.
    Without it, the state is returned unchanged and `key` may be None. The function is pure and differentiable in
    `params`. Give every worker its own `key`, or all workers drop the same units. Raises `ValueError` if dropout has no
    key, or if `bn_groups` does not divide the batch.
    """
    # Copy, because flax does not allow changing variables at another trace level than the one that created them.
    model = nnx.merge(graphdef, params, model_state, copy=True)
    logits = model(images, train=train, key=key)
    return logits, nnx.to_pure_dict(nnx.state(model, nnx.BatchStat)) if train else model_state


def annotations(graphdef: nnx.GraphDef, params: PyTree, model_state: PyTree) -> PyTree | None:
    """Return the PartitionSpecs with which a model annotates its parameters, or None if it has none.

    The result is a tree like `params` of PartitionSpecs over the axes "fsdp" and "tensor". P() replicates a parameter
    on every device. The specs leave out the axis of workers, which comes first. The mesh need not have both axes, and
    the axes need not divide the sizes. The arguments are those of `apply`; shapes can replace arrays.
    """
    model = nnx.merge(graphdef, params, model_state, copy=True)
    specs = nnx.to_pure_dict(nnx.get_partition_spec(nnx.state(model, nnx.Param)))
    return specs if any(spec != P() for spec in jax.tree.leaves(specs)) else None


def recalibrate(
    forward: Callable[[PyTree, PyTree], PyTree],
    model_state: PyTree,
    batches: Iterable[PyTree],
    momentum: PyTree = MOMENTUM,
) -> PyTree:
    """Recompute BatchNorm's running statistics over all `batches` combined, and return the new model state.

    `forward` maps model state and images `[batch, height, width, channels]` to the state after a training step. All
    `batches` must have one size; they count equally and compile once. Each variance is the mean of the batch variances
    plus the variance of the batch means. Recalibration helps because no worker ever ran the averaged parameters, so no
    worker's statistics match them. Evaluation uses the average of the workers' running statistics by default; this
    function is exact but more expensive. A model without BatchNorm gets its empty state back. Raises `ValueError`
    without batches. `momentum` is BatchNorm's momentum: one number, or a tree with a value for each statistic.

    Reference: Wu and Johnson, Rethinking "Batch" in BatchNorm, arXiv:2105.07576, section 3 (PreciseBN).
    """
    if not jax.tree.leaves(model_state):
        return model_state
    zero_state, step = jax.tree.map(jnp.zeros_like, model_state), jax.jit(forward)
    batch_states = [jax.device_get(step(zero_state, images)) for images in batches]
    if not batch_states:
        raise ValueError("`batches` must hold at least one batch, got none.")
    # Starting from zero, a running statistic becomes (1 - momentum) times the batch's.
    momenta = jax.tree.broadcast(momentum, model_state)
    stacked = jax.tree.map(lambda m, *x: np.stack(x).astype(np.float64) / (1 - m), momenta, *batch_states)
    return jax.tree.map(lambda new, old: new.astype(old.dtype), _combine_statistics(stacked), model_state)


def _combine_statistics(batches: PyTree) -> PyTree:
    """Combine means and variances of equal batches, `[batches, features]`, into those of all examples.

    >>> _combine_statistics({"norm": {"mean": np.array([[0.0], [2.0]]), "var": np.array([[1.0], [3.0]])}})
    {'norm': {'mean': array([1.]), 'var': array([3.])}}
    """
    if "var" in batches:
        return {"mean": batches["mean"].mean(0), "var": batches["var"].mean(0) + batches["mean"].var(0)}
    return {name: _combine_statistics(below) for name, below in batches.items()}


def list_model_options(model: str) -> list[str]:
    """Return the names of the options that a built-in model takes."""
    parameters = inspect.signature(MODELS[model]).parameters
    return [name for name in parameters if name not in ("depth", "num_classes", "image_shape", "rngs")]
