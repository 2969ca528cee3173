"""Classifies a task's parameters for Muon and weight decay: by their use in the loss, or by `config.roles`."""

import dataclasses
import re
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import jax

import crossover_jax as cj
from crossover_jax._jaxpr.roles import classify_weights
from crossover_jax.algorithms.roles import get_role, override_roles, trace_loss
from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.config import basis
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.configs.section import recording_reads
from crossover_jax.trainer.quoting import some_of
from crossover_jax.trainer.task import Task, Variables, by_name
from crossover_jax.trainer.tasks.loss import loss_terms
from crossover_jax.trainer.tasks.variables import first_variables, to_shape_dtype

PyTree = Any
OVERRIDE = re.compile(
    r"(?P<pattern>[^=]+)=\s*(?P<kind>\w+)(:(?P<inputs>-?\d+(\+-?\d+)*):(?P<outputs>-?\d+(\+-?\d+)*))?\s*"
)


def with_roles(task: Task, config: Plan) -> Task:
    """Set each parameter's role, such as matrix or embedding, from its use in the loss and from overrides."""
    with recording_reads():  # so that these reads of the config do not count as the task's
        overrides = parse_overrides(config.roles)
        rows = max(1, config.batch_size // config.num_workers // config.micro_batches)
        # Only a language task that is built to plan its sharding has no data.
        if task.train_data is None:
            batch = task.language_model.batch_shapes(rows, config.dataset.sequence)
        else:
            batch = task.train_data.shapes(rows)

    def loss(variables: Variables, batch: PyTree, key: jax.Array) -> jax.Array:
        return loss_terms(task.loss, variables, batch, key=key, train=True).value

    variables = jax.eval_shape(partial(first_variables, task, 0))._replace(
        frozen=jax.tree.map(to_shape_dtype, task.frozen)
    )
    program, positions = trace_loss(loss, variables, (batch, jax.eval_shape(jax.random.key, 0)))
    weights = by_name(variables._replace(state=None))
    role_by_position = classify_weights(program, [positions[name] for name in weights]).roles
    names = zip(by_name(variables.params), by_name(Variables(variables.params)), strict=True)
    roles = {name: role_by_position[positions[full_name]] for name, full_name in names}
    roles = override_roles(roles, variables.params, task.roles or {}, "Task.roles")
    roles = override_roles(roles, variables.params, overrides, "config.roles")
    roles = {name: get_role(name, leaf, roles) for name, leaf in by_name(variables.params).items()}
    return dataclasses.replace(task, roles=_keep_stored_roles(roles, basis(config).roles, by_name(variables.params)))


def _keep_stored_roles(
    roles: Mapping[str, cj.Role], stored: Mapping[str, Any], params: Mapping[str, Any]
) -> dict[str, cj.Role]:
    """Replace parameter roles by those that the run began with, and report differences.

    The optimizer's state and the weight decay depend on the roles, so another loss or a later release must not change
    them.
    """
    kept = {name: _read_role(stored[name], role, params[name]) for name, role in roles.items() if name in stored}
    if changed := [name for name, role in roles.items() if kept.get(name, role) != role]:
        processes.say(
            f"note: {some_of(changed)} keep the roles that this run began with, although a new run would give them "
            "others; --allow_config_change=roles takes those."
        )
    return {name: kept.get(name, role) for name, role in roles.items()}


def _read_role(stored: str | Sequence[Any], traced: cj.Role, leaf: jax.ShapeDtypeStruct) -> cj.Role:
    """Convert a record's role. A kind alone says only whether Muon updates the weight, so the trace gives the rest."""
    if not isinstance(stored, str):
        kind, inputs, outputs = stored
        return cj.Role(kind, tuple(inputs), tuple(outputs))
    if (stored == "matrix") == (traced.kind == "matrix"):
        return traced
    *inputs, output = range(leaf.ndim)
    return cj.Role(
        "matrix" if stored == "matrix" else "head", traced.inputs or tuple(inputs), traced.outputs or (output,)
    )


def parse_overrides(text: str | None) -> dict[str, Any]:
    """Parse `config.roles` into the `overrides` of `crossover_jax.weight_roles`. Raises `ValueError`.

    >>> parse_overrides("fc=matrix, qkv/kernel=matrix:0:1+2")
    {'fc': 'matrix', 'qkv/kernel': Role(kind='matrix', inputs=(0,), outputs=(1, 2))}
    """
    overrides = {}
    for entry in text.split(",") if text else ():
        match = OVERRIDE.fullmatch(entry)
        if match is None:
            raise ValueError(
                f"`config.roles` must have NAME=KIND or NAME=KIND:INPUTS:OUTPUTS between its commas, got {entry!r}: "
                "write fc/kernel=head, or with axes qkv/kernel=matrix:0:1+2."
            )
        role: Any = match["kind"]
        if match["inputs"]:
            role = cj.Role(role, *(tuple(map(int, match[side].split("+"))) for side in ("inputs", "outputs")))
        overrides[match["pattern"].strip()] = role
    return overrides
