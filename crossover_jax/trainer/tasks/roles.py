"""The roles of a task's parameters: read from its loss, and overruled by `config.roles`."""

import dataclasses
import re
from functools import partial
from typing import Any

import jax
from ml_collections import ConfigDict

import crossover_jax as cj
from crossover_jax.algorithms.roles import overridden, traced_roles
from crossover_jax.trainer.configs.config import recording_reads
from crossover_jax.trainer.data.documents.batch_shapes import batch_shapes
from crossover_jax.trainer.task import Task, Variables, by_name
from crossover_jax.trainer.tasks.loss import loss_terms
from crossover_jax.trainer.tasks.variables import first_variables, shape_of

PyTree = Any
OVERRIDE = re.compile(
    r"(?P<pattern>[^=]+)=\s*(?P<kind>\w+)(:(?P<inputs>-?\d+(\+-?\d+)*):(?P<outputs>-?\d+(\+-?\d+)*))?\s*"
)


def with_roles(task: Task, config: ConfigDict) -> Task:
    """The checked task with the role of each parameter, or with none for a run that tells them by their names."""
    with recording_reads():  # apart from those of the task itself
        if not config.roles_by_use:
            return dataclasses.replace(task, roles=None)
        overrides = parse_overrides(config.roles)
        rows = max(1, config.batch_size // config.num_workers // config.micro_batches)
        # Without data it is a language model, of which only the layout is planned.
        batch = batch_shapes(rows, config.dataset.sequence) if task.train_data is None else task.train_data.shapes(rows)

    def loss(variables: Variables, batch: PyTree, key: jax.Array) -> jax.Array:
        return loss_terms(task.loss, variables, batch, key=key, train=True).value

    variables = jax.eval_shape(partial(first_variables, task, 0))._replace(frozen=jax.tree.map(shape_of, task.frozen))
    all_roles = traced_roles(loss, variables, (batch, jax.eval_shape(jax.random.key, 0)))
    names = zip(by_name(variables.params), by_name(Variables(variables.params)), strict=True)
    roles = {name: all_roles[in_variables] for name, in_variables in names}
    roles = overridden(roles, variables.params, task.roles or {}, "Task.roles")
    return dataclasses.replace(task, roles=overridden(roles, variables.params, overrides, "config.roles"))


def parse_overrides(text: str | None) -> dict[str, Any]:
    """The `overrides` of `crossover_jax.weight_roles`. Raises `ValueError`.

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
