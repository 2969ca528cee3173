"""The algorithms that the study compares, each as a function of the learning rate."""

from collections.abc import Callable
from typing import Any

import jax
import optax

import crossover_jax as cj
from crossover_jax.algorithms.adam import Scalar, scale_by_gossip_adam
from crossover_jax.algorithms.sharing import sharing_over

PyTree = Any
WORKERS = 4
OUTER_EVERY = 16  # in bfloat16, DiLoCo then sends about as much as the quarter with its last average

ALLREDUCE = "AllReduce"
ONE_AVERAGE = "one average"
DILOCO = "DiLoCo"
INT4 = "int4"
QUARTER = "a quarter in int4"
PER_LEAF = "ratio per leaf"
AFTER = "after the update"
OVERLAPPED = "overlapped"
DELTAS = "weight deltas"
WHOLE = "whole weights"


def adamw(rate: Scalar, b1: float = 0.9) -> optax.GradientTransformation:
    return optax.adamw(rate, b1=b1, b2=0.99, weight_decay=0)


def gossip_adam_by_parts(rate: Scalar, axes: int) -> optax.GradientTransformation:
    """`gossip_adamw` with a ratio of signal to noise for each index of a leaf's first `axes`, but never of its last."""
    inner = scale_by_gossip_adam(WORKERS)
    alone = sharing_over(inner, ()).update

    def mapped(function: Callable, leaf: jax.Array) -> Callable:
        for _ in range(min(axes, leaf.ndim - 1)):
            function = jax.vmap(function)
        return function

    def init(params: PyTree) -> PyTree:
        return [mapped(inner.init, leaf)(leaf) for leaf in jax.tree.leaves(params)]

    def update(updates: PyTree, state: PyTree, params: PyTree = None) -> tuple[PyTree, PyTree]:
        leaves, tree = jax.tree.flatten(updates)
        results = [mapped(alone, leaf)(leaf, own) for leaf, own in zip(leaves, state, strict=True)]
        return tree.unflatten(step for step, _ in results), [own for _, own in results]

    return optax.chain(optax.GradientTransformation(init, update), optax.scale_by_learning_rate(rate))


def in_int4(optimizer: optax.GradientTransformation, stream: int) -> cj.Algorithm:
    return cj.crossover_sgd(sharing_over(optimizer, ()), WORKERS, wire="int4", stream=stream, relative=True)


def overlapped(rate: Scalar, b1: float = 0.9, stream: int = 4) -> cj.Algorithm:
    """Run pure gossip of weight deltas in int4 while the gradient is computed."""
    optimizer = sharing_over(cj.gossip_adamw(rate, WORKERS, b1=b1, weight_decay=0), ())
    return cj.mix_relative(optimizer, cj.crossover(WORKERS, wire="int4", stream=stream), overlap=True)


def diloco(optimizer: optax.GradientTransformation) -> cj.Algorithm:
    nesterov = optax.sgd(0.7, momentum=0.5, nesterov=True)
    return cj.outer(optimizer, nesterov, cj.average(wire="bfloat16"), OUTER_EVERY, relative=True)


def one_call(rate: Scalar, *, relative: bool) -> cj.Algorithm:
    """Run the gossip of `crossover_adamw` without its exact means, with deltas from the first weights or without."""
    optimizer = cj.gossip_adamw(rate, WORKERS, weight_decay=0)
    return cj.crossover_sgd(optimizer, WORKERS, wire="int8", overlap=True, relative=relative)


EXCHANGES: dict[str, Callable[[Scalar], cj.Algorithm]] = {
    ALLREDUCE: lambda rate: cj.allreduce_sgd(adamw(rate)),
    ONE_AVERAGE: lambda rate: cj.mix_after(adamw(rate), cj.chain()),
    DILOCO: lambda rate: diloco(adamw(rate)),
    QUARTER: lambda rate: in_int4(adamw(rate), stream=4),
    INT4: lambda rate: in_int4(adamw(rate), stream=1),
}
# The model's leaves are `[layers, outputs, inputs]`.
ADAMS: dict[str, Callable[[Scalar], cj.Algorithm]] = {
    PER_LEAF: lambda rate: in_int4(cj.gossip_adamw(rate, WORKERS, weight_decay=0), stream=4),
    "ratio per layer": lambda rate: in_int4(gossip_adam_by_parts(rate, axes=1), stream=4),
    "ratio per row": lambda rate: in_int4(gossip_adam_by_parts(rate, axes=2), stream=4),
}
ORDERS: dict[str, Callable[[Scalar], cj.Algorithm]] = {
    AFTER: ADAMS[PER_LEAF],
    OVERLAPPED: overlapped,
}
REMEDIES: dict[str, Callable[[Scalar], cj.Algorithm]] = {
    "b1=0.95": lambda rate: overlapped(rate, b1=0.95),
    "b1=0.8": lambda rate: overlapped(rate, b1=0.8),
    "stream=1": lambda rate: overlapped(rate, stream=1),
    f"{ALLREDUCE}, b1=0.8": lambda rate: cj.allreduce_sgd(adamw(rate, b1=0.8)),  # is the gain one of gossip alone?
}
CALLS: dict[str, Callable[[Scalar], cj.Algorithm]] = {
    DELTAS: lambda rate: one_call(rate, relative=True),
    WHOLE: lambda rate: one_call(rate, relative=False),
}
ARMS = EXCHANGES | ADAMS | ORDERS | REMEDIES | CALLS
