"""Loads new weights into a running training state, including the copies of the weights that algorithms keep."""

from collections import Counter
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from crossover_jax._base.axes import STEP_CONTEXT, is_bound
from crossover_jax._base.leaves import PyTree, flatten, travels, wrap_static_leaves
from crossover_jax.algorithms.algorithm import RelativeState
from crossover_jax.algorithms.default_state import GossipState
from crossover_jax.algorithms.diloco import ErrorFeedbackState, UnfilteredFeedbackState
from crossover_jax.algorithms.optimizers import CountedState
from crossover_jax.algorithms.outer_steps import OuterState, RelativeOuterState
from crossover_jax.algorithms.push_sum import PushSumState
from crossover_jax.algorithms.sending_ahead import AheadState
from crossover_jax.backends.placement import broadcast_like

# Field names by state type. `WEIGHT_COPY_FIELDS` hold copies of the weights, and are overwritten. `UNSENT_FIELDS`
# hold the next message, or values that would be added to it, and are zeroed.
WEIGHT_COPY_FIELDS = {OuterState: ("slow",), RelativeOuterState: ("slow", "reference"), RelativeState: ("reference",)}
UNSENT_FIELDS = {
    ErrorFeedbackState: ("error",),
    UnfilteredFeedbackState: ("error",),
    AheadState: ("last_update",),
    GossipState: ("codes",),
}


def load_weights(params: PyTree, state: PyTree, weights: PyTree, *, axis: str | None = None) -> tuple[PyTree, PyTree]:
    """Load new weights into all workers' parameters, and into the copies that the algorithm's state keeps.

    Replacing only the parameters is wrong for outer steps, which would treat the jump as a pseudo-gradient and amplify
    it. So this also sets the slow weights φ, the reference of weight deltas, and the weights of push-sum. It zeroes
    error feedback, predicted updates and waiting messages. Step counts and the optimizers' states stay, as in a loop
    without workers: for a fresh optimizer, or one that keeps weights of its own, take
    `copies((weights, tx.init(weights)), workers)`.

    It is a pure function: call it between steps, inside `jit`, or inside a worker's step. All processes must call it.

    Args:
      params: the parameters of all workers, or inside a step those of one; also a module of flax.nnx or Equinox. Of
        the leaves that are replaced only shapes, dtypes and shardings are read, so their memory may have been freed.
      state: any tree that holds the algorithm's state, such as that of `as_optax` or an `nnx.Optimizer`.
      weights: one model, without an axis of workers. Its floating-point leaves replace those of the same names.
      axis: the workers' axis in your own `vmap`, `pmap` or `shard_map`, if it is not named "worker".

    Returns:
      The new `(params, state)`, with the same structure, dtypes and shardings.

    Raises `ValueError` for a leaf that `params` lacks or has in another shape, and with push-sum for a missing one. It
    also does if `state` has two algorithms for one leaf, or wider copies of the weights outside of its optimizers.

    >>> import crossover_jax as cj, jax.numpy as jnp, optax
    >>> tx, params = cj.as_optax(cj.diloco(optax.sgd(0.1))), {"w": jnp.zeros(2)}
    >>> params, opt_state = cj.copies((params, tx.init(params)), 4)
    >>> params, opt_state = cj.load_weights(params, opt_state, {"w": np.array([5.0, 6.0])})
    >>> params["w"][3].tolist(), opt_state.algorithm.slow["w"][3].tolist()
    ([5.0, 6.0], [5.0, 6.0])
    """
    old, new = _float_leaves_by_name(params), _float_leaves_by_name(weights)
    _check_weights(new, old, is_in_step=any(map(is_bound, STEP_CONTEXT.get().axes if axis is None else [axis])))

    def replace_leaves(tree: PyTree, get_value: Callable[[str], Any]) -> PyTree:
        """Fill each leaf of `tree` that is being loaded with `get_value(name)`."""
        names, leaves, treedef = flatten(tree)
        if missing := _float_leaves_by_name(tree).keys() - old.keys():
            raise ValueError(
                f"`params` must have the leaves that the algorithm trains, got no {min(missing)!r}: pass the "
                "parameters without a tree around them, and the state of their own optimizer."
            )
        pairs = zip(names, leaves, strict=True)
        return treedef.unflatten(broadcast_like(get_value(name), x, name) if name in new else x for name, x in pairs)

    def load_into_state(node: Any) -> Any:
        if not _is_algorithm_state(node):
            return node
        fields = jax.tree.map(load_into_state, node._asdict(), is_leaf=_is_algorithm_state)
        for name in WEIGHT_COPY_FIELDS.get(type(node), ()):
            fields[name] = replace_leaves(fields[name], new.get)
        for name in UNSENT_FIELDS.get(type(node), ()):
            fields[name] = replace_leaves(fields[name], lambda _: 0)
        if isinstance(node, PushSumState):
            if missing := old.keys() - new.keys():
                raise ValueError(f"`weights` must be a whole model for push-sum, got no {min(missing)!r}: add it.")
            fields["weights"] = jax.tree.map(lambda x: broadcast_like(1, x), node.weights)
        return type(node)(**fields)

    result = replace_leaves(params, new.get), jax.tree.map(load_into_state, state, is_leaf=_is_algorithm_state)
    _check_one_algorithm(state, new)
    _check_no_master_weights(state, {name: old[name] for name in new})
    return result


