"""A primitive that has one form on CPUs and another elsewhere, chosen while a program is lowered.

Unlike `lax.platform_dependent`, it leaves no conditional in the lowered program, and traces the CPU's form only there.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir

Form = Callable[..., list[jax.Array]]  # a function of arrays, which closes over none and has no collective


def by_platform(*arrays: jax.Array, default: Form, cpu: Form) -> list[jax.Array]:
    """`default(*arrays)`, or on CPUs `cpu(*arrays)`, which must give the same values."""
    return _by_platform.bind(*arrays, default=default, cpu=cpu)


_by_platform = Primitive("by_platform")
_by_platform.multiple_results = True
_by_platform.def_impl(lambda *arrays, default, cpu: default(*arrays))
_by_platform.def_abstract_eval(lambda *types, default, cpu: jax.make_jaxpr(default)(*types).out_avals)
mlir.register_lowering(_by_platform, mlir.lower_fun(lambda *arrays, default, cpu: default(*arrays)))
mlir.register_lowering(_by_platform, mlir.lower_fun(lambda *arrays, default, cpu: cpu(*arrays)), platform="cpu")


def _batching_rule(arrays: Sequence[jax.Array], axes: Sequence[int | None], *, default: Form, cpu: Form) -> tuple:
    results = _by_platform.bind(*arrays, default=jax.vmap(default, tuple(axes)), cpu=jax.vmap(cpu, tuple(axes)))
    return results, [0] * len(results)


def _jvp_rule(arrays: Sequence[jax.Array], tangents: Sequence[Any], *, default: Form, cpu: Form) -> tuple:
    return jax.jvp(default, tuple(arrays), tuple(map(ad.instantiate_zeros, tangents)))


batching.primitive_batchers[_by_platform] = _batching_rule
ad.primitive_jvps[_by_platform] = _jvp_rule
