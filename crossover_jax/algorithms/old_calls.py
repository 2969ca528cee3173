"""Translates calls of algorithms from the signatures of version 0.1 to the current ones.

`accepts_old_calls` passes each adapter the current function as `today`, followed by the caller's arguments.
"""

from typing import Any

import optax

from crossover_jax._base.leaves import PyTree
from crossover_jax._base.old_calls import Function, warn
from crossover_jax.exchange.mixing import AnyMix, as_mix
from crossover_jax.exchange.old_calls import call_with_cut_first, fill_axis_and_specs


def push_sum(today: Function, /, *args: Any, **kwargs: Any) -> Any:
    """Call `push_sum`, also accepting the order of arguments of version 0.1."""
    return call_with_cut_first(2, today, args, kwargs)


def mix_relative(
    today: Function,
    /,
    optimizer: optax.GradientTransformation,
    mix: AnyMix,
    renew_every: int | None = None,
    axis: str | None = None,
    *,
    specs: PyTree = None,
    **options: Any,
) -> Any:
    """Call `mix_relative`, moving the deprecated `axis` and `specs` into the mix."""
    if axis is not None or specs is not None:
        warn(
            "`mix_relative(..., axis, specs=...)` is of version 0.1: leave both out, or give them to a mix of your "
            "own, `Mix(mix, axis, specs=specs)`."
        )
        mix = fill_axis_and_specs(as_mix(mix), axis, specs)
    return today(optimizer, mix, renew_every, **options)
