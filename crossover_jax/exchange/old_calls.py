"""Adapters for the calls of `mixing` as version 0.1 spelled them: see `accepts_old_calls`."""

import dataclasses
from typing import Any

from crossover_jax._base.leaves import PyTree
from crossover_jax._base.old_calls import Function, warn
from crossover_jax.exchange.cuts import Cut


def gossip(function: Function, /, *args: Any, **kwargs: Any) -> Any:
    """Call `gossip`, also accepting version 0.1's order of arguments."""
    return call_with_cut_first(1, function, args, kwargs)


def exchange(function: Function, /, *args: Any, **kwargs: Any) -> Any:
    """Call `exchange`, also accepting version 0.1's defaults and order of arguments."""
    for position, name in enumerate(("leaves", "specs", "wire", "in_flight"), start=4):  # they had defaults
        if position >= len(args):
            kwargs.setdefault(name, None)
    return call_with_cut_first(1, function, args, kwargs)


def call_with_cut_first(position: int, function: Function, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Call a function, swapping its arguments `table` and `cut` if they are in version 0.1's order.

    Today the cut is at `position`, before the table.
    """
    if len(args) == position + 1 and "cut" in kwargs:
        args = (*args, kwargs.pop("cut"))
    if len(args) > position + 1 and isinstance(args[position + 1], Cut):
        warn(f"`{function.__name__}(..., table, cut)` is the order of version 0.1: pass the cut first.")
        table, cut, *others = args[position:]
        args = (*args[:position], cut, table, *others)
    return function(*args, **kwargs)


def every(function: Function, as_mix: Function, /, k: int, mix: Any, axis: str | None = None) -> Any:
    """Call `every`, also accepting version 0.1's argument `axis`."""
    if axis is not None:
        warn("`every(..., axis)` is of version 0.1: leave it out, or give it to a mix of your own, `Mix(mix, axis)`.")
        mix = fill_axis_and_specs(as_mix(mix), axis, specs=None)
    return function(k, mix)


def fill_axis_and_specs(mix: Any, axis: str | None, specs: PyTree) -> Any:
    """Give an exchange the axis and specs that were passed beside it, unless it has its own."""
    if mix.axis is None and axis != "worker":  # "worker" was the default, and means both axes if there are two
        mix = dataclasses.replace(mix, axis=axis)
    if mix.specs is None:
        mix = dataclasses.replace(mix, specs=specs)
    return mix
