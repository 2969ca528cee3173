"""Assigns each weight of a model a role, from which optimizers derive weight-decay masks and matrix axes.

A role has a kind: "matrix" (a hidden layer), "head" (an output layer), "table" (an embedding), "elementwise" (such as a
bias) or "unknown". The first three also have input and output axes.
"""

import fnmatch
import typing
from collections.abc import Callable, Collection, Mapping
from typing import Any

import jax
import numpy as np

from crossover_jax._base.axes import STEP_CONTEXT
from crossover_jax._base.checks import warn_caller
from crossover_jax._base.leaves import PyTree, flatten, is_parameter, is_variable, travels
from crossover_jax._jaxpr.reading import Program
from crossover_jax._jaxpr.roles import Kind, Role, classify_weights

Roles = Mapping[str, Role]  # by the leaves' names, such as "layers/0/kernel"
MATRIX_KINDS = ("matrix", "head", "table")


def weight_roles(
    loss: Callable[..., Any],
    params: PyTree,
    *args: Any,
    overrides: Mapping[str, Role | Kind] | None = None,
    axes: Collection[str] = (),
) -> dict[str, Role]:
    """Classify each weight (hidden matrix, head, embedding table, ...) by how `loss(params, *args)` uses it.

    The loss is only traced, so `jax.ShapeDtypeStruct`s may replace arrays. A weight that enters an opaque operation,
    such as a custom kernel, is "unknown", and a warning names it. Another warning names the heads that may really be
    hidden layers, because a nonlinearity and a matrix outside of `params` follow them.

    Args:
      loss: any function of the model and a batch.
      params: a tree of one worker's weights, or a module of Flax NNX or Equinox. It may hold frozen weights too.
      *args: the other arguments of `loss`: the batch, and any state or frozen weights. It may also close over them.
      overrides: roles for the leaves that a pattern matches: some names of their path in a row, with * for any letters.
        A kind alone keeps the leaf's axes.
      axes: the names that collectives in the loss use, besides that of the workers.

    Returns:
      A dict from each weight's name, such as "layers/0/kernel", to its `Role`. A matrix's role has its input and output
      axes.

    Raises `ValueError` for an override that matches no leaf, or does not fit one.

    >>> params = {"a": np.ones((9, 4)), "b": np.ones((4, 4)), "c": np.ones((4, 9)), "d": np.ones((1, 9))}
    >>> loss = lambda p, tokens: p["a"][tokens] @ p["b"] @ p["c"] + p["d"]
    >>> {name: role.kind for name, role in weight_roles(loss, params, np.arange(3)).items()}
    {'a': 'table', 'b': 'matrix', 'c': 'head', 'd': 'elementwise'}
    >>> weight_roles(loss, params, np.arange(3), overrides={"c": "matrix"})["c"]
    Role(kind='matrix', inputs=(0,), outputs=(1,))
    """
    program, positions = trace_loss(loss, params, args, axes)
    analysis = classify_weights(program, list(positions.values()))
    # Buffers get roles too, but must not count as layers when the parameters are classified.
    if buffers := _find_buffers(params):
        without_buffers = classify_weights(program, [i for name, i in positions.items() if name not in buffers])
        analysis = without_buffers._replace(roles=analysis.roles | without_buffers.roles)
    leaves = dict(zip(*flatten(params)[:2], strict=True))
    roles = {name: analysis.roles[i] for name, i in positions.items() if travels(leaves[name])}
    roles = override_roles(roles, params, overrides or {}, "overrides")
    roles = {name: get_role(name, leaves[name], roles) for name in roles}
    if unknown := [name for name, role in roles.items() if role.kind == "unknown"]:
        warn_caller(
            f"the loss does not show what it does with {', '.join(unknown)}, so Muon leaves them to AdamW, and they "
            f"decay if they have two axes: to choose, pass `overrides={{{unknown[0]!r}: Role(kind, inputs, outputs)}}`."
        )
    overridden = {name for pattern in overrides or {} for name in match_names(roles, pattern, "overrides")}
    if doubtful := [name for name in roles if positions[name] in analysis.doubtful_heads and name not in overridden]:
        warn_caller(
            f"only matrices outside of `params` follow {', '.join(doubtful)}, so Muon leaves them to AdamW as heads: "
            f"if those are frozen layers, pass `overrides={{{doubtful[0]!r}: 'matrix'}}`, and otherwise 'head'."
        )
    if doubtful := [name for name in roles if positions[name] in analysis.doubtful_queries and name not in overridden]:
        warn_caller(
            f"Muon takes {', '.join(doubtful)} for factors of a matrix, but they may be learned queries: if so, pass "
            f"`overrides={{{doubtful[0]!r}: 'elementwise'}}`, and otherwise 'matrix'."
        )
    return roles


def trace_loss(
    loss: Callable[..., Any], params: PyTree, args: tuple, axes: Collection[str] = ()
) -> tuple[Program, dict[str, int]]:
    """Trace a loss, and return its jaxpr and, by name, the position of each parameter among its arguments."""
    names, _, _ = flatten(params)
    leaves, treedef = jax.tree.flatten((params, args))
    # Trace only arrays: an Equinox module also has functions as leaves.
    array_indices = [i for i, leaf in enumerate(leaves) if hasattr(leaf, "shape")]

    def flat_loss(*arrays: jax.Array) -> list[jax.Array]:
        traced = dict(zip(array_indices, arrays, strict=True))
        params, args = treedef.unflatten(traced.get(i, leaf) for i, leaf in enumerate(leaves))
        return [x for x in jax.tree.leaves(loss(params, *args)) if isinstance(x, jax.Array)]

    axis_env = [(name, 1) for name in dict.fromkeys((*STEP_CONTEXT.get().axes, *axes))]
    program = jax.make_jaxpr(flat_loss, axis_env=axis_env)(*(leaves[i] for i in array_indices))
    return program, {names[i]: position for position, i in enumerate(array_indices) if i < len(names)}


