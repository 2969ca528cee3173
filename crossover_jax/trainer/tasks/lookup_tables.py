"""Inside a worker, XLA's partitioner aborts the process on a lookup in a table that two axes shard."""

from collections.abc import Callable
from typing import Any

import jax
from jax.extend import core
from jax.sharding import PartitionSpec as P

from crossover_jax.traced import inner_jaxprs
from crossover_jax.trainer.task import Variables


def with_whole_tables(function: Callable[[Variables], Any], variables: Variables) -> Variables:
    """The variables, with those all-gathered that `function` looks up in, if the worker has both axes."""
    if not {"fsdp", "tensor"} <= set(jax.sharding.get_abstract_mesh().auto_axes):
        return variables
    leaves, treedef = jax.tree.flatten(variables)
    are_tables = _are_tables(jax.make_jaxpr(function)(variables).jaxpr)
    return treedef.unflatten(
        jax.lax.with_sharding_constraint(leaf, P()) if is_table else leaf
        for leaf, is_table in zip(leaves, are_tables, strict=True)
    )


def _are_tables(jaxpr: Any) -> list[bool]:
    """For each input, whether a `gather` reads it, also after operations that keep its size, such as a cast."""
    tables = set()
    for equation in reversed(jaxpr.eqns):
        if equation.primitive.name == "gather":
            operands = equation.invars[:1]
        elif equation.primitive.name in ("dot_general", "shard_map"):
            operands = []
        else:
            sizes = {result.aval.size for result in equation.outvars if result in tables}
            operands = [operand for operand in equation.invars if operand.aval.size in sizes]
            for body in inner_jaxprs(equation.params):  # whose inputs are the last operands
                pairs = zip(reversed(equation.invars), reversed(_are_tables(body)), strict=False)
                operands += [operand for operand, is_table in pairs if is_table]
        tables.update(operand for operand in operands if not isinstance(operand, core.Literal))
    return [variable in tables for variable in jaxpr.invars]
