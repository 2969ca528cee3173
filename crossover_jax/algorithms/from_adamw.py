"""Fills a new state of the one call from that of `optax.adamw`, or from one that an earlier release has saved."""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from crossover_jax._base.leaves import PyTree, contains_node, flatten, is_none, travels
from crossover_jax.algorithms.adam import ScaleByGossipAdamState, is_adam_state
from crossover_jax.algorithms.algorithm import RelativeState
from crossover_jax.algorithms.default_state import GossipState
from crossover_jax.algorithms.optimizers import CountedState
from crossover_jax.algorithms.sending_ahead import AheadState
from crossover_jax.algorithms.statistics import Statistics
from crossover_jax.algorithms.step_length import StepLengthState
from crossover_jax.migrations.calls import migrate_call

Wrapper = CountedState | GossipState | AheadState | RelativeState  # the first field has the optimizer's state
ORDER = (
    "pass the new state of `crossover_adamw` first, and then that of `optax.adamw`, restored with its own `init` as "
    "the target, or that of the same call."
)


def load_adamw_state(state: PyTree, stored: PyTree) -> PyTree:
    """Fill a new state of `crossover_adamw` from one of `optax.adamw`, whose moments and schedule then go on.

    Call it before `copies`, and make `state` from the stored weights. Likewise, a state of `optax.contrib.muon` fills
    one of `crossover_muon`.

    It also converts a state that an earlier release of `crossover_adamw`, `with_crossover` or `gossip_adamw` has saved,
    or the same call with another `rank`. That has all workers, so pass `state` after `copies`. `stored` may be the
    nested dicts that orbax restores without a target.

    Args:
      state: the result of `tx.init`, or a `TrainState` or `nnx.Optimizer` around it.
      stored: the same tree of the earlier run, whose optimizer had `optax.adamw` or `optax.adam` in place of the call.

    Returns:
      `state` with all values of `stored`. Raises `ValueError` if the two differ in anything but that call.

    >>> import crossover_jax as cj
    >>> params, adamw = {"w": jnp.ones(2)}, optax.adamw(1e-3)
    >>> _, stored = adamw.update(params, adamw.init(params), params)
    >>> state = cj.load_adamw_state(cj.crossover_adamw(1e-3).init(params), stored)
    >>> state.count.item(), bool((optax.tree.get(state, "nu")["w"] == stored[0].nu["w"]).all())
    (1, True)
    """
    if not contains_node(state, lambda node: _is_gossip(node) or isinstance(node, Statistics)):
        raise ValueError(f"`state` must hold the state of an optimizer of this library, got none: {ORDER}")
    has_adam = contains_node(stored, lambda node: isinstance(node, optax.ScaleByAdamState))
    if contains_node(stored, _is_gossip) or not (has_adam and contains_node(state, _is_gossip)):
        return _load_own_state(state, stored)
    leaves, treedef = jax.tree.flatten(state)
    names, indices, _ = flatten(_as_plain(treedef.unflatten(range(len(leaves)))))
    values = jax.tree.leaves(_as_plain(stored))
    if len(values) != len(indices):
        raise ValueError(
            f"`stored` must have {len(indices)} leaves, as `state` has without gossip, got {len(values)}: build both "
            "optimizers with the same chain and kind of schedule, and pass the same kind of tree twice."
        )
    for name, i, value in zip(names, indices, values, strict=True):
        if jnp.shape(value) != jnp.shape(leaves[i]):
            raise ValueError(
                f"`stored` must have the shape {jnp.shape(leaves[i])} for {name!r}, got {jnp.shape(value)}: pass the "
                "states of one model, without an axis of workers or devices, and call `copies` afterwards."
            )
        leaves[i] = jnp.asarray(value, leaves[i].dtype) if hasattr(leaves[i], "dtype") else value
    return jax.tree.map(_continue_call, treedef.unflatten(leaves), is_leaf=lambda x: isinstance(x, CountedState))


def _is_gossip(node: Any) -> bool:
    return isinstance(node, CountedState | GossipState) or is_adam_state(node)


def _load_own_state(state: PyTree, stored: PyTree) -> PyTree:
    """Fill a state from one that the same optimizer has saved, by the names of its leaves."""
    names, leaves, treedef = flatten(state)
    like = dict(zip(names, leaves, strict=True))
    paths, stored_leaves, _ = flatten(stored)
    if any(name.endswith("count/value") for name in set(paths) - like.keys()):  # where flax.nnx keeps an array
        paths = [name.removesuffix("/value") for name in paths]
    values = migrate_call(dict(zip(paths, stored_leaves, strict=True)), like, like.__getitem__)
    if wrong := like.keys() ^ values.keys():
        raise ValueError(f"`stored` must have the leaves of `state`, but only one of them has {min(wrong)!r}: {ORDER}")

    def load(name: str, leaf: Any) -> Any:
        if (value := values[name]) is leaf:
            return leaf
        if jnp.shape(value) != jnp.shape(leaf):
            raise ValueError(
                f"`stored` must have the shape {jnp.shape(leaf)} for {name!r}, got {jnp.shape(value)}: make `state` by "
                "`copies`, for as many workers as were saved."
            )
        return jax.device_put(value.astype(leaf.dtype) if travels(leaf) else value, getattr(leaf, "sharding", None))

    return treedef.unflatten(map(load, names, leaves))


def _as_plain(tree: PyTree) -> PyTree:
    """Drop what gossip adds to a state. The other leaves keep their order."""

    def is_added(node: Any) -> bool:
        return isinstance(node, Wrapper | Statistics | StepLengthState) or is_adam_state(node)

    def drop(node: Any) -> Any:
        if is_adam_state(node):
            return optax.ScaleByAdamState(node.count, node.mu, node.nu)
        if isinstance(node, Wrapper):
            return _as_plain(node[0])
        return None if is_added(node) else node

    return jax.tree.map(drop, tree, is_leaf=is_added)


def _continue_call(node: Any) -> Any:
    """Give the call its Adam's count, and mark the moments as all signal, since they are of an averaged gradient."""
    if not isinstance(node, CountedState):
        return node

    def mark_as_signal(adam: Any) -> Any:
        if not isinstance(adam, ScaleByGossipAdamState):  # inside the default gossip, a new state says so already
            return adam
        moments = jax.tree.leaves(adam.nu, is_leaf=is_none)
        sums = [jnp.sum(0 if nu is None else jnp.real(nu), dtype=jnp.float32) for nu in moments]
        return adam._replace(signal=jax.tree.structure(adam.signal).unflatten(sums))

    adams = filter(is_adam_state, jax.tree.leaves(node, is_leaf=is_adam_state))
    counts = [adam.count for adam in adams] or [node.count]
    count = jax.tree.structure(node.count).unflatten(map(jnp.copy, jax.tree.leaves(counts[0])))
    return CountedState(jax.tree.map(mark_as_signal, node.algorithm, is_leaf=is_adam_state), count)