def _find_buffers(params: PyTree) -> set[str]:
    """Return the names of an NNX module's leaves that are not parameters, such as statistics and constants."""
    nodes = jax.tree.leaves(params, is_leaf=is_variable)
    are_parameters = [is_parameter(node) for node in nodes for _ in jax.tree.leaves(node)]
    if not any(are_parameters):
        return set()
    return {name for name, is_trained in zip(flatten(params)[0], are_parameters, strict=True) if not is_trained}


def override_roles(
    roles: Roles, params: PyTree, overrides: Mapping[str, Role | Kind], argument: str
) -> dict[str, Role]:
    """Apply the user's `overrides` to the weights' roles. Later ones win, and errors call them `argument`."""
    roles = dict(roles)
    leaves = dict(zip(*flatten(params)[:2], strict=True))
    for pattern, role in overrides.items():
        for name in match_names(roles, pattern, argument):
            new = roles[name]._replace(kind=role) if isinstance(role, str) else role
            if isinstance(role, str) and not new.inputs and np.ndim(leaves[name]) == 2:
                new = Role(role, (0,), (1,))
            roles[name] = get_role(name, leaves[name], {name: new})
    return roles


def match_names(names: Collection[str], pattern: str, argument: str) -> list[str]:
    """Return the names in which a glob pattern matches consecutive path components. Raises `ValueError` for none.

    >>> match_names(["a/fc/kernel", "a/fc2/kernel"], "fc/ker*", "overrides")
    ['a/fc/kernel']
    """
    matches = [name for name in names if fnmatch.fnmatchcase(f"/{name}/", f"*/{pattern.strip()}/*")]
    if not matches:
        raise ValueError(
            f"`{argument}` must match parameters, such as {[*names][-1]}, got {pattern!r}: write names from their "
            "path, with * for any letters."
        )
    return matches


def decay_mask(roles: Roles) -> Callable[[PyTree], PyTree]:
    """Return a weight-decay `mask` that selects matrices, heads, tables, and unknown leaves of two axes or more.

    It suits `optax.adamw` and `lars`.

    Args:
      roles: from `weight_roles`.

    Returns:
      A function from one worker's parameters to a tree like them, with one bool for each leaf.

    >>> roles = {"kernels": Role("matrix", (1,), (2,)), "gains": Role("elementwise")}
    >>> decay_mask(roles)({"kernels": np.ones((3, 4, 4)), "gains": np.ones((3, 4))})
    {'gains': False, 'kernels': True}
    """

    def decays(role: Role, leaf: Any) -> bool:
        return role.kind in MATRIX_KINDS or (role.kind == "unknown" and np.ndim(leaf) > 1)

    return lambda params: map_roles(decays, roles, params)


def matrix_axes(roles: Roles) -> Callable[[PyTree], PyTree]:
    """Return a function that gives each weight matrix's input and output axes, for `equalize_singular_values`.

    >>> matrix_axes({"kernels": Role("matrix", (1,), (2,))})({"kernels": np.ones((3, 4, 4))})
    {'kernels': ((1,), (2,))}
    """

    def axes(role: Role, leaf: Any) -> tuple[tuple[int, ...], tuple[int, ...]] | None:
        return (role.inputs, role.outputs) if role.kind in MATRIX_KINDS else None

    return lambda params: map_roles(axes, roles, params)


def map_roles(function: Callable[[Role, Any], Any], roles: Roles, params: PyTree) -> PyTree:
    """Map `function(role, leaf)` over the parameters. Raises `ValueError` for a leaf without a role that fits it."""
    names, leaves, treedef = flatten(params)
    return treedef.unflatten(function(get_role(name, x, roles), x) for name, x in zip(names, leaves, strict=True))


def check_roles(roles: Any) -> None:
    """Raise `ValueError` unless `roles` is a mapping as `weight_roles` returns it."""
    if not isinstance(roles, Mapping) or not isinstance(next(iter(roles.values()), ()), tuple | list):
        raise ValueError(f"`roles` must be what `weight_roles(loss, params, batch)` gives, got {type(roles).__name__}.")


def get_role(name: str, leaf: Any, roles: Roles) -> Role:
    """Look up a leaf's role and make its axes non-negative. Raises `ValueError` if it is missing or does not fit."""
    check_roles(roles)
    if name not in roles:
        raise ValueError(
            f"`roles` must have every leaf that is trained, got none for {name!r}, but {next(iter(roles), None)!r} and "
            "others: give `weight_roles` the tree that is trained."
        )
    kind, inputs, outputs = roles[name]
    if kind not in typing.get_args(Kind):
        raise ValueError(f"the role of {name!r} must be one of {', '.join(typing.get_args(Kind))}, got {kind!r}.")
    if kind not in MATRIX_KINDS:
        return Role(kind)
    ndim = np.ndim(leaf)
    axes = [axis % ndim for axis in (*inputs, *outputs) if -ndim <= axis < ndim]
    if not inputs or not outputs or len(set(axes)) < len(inputs) + len(outputs):
        raise ValueError(
            f"the {kind} {name!r} must have different axes of its shape {np.shape(leaf)} as inputs and outputs, got "
            f"{inputs} and {outputs}: name at least one of each, for the weights of one worker."
        )
    return Role(kind, tuple(axes[: len(inputs)]), tuple(axes[len(inputs) :]))
