"""Replicates the operands of gathers and scatters, to work around a crash in XLA.

In a worker with several axes, XLA's partitioner aborts the process on indexing along a sharded dimension. With tensor
parallelism, most models do that in the embedding lookup and when they select the label's logit. It does not help to
replicate only the indexed dimensions. Indexing inside a model's own `shard_map` is local, and stays as it is.
"""

import jax
from jax import lax
from jax.sharding import PartitionSpec as P

from crossover_jax._jaxpr.evaluation import bind
from crossover_jax._jaxpr.reading import Equation, Program
from crossover_jax._jaxpr.rewriting import replace


def with_local_gathers(step: Program) -> Program:
    """Rewrite a worker's step so that it indexes no sharded dimension, if the worker has several mesh axes."""
    mesh = jax.sharding.get_abstract_mesh()
    if not mesh.manual_axes or sum(size > 1 for name, size in mesh.shape.items() if name not in mesh.manual_axes) < 2:
        return step
    return replace(step, _may_abort, _index_locally)


def _may_abort(equation: Equation) -> bool:
    """Return whether an equation takes an array of indices into an operand whose sharding the compiler chooses."""
    if not equation.primitive.name.startswith(("gather", "scatter")):
        return False
    operand, indices = (x.aval for x in equation.invars[:2])
    return indices.ndim > 1 and not operand.sharding.mesh.explicit_axes


def _index_locally(equation: Equation, operand: jax.Array, *others: jax.Array) -> list[jax.Array]:
    """Gather from, or scatter into, an operand that is replicated along all but its batch dimensions."""
    batch_dimensions = equation.params["dimension_numbers"].operand_batching_dims
    spec = P(*(P.UNCONSTRAINED if dimension in batch_dimensions else None for dimension in range(operand.ndim)))
    results = bind(equation, lax.with_sharding_constraint(operand, spec), *others)
    return results if equation.primitive is lax.gather_p else lax.with_sharding_constraint(results, spec)