def _check_one_algorithm(state: PyTree, weights: dict[str, Any]) -> None:
    """Raise `ValueError` if several algorithms in `state` keep a copy of the same leaf: they may train other models."""
    nodes = jax.tree.leaves(state, is_leaf=lambda node: type(node) in WEIGHT_COPY_FIELDS)
    copies = [getattr(node, WEIGHT_COPY_FIELDS[type(node)][0]) for node in nodes if type(node) in WEIGHT_COPY_FIELDS]
    counts = Counter(name for copy in copies for name in _float_leaves_by_name(copy) if name in weights)
    for name, count in counts.most_common(1):
        if count > 1:
            raise ValueError(
                f"`state` must hold one algorithm for leaf {name!r}, got {count}, which would all get these weights: "
                "pass only the state that belongs to `params`, or each such state in a call of its own."
            )


def _check_no_master_weights(state: PyTree, params: dict[str, Any]) -> None:
    """Raise `ValueError` if the user's state may hold master weights: leaves like the parameters, in a wider dtype."""

    def is_library_state(node: Any) -> bool:
        package = type(node).__module__.partition(".")[0]
        return package in ("optax", "crossover_jax") and not isinstance(node, CountedState)

    own_state = jax.tree.map(lambda node: None if is_library_state(node) else node, state, is_leaf=is_library_state)
    for name, leaf in _float_leaves_by_name(own_state).items():
        parts = name.split("/")
        for ending in params.keys() & {"/".join(parts[i:]) for i in range(len(parts) + 1)}:
            is_wider = jnp.result_type(leaf).itemsize > jnp.result_type(params[ending]).itemsize
            if is_wider and np.shape(leaf) == np.shape(params[ending]):
                raise ValueError(
                    f"leaf {name!r} of `state` may be a master copy of {ending!r}, from which the next step would "
                    "restore the old weights: pass the master weights as `params`, and round your parameters from "
                    "them. If it is none, pass only the optimizer's state."
                )


def _is_algorithm_state(node: Any) -> bool:
    return isinstance(node, (*WEIGHT_COPY_FIELDS, *UNSENT_FIELDS, PushSumState))


def _float_leaves_by_name(tree: PyTree) -> dict[str, Any]:
    names, leaves, _ = flatten(wrap_static_leaves(tree))
    return {name: leaf for name, leaf in zip(names, leaves, strict=True) if travels(leaf)}


def _check_weights(new: dict[str, Any], old: dict[str, Any], *, is_in_step: bool) -> None:
    """Raise `ValueError` unless each new weight has the name and shape of one worker's parameter."""
    if not new:
        raise ValueError("`weights` must have floating-point leaves, got none: pass a model's parameters.")
    for name, leaf in new.items():
        if name not in old:
            raise ValueError(
                f"`weights` must have only leaves of `params`, such as {next(iter(old), None)!r}, got {name!r}: give "
                "both the same structure."
            )
        shape = np.shape(old[name])[0 if is_in_step else 1 :]
        if np.shape(leaf) != shape:
            raise ValueError(
                f"leaf {name!r} of `weights` must have one worker's shape {shape}, got {np.shape(leaf)}: pass one "
                "model, as `final_model` gives it, and the `params` that `copies` has made, or a step's `axis`."
            )
