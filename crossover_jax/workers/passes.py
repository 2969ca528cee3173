"""Checks and rewrites the jaxpr of one worker's step while `per_worker` traces it."""

from collections.abc import Callable
from functools import partial
from typing import Any

import jax

from crossover_jax._base.axes import STEP_CONTEXT, StepContext, is_bound, is_simulated, set_temporarily
from crossover_jax._base.leaves import (
    PyTree,
    fold_in,
    is_equinox_node,
    is_key,
    unwrap_static_leaves,
    wrap_static_leaves,
)
from crossover_jax._jaxpr.altered_updates import alters_updates
from crossover_jax._jaxpr.dataflow import copied_arguments
from crossover_jax._jaxpr.evaluation import as_function
from crossover_jax._jaxpr.guard import SHARED, check_collectives, collectives
from crossover_jax._jaxpr.reading import Program, open_jaxpr
from crossover_jax._jaxpr.shared_state import find_shared_state, hoist_synchronization
from crossover_jax.backends.gpus import warn_of_queued_messages, with_late_batch
from crossover_jax.workers.gathers import with_local_gathers
from crossover_jax.workers.initial_weights import find_parameter_inputs
from crossover_jax.workers.mapping import Binding
from crossover_jax.workers.synchronization import SIGNATURE


def run_passes(
    step: Callable[[PyTree, PyTree], PyTree],
    context: StepContext,
    note_weights: Callable[[list[int]], None],
    caller_indices: list[int | None],
    binding: Binding,
    own: PyTree,
    shared: PyTree,
) -> PyTree:
    """Trace one worker's step once, check it, rewrite it, and run it. docs/design.md explains each pass.

    `own` holds the per-worker arguments, and `shared` the replicated ones. `caller_indices` gives the index of each of
    their leaves among the caller's flattened arguments. `note_weights` is called with the indices of the leaves that
    must start equal on all workers.
    """
    leaves, treedef = jax.tree.flatten((own, _fold_worker_into_keys(shared, binding.index())))
    num_own, axes = len(jax.tree.leaves(own)), context.axes
    flat_step = partial(_call_and_collect_writes, step, context, treedef)
    program, shapes = jax.make_jaxpr(flat_step, axis_env=binding.unbound_axes, return_shape=True)(*leaves)

    _check_kept(open_jaxpr(program), len(jax.tree.leaves(shapes[0])))
    _check_no_worker_hangs(program, leaves, num_own, axes)
    _check_processes_meet(program, axes)
    _check_updates_unaltered(program, axes)
    warn_of_queued_messages(open_jaxpr(program))
    caller_indices = [None if is_key(x) else index for index, x in zip(caller_indices, leaves, strict=True)]
    plan = SIGNATURE.get().register_plan(find_shared_state(program, caller_indices, num_own, axes))
    note_weights([] if plan.may_diverge else find_parameter_inputs(program, leaves, num_own, axes))
    # With `debug_nans`, JAX reruns a failed step one operation at a time. Call the Python function then, because its
    # jaxpr would hide where the NaN arises.
    if jax.debug_nans.value and not binding.unbound_axes:
        return flat_step(*leaves)[0]

    program = hoist_synchronization(program, plan, binding.unbound_axes)
    program = with_local_gathers(binding.adapt(program))
    leaves = with_late_batch(open_jaxpr(program), leaves, num_own)
    return jax.tree.unflatten(jax.tree.structure(shapes), as_function(program)(*leaves))[0]


def _fold_worker_into_keys(shared: PyTree, worker: Any) -> PyTree:
    """Give each worker different random keys in the replicated arguments."""
    return jax.tree.map(lambda x: fold_in(x, worker) if is_key(x) else x, shared)


def _call_and_collect_writes(step: Callable[..., PyTree], context: StepContext, treedef: Any, *leaves: Any) -> PyTree:
    """Call the step, and return its result with the arrays that it wrote into its arguments but did not return."""
    own, shared = unwrap_static_leaves(jax.tree.unflatten(treedef, leaves))
    objects = _find_mutable_objects((own, shared))
    before = {id(x) for x in jax.tree.leaves(objects)}
    with set_temporarily(STEP_CONTEXT, context):
        result = step(own, shared)
    returned = _result_leaf_ids(result) | before
    return wrap_static_leaves((result, [x for x in jax.tree.leaves(objects) if id(x) not in returned]))


def _check_no_worker_hangs(program: Program, leaves: list[Any], num_own: int, axes: tuple[str, ...]) -> None:
    """Raise `ValueError` if the step has a collective that only some workers might reach."""
    differs = [frozenset(axes) if i < num_own or is_key(x) else SHARED for i, x in enumerate(leaves)]
    check_collectives(open_jaxpr(program), differs, axes)


def _check_processes_meet(program: Program, axes: tuple[str, ...]) -> None:
    """Raise `ValueError` if several processes would each simulate all workers, and never communicate."""
    if jax.process_count() > 1 and is_simulated(axes[0]) and any(collectives(open_jaxpr(program), {*axes})):
        raise ValueError(
            f"`workers` must be a mesh where {jax.process_count()} processes train, as `make_mesh(8)`, got a number: "
            "each process would simulate all workers alone."
        )


def _check_updates_unaltered(program: Program, axes: tuple[str, ...]) -> None:
    """Raise `ValueError` if a step of several workers scales or holds back updates that contain an exchange."""
    if any(is_bound(axis) and jax.lax.axis_size(axis) > 1 for axis in axes) and alters_updates(program, axes):
        raise ValueError(
            "`step` scales or holds back the updates of `crossover_adamw`, `with_crossover` or `as_optax`. They "
            "contain the exchange, so the workers would drift apart: pass a schedule as the learning rate, and put any "
            "other such transformation into the optimizer inside `with_crossover`. For AdamW, that is `gossip_adamw`. "
            "To maximize, negate the loss. Write a mask that is no constant as `mask != 0`."
        )


def _find_mutable_objects(tree: PyTree) -> list[Any]:
    """Return the nodes of a tree that a step may change in place, such as nnx modules, but no Python containers."""
    nodes = jax.tree.leaves(tree, is_leaf=lambda x: not isinstance(x, dict | list | tuple))
    return [x for x in nodes if not is_equinox_node(x) and not jax.tree_util.all_leaves([x])]


def _result_leaf_ids(result: PyTree) -> set[int]:
    """Return the `id` of each leaf of a step's result. Raises `ValueError` if it has none."""
    returned = {id(x) for x in jax.tree.leaves(result)}
    if not returned:
        raise ValueError(
            "`step` must return what it computes, its new state, got a result without arrays: nothing would be kept. A "
            "step that updates its arguments in place works as `per_worker(in_place(step), workers)`."
        )
    return returned


def _check_kept(program: Any, results: int) -> None:
    """Raise `ValueError` if a step changes an argument in place and does not return it.

    The jaxpr's first `results` outputs are the step's results. The others are arrays that it wrote in place, and each
    of those must be an unchanged copy of an argument.
    """
    if len(program.outvars) > results and (num_lost := copied_arguments(program)[results:].count(None)):
        raise ValueError(
            f"`step` must return what it changes, but it changes {num_lost} leaves of its arguments in place, and "
            "they would be lost: return the changed objects too, or use `per_worker(in_place(step), workers)`, all of "
            "them in its state."
        )
