"""Initializes small models quickly by reducing compilation, which takes nearly all the time of `init`."""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from crossover_jax._jaxpr.evaluation import bind, evaluate
from crossover_jax._jaxpr.reading import Equation
from crossover_jax._jaxpr.rewriting import without_dead_code
from crossover_jax.trainer.task import Variables

MANY_LEAVES = 128
MAX_ELEMENTS = 2**26  # limit for eager initialization, which briefly holds an extra model on one device
MAX_UNOPTIMIZED_ELEMENTS = 2**22
UNOPTIMIZED = {"xla_backend_optimization_level": 0, "xla_cpu_parallel_codegen_split_count": 1}


def initialize_if_small(init: Callable[[], Variables], shapes: Variables) -> Variables | None:
    """Run `init` and return numpy arrays, or return None if the model should be initialized sharded under `jit`."""
    leaves = jax.tree.leaves(shapes)
    num_elements = sum(leaf.size for leaf in leaves)
    if len(leaves) >= MANY_LEAVES and num_elements <= MAX_ELEMENTS:
        return jax.device_get(_initialize_eagerly(init))
    if jax.default_backend() == "cpu" and num_elements <= MAX_UNOPTIMIZED_ELEMENTS:
        # LLVM would spend a second per kernel shape on optimizing the random number generator.
        return jax.device_get(jax.jit(init, compiler_options=UNOPTIMIZED)())
    return None


def _initialize_eagerly(init: Callable[[], Variables]) -> Variables:
    """Run `init` one operation at a time, instead of compiling it as a whole.

    Layers of one shape share their programs. What `jit` would drop, such as Linen's forward pass, does not run.
    """
    program, shapes = jax.make_jaxpr(init, return_shape=True)()
    leaves = evaluate(without_dead_code(program)[0], [], _bind_with_dynamic_slice)
    return jax.tree.unflatten(jax.tree.structure(shapes), map(jnp.asarray, leaves))  # a constant may be a number


def _bind_with_dynamic_slice(equation: Equation, *operands: jax.Array) -> list[jax.Array]:
    """Run a jaxpr equation, with a static slice made dynamic so that `keys[i]` is not compiled for each layer."""
    if equation.primitive is not lax.slice_p or set(equation.params["strides"] or ()) - {1}:
        return bind(equation, *operands)
    starts = np.array(equation.params["start_indices"], np.int32)
    sizes = (equation.params["limit_indices"] - starts).tolist()
    return [lax.dynamic_slice_p.bind(*operands, *starts, slice_sizes=tuple(sizes))]
