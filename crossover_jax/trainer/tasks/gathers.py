"""In a worker with several axes, XLA's partitioner aborts the process on indexing along a sharded dimension.

Tensor parallelism leads there in most models: by an embedding, and by picking the label's logit.
"""

from functools import partial
from typing import Any

import jax
from jax import lax
from jax.extend import core
from jax.sharding import PartitionSpec as P

from crossover_jax.costs.traced import contains, map_bodies
from crossover_jax.trainer.task import Loss, LossFunction, Variables

PyTree = Any


def with_local_gathers(loss: LossFunction) -> LossFunction:
    """The same loss. In such a worker, an array that it indexes stays sharded only along the batch."""

    def rewritten(variables: Variables, batch: PyTree, /, *, key: jax.Array, train: bool) -> Loss | jax.Array:
        axes = jax.sharding.get_abstract_mesh().auto_axes
        if "tensor" not in axes or len(axes) == 1:
            return loss(variables, batch, key=key, train=train)
        trace, shapes = jax.make_jaxpr(partial(loss, train=train), return_shape=True)(variables, batch, key=key)
        function = core.jaxpr_as_fun(core.ClosedJaxpr(_rewritten_jaxpr(trace.jaxpr), trace.consts))
        return jax.tree.unflatten(jax.tree.structure(shapes), function(*jax.tree.leaves((variables, batch, key))))

    return rewritten


def _is_gather(equation: core.JaxprEqn) -> bool:
    return equation.primitive is lax.gather_p


def _rewritten_jaxpr(jaxpr: core.Jaxpr) -> core.Jaxpr:
    return jaxpr.replace(eqns=[_rewritten_equation(equation) for equation in jaxpr.eqns])


def _rewritten_equation(equation: core.JaxprEqn) -> core.JaxprEqn:
    if _is_gather(equation):
        gather = jax.jit(partial(_local_gather, **equation.params))
        (call,) = jax.make_jaxpr(gather)(*(operand.aval for operand in equation.invars)).eqns
        return equation.replace(primitive=call.primitive, params=call.params)
    return map_bodies(_rewritten_jaxpr, equation) if contains(equation, _is_gather) else equation


def _local_gather(operand: jax.Array, indices: jax.Array, **params: Any) -> jax.Array:
    batch_dimensions = params["dimension_numbers"].operand_batching_dims
    spec = P(*(P.UNCONSTRAINED if dimension in batch_dimensions else None for dimension in range(operand.ndim)))
    return lax.gather_p.bind(lax.with_sharding_constraint(operand, spec), indices, **params)
