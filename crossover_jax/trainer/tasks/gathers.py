"""Replicates the operands of gathers, to work around a crash in XLA.

In a worker with several axes, XLA's partitioner aborts the process on indexing along a sharded dimension.

With tensor parallelism, most models do that in the embedding lookup and when they select the label's logit.
"""

from typing import Any

import jax
from jax import lax
from jax.sharding import PartitionSpec as P

from crossover_jax._jaxpr.evaluation import bind
from crossover_jax._jaxpr.reading import Equation, Program
from crossover_jax._jaxpr.rewriting import replace, rewrite_function
from crossover_jax.trainer.task import Loss, LossFunction, Variables

PyTree = Any


def with_local_gathers(loss: LossFunction) -> LossFunction:
    """Wrap a loss so that its gathers never index a sharded dimension.

    The loss is rewritten only if the worker's mesh has "tensor" and at least one other axis.
    """

    def rewritten(variables: Variables, batch: PyTree, /, *, key: jax.Array, train: bool) -> Loss | jax.Array:
        axes = jax.sharding.get_abstract_mesh().auto_axes
        if "tensor" not in axes or len(axes) == 1:
            return loss(variables, batch, key=key, train=train)
        function = rewrite_function(lambda args, key: loss(*args, key=key, train=train), _local_gathers)
        return function((variables, batch), key)

    return rewritten


def _local_gathers(program: Program) -> Program:
    """Rewrite all gathers in a jaxpr so that they index no sharded dimension."""
    return replace(program, lambda equation: equation.primitive is lax.gather_p, _local_gather)


def _local_gather(equation: Equation, operand: jax.Array, indices: jax.Array) -> list[jax.Array]:
    """Gather from an operand that is replicated along all but its batch dimensions."""
    batch_dimensions = equation.params["dimension_numbers"].operand_batching_dims
    spec = P(*(P.UNCONSTRAINED if dimension in batch_dimensions else None for dimension in range(operand.ndim)))
    return bind(equation, lax.with_sharding_constraint(operand, spec), indices)
