"""Supports a loss that assigns to parameters, by carrying the new values over to the next step.

Such a loss returns `Variables` in `Loss.state`. Frozen parameters that it writes, such as a target network, are moved
into the model state. Leaves are named by paths that begin with "params", "state" or "frozen".
"""

import dataclasses
from typing import Any

import jax
from flax.traverse_util import flatten_dict, unflatten_dict

from crossover_jax._jaxpr.dataflow import copied_arguments
from crossover_jax._jaxpr.reading import Program
from crossover_jax.trainer.task import Loss, Task, Variables, by_name, replace_leaves
from crossover_jax.trainer.tasks.variables import to_shape_dtype

PyTree = Any


def written_names(program: Program, variables: Variables, new: Variables) -> list[str]:
    """List the parameters that a loss changes. Its `program` takes `variables` first, and returns `new` last."""
    positions = {name: position for position, name in enumerate(by_name(variables))}
    # An output is unchanged if it is a copy of its own input. `new` comes last, so match the outputs from the end.
    sources = copied_arguments(program)[::-1]
    pairs = zip(reversed(by_name(new)), sources, strict=False)
    return sorted(name for name, source in pairs if source != positions[name] and not name.startswith("state"))


def with_writes(task: Task, written: list[str]) -> Task:
    """Wrap a task so that the loss's changes to the `written` parameters are kept; frozen ones become state."""
    if any(name.startswith("params") for name in written):
        task = dataclasses.replace(task, writes_params=True)
    # The paths of the frozen leaves that move into the state.
    moved = set()
    if any(name.startswith("frozen") for name in written):
        if not isinstance(task.frozen, dict):
            raise ValueError(f"the task's loss must not change `frozen`, got {written[0]}: keep it in the state.")
        leaves = flatten_dict(task.frozen).items()
        moved = {path for path, leaf in leaves if by_name(unflatten_dict({("frozen", *path): leaf})).keys() & written}

    def loss(variables: Variables, batch: PyTree, /, *, key: jax.Array, train: bool) -> Loss | jax.Array:
        """Call the task's loss with the moved leaves back in `frozen`, and collect what it writes."""
        loss_variables = variables
        if moved:
            state, frozen = _partition(variables.state, moved)
            loss_variables = Variables(variables.params, state, _merge_nested_dicts(variables.frozen, frozen))
        terms = task.loss(loss_variables, batch, key=key, train=train)
        if not isinstance(terms, Loss):
            return terms
        new = terms.state if isinstance(terms.state, Variables) else Variables(None, terms.state)
        state = replace_leaves(variables.state, by_name(new.state) | by_name(new.frozen)) if moved else new.state
        params = {name: leaf for name, leaf in by_name(new.params).items() if f"params/{name}".strip("/") in written}
        state = variables.state if state is None else state
        return terms._replace(state=Variables(params, state) if params else state)

    if not moved:
        return dataclasses.replace(task, loss=loss)
    frozen, initial = _partition(task.frozen, moved)

    def init(key: jax.Array) -> Variables:
        """Initialize the task, with zeros in the state for the moved leaves. `pretrained` has their values."""
        init_result = task.init(key)
        params, state, _ = init_result if isinstance(init_result, Variables) else Variables(init_result)
        return Variables(
            params, _merge_nested_dicts(state, jax.tree.map(lambda x: jax.numpy.zeros_like(to_shape_dtype(x)), initial))
        )

    params, state, _ = task.pretrained or Variables(None)
    pretrained = Variables(params, _merge_nested_dicts(state, initial))
    return dataclasses.replace(task, init=init, loss=loss, pretrained=pretrained, frozen=frozen or None)


def _partition(tree: PyTree, paths: set[tuple]) -> tuple[PyTree, PyTree]:
    """Split nested dicts in two: without the leaves at `paths`, and with only these."""
    leaves = flatten_dict(tree)
    others = {path: leaf for path, leaf in leaves.items() if path not in paths}
    return unflatten_dict(others), unflatten_dict({path: leaves[path] for path in paths})


def _merge_nested_dicts(first: PyTree | None, second: PyTree) -> PyTree:
    return unflatten_dict(flatten_dict(first or {}) | flatten_dict(second))
