"""A primitive with a separate implementation (*form*) per platform, which is chosen during lowering.

Unlike `lax.platform_dependent`, it leaves no conditional in the lowered program, and traces a platform's form only when
lowering for that platform.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir

Form = Callable[..., list[jax.Array]]  # it must not close over arrays or use collectives


def by_platform(*arrays: jax.Array, default: Form, cpu: Form, tpu: Form | None = None) -> list[jax.Array]:
    """Call the implementation for the platform that is compiled for: `cpu`, `tpu` or else `default`.

    All must give the same values.
    """
    return _by_platform.bind(*arrays, default=default, cpu=cpu, tpu=tpu or default)


def _select_form(platform: str) -> Form:
    """Return a function that calls the primitive's implementation for this platform."""
    return lambda *arrays, **forms: forms[platform](*arrays)


_by_platform = Primitive("by_platform")
_by_platform.multiple_results = True
_by_platform.def_impl(_select_form("default"))
_by_platform.def_abstract_eval(lambda *types, default, **_: jax.make_jaxpr(default)(*types).out_avals)
mlir.register_lowering(_by_platform, mlir.lower_fun(_select_form("default")))
mlir.register_lowering(_by_platform, mlir.lower_fun(_select_form("cpu")), platform="cpu")
mlir.register_lowering(_by_platform, mlir.lower_fun(_select_form("tpu")), platform="tpu")


def _batching_rule(_axis_data: Any, arrays: Sequence[jax.Array], axes: Sequence[int | None], **forms: Form) -> tuple:
    """Batch the primitive by applying `vmap` to each platform's implementation."""
    if all(axis is None for axis in axes):  # `vmap` would refuse
        results = _by_platform.bind(*arrays, **forms)
        return results, [None] * len(results)
    results = _by_platform.bind(*arrays, **{name: jax.vmap(form, tuple(axes)) for name, form in forms.items()})
    return results, [0] * len(results)


def _jvp_rule(arrays: Sequence[jax.Array], tangents: Sequence[Any], *, default: Form, **_: Form) -> tuple:
    """Differentiate the primitive through its default implementation."""
    return jax.jvp(default, tuple(arrays), tuple(map(ad.instantiate_zeros, tangents)))


batching.fancy_primitive_batchers[_by_platform] = _batching_rule
ad.primitive_jvps[_by_platform] = _jvp_rule
