"""Calls as version 0.1 spelled them: arguments that were renamed, reordered or dropped.

A call in today's spelling passes through unchanged.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

from crossover_jax import topology
from crossover_jax._base.checks import warn_caller
from crossover_jax._base.leaves import PyTree
from crossover_jax.algorithms import algorithm, presets
from crossover_jax.algorithms.algorithm import Algorithm, Optimizer
from crossover_jax.deprecated import warn
from crossover_jax.deprecated.functions import pool_size
from crossover_jax.exchange import mixing
from crossover_jax.exchange.cuts import Cut
from crossover_jax.exchange.mixing import AnyMix, Mix, as_mix

Function = Callable[..., Any]

# Function -> old keyword -> today's.
KEYWORDS = {
    "algorithms.algorithm.mix_relative": {"renew": "renew_every"},
    "algorithms.algorithm.mix_with_momentum": {"of_momentum": "momentum_mix"},
    "workers.state.abstract_copies": {"tree_or_function": "tree", "where": "workers"},
    "workers.state.copies": {"where": "workers"},
    "workers.state.from_local": {"where": "workers"},
    "workers.state.local_part": {"where": "workers"},
    "workers.state.split": {"where": "workers"},
    "exchange.mixing.average": {"where": "leaves"},
    "exchange.mixing.exchange": {"where": "leaves"},
    "exchange.mixing.gossip": {"where": "leaves"},
    "exchange.mixing.map_packed": {"where": "leaves"},
    "algorithms.presets.crossover": {"where": "leaves"},
    "algorithms.presets.crossover_sgd": {"where": "leaves"},
    "algorithms.push_sum.push_sum": {"where": "leaves"},
    "topology.graphs.base": {"max_degree": "peers"},
    "exchange.wire.check_wire": {"wire": "name"},
    "workers.step.per_worker": {"where": "workers"},
}
ORDERS = ("during", "local_steps", "rounds", "momentum_rounds", "renew")  # keywords of `crossover_sgd`


def accepting_old_calls(path: str, today: Function) -> Function:
    """The function `today`, which is at `path` in the package, made to take its old arguments too."""
    keywords = KEYWORDS.get(path, {})
    adapted = functools.partial(ADAPTERS[path], today) if path in ADAPTERS else today

    @functools.wraps(today)
    def accept(*args: Any, **kwargs: Any) -> Any:
        for old, new in keywords.items():
            if old in kwargs:
                warn(f"`{today.__name__}({old}=...)` is the name of version 0.1: pass `{new}`.")
                kwargs[new] = kwargs.pop(old)
        return adapted(*args, **kwargs)

    return accept


# Each adapter gets today's function and the arguments of a call. It has the function's name, which Python's errors
# about wrong arguments show.


def gossip(today: Function, /, *args: Any, **kwargs: Any) -> Mix:
    return _with_cut_at(1, today, args, kwargs)


def push_sum(today: Function, /, *args: Any, **kwargs: Any) -> Algorithm:
    return _with_cut_at(2, today, args, kwargs)


def exchange(today: Function, /, *args: Any, **kwargs: Any) -> Mix:
    for position, name in enumerate(("leaves", "specs", "wire", "in_flight"), start=4):  # they had defaults
        if position >= len(args):
            kwargs.setdefault(name, None)
    return _with_cut_at(1, today, args, kwargs)


def _with_cut_at(position: int, today: Function, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Call a function whose cut is at `position`, before the table. In version 0.1 the table came first."""
    if len(args) == position + 1 and "cut" in kwargs:
        args = (*args, kwargs.pop("cut"))
    if len(args) > position + 1 and isinstance(args[position + 1], Cut):
        warn(f"`{today.__name__}(..., table, cut)` is the order of version 0.1: pass the cut first.")
        table, cut, *others = args[position:]
        args = (*args[:position], cut, table, *others)
    return today(*args, **kwargs)


def every(today: Function, /, k: int, mix: AnyMix, axis: str | None = None) -> Mix:
    if axis is not None:
        warn("`every(..., axis)` is of version 0.1: leave it out, or give it to a mix of your own, `Mix(mix, axis)`.")
        mix = _completed(mix, axis, specs=None)
    return today(k, mix)


def mix_relative(
    today: Function,
    /,
    optimizer: Optimizer,
    mix: AnyMix,
    renew_every: int | None = None,
    axis: str | None = None,
    *,
    specs: PyTree = None,
    **options: Any,
) -> Algorithm:
    if axis is not None or specs is not None:
        warn(
            "`mix_relative(..., axis, specs=...)` is of version 0.1: leave both out, or give them to a mix of your "
            "own, `Mix(mix, axis, specs=specs)`."
        )
        mix = _completed(mix, axis, specs)
    return today(optimizer, mix, renew_every, **options)


def _completed(mix: AnyMix, axis: str | None, specs: PyTree) -> Mix:
    """The mix with the axis and specs that were passed beside it, unless it has its own: a plain function has none."""
    mix = as_mix(mix)
    if mix.axis is None and axis != "worker":  # the default, which on two levels stands for both
        mix = dataclasses.replace(mix, axis=axis)
    if mix.specs is None:
        mix = dataclasses.replace(mix, specs=specs)
    return mix


def crossover_sgd(today: Function, /, optimizer: Optimizer, num_workers: int, **options: Any) -> Algorithm:
    if options.get("pool") is None and (pool := _pool_for_a_refused_cut(num_workers, options)) is not None:
        options["pool"] = pool
    order = {key: options.pop(key) for key in ORDERS if key in options}
    if not order:
        return today(optimizer, num_workers, **options)
    warn(
        f"`crossover_sgd` with any of {', '.join(ORDERS)} is of version 0.1: compose `crossover(n)` with `mix_during`, "
        "`every`, `repeat`, `mix_with_momentum` and `mix_relative`."
    )
    return _in_order(optimizer, presets.crossover(num_workers, **options), **order)


def _pool_for_a_refused_cut(num_workers: int, options: dict[str, Any]) -> topology.Pool | None:
    """The pool of version 0.1 if `crossover` finds no good one for the number of segments; else None."""
    cut = options.get("cut")
    if not isinstance(cut, Cut) or not cut.is_equal:
        return None
    try:
        topology.advised_pool_size(num_workers, cut.num_segments)
    except ValueError as error:
        pool = topology.latin(num_workers, pool_size(num_workers, cut), options.get("seed", 0))
        # No `DeprecationWarning`, which Python mostly hides: this one costs accuracy.
        warn_caller(f"{error} As in version 0.1, the pool has size {pool.num_rounds}, and mixes slowly.")
        return pool
    return None


def _in_order(
    optimizer: Optimizer,
    once: Mix,
    *,
    during: bool = False,
    local_steps: int = 1,
    rounds: int = 1,
    momentum_rounds: int = 0,
    renew: int = 0,
) -> Algorithm:
    if during + (momentum_rounds > 0) + (renew > 0) > 1:
        raise ValueError(
            f"of `during`, `momentum_rounds` and `renew` one may be set, got {during}, {momentum_rounds}, {renew}."
        )
    mix = mixing.every(local_steps, mixing.repeat(rounds, once))
    if momentum_rounds:
        momentum_mix = mixing.every(local_steps, mixing.repeat(momentum_rounds, once))
        return algorithm.mix_with_momentum(optimizer, mix, momentum_mix)
    if renew:
        return algorithm.mix_relative(optimizer, mix, renew)
    if during:
        return algorithm.mix_during(optimizer, mix)
    return algorithm.mix_after(optimizer, mix)


def crossover_sgd_phases(
    today: Function,
    /,
    optimizer: Optimizer,
    num_workers: int,
    *,
    during: bool | None = None,
    axis: str | None = None,
    specs: PyTree = None,
) -> Algorithm:
    if during is not None:
        warn(
            "`crossover_sgd_phases(during=...)` is of version 0.1: leave it out, or use `mix_during(optimizer, "
            "crossover(n, pool=topology.exponential(n), table=topology.rotate))`."
        )
    if not during:
        return today(optimizer, num_workers, axis=axis, specs=specs)
    pool = topology.exponential(num_workers)
    mix = presets.crossover(num_workers, pool=pool, table=topology.rotate, axis=axis, specs=specs)
    return algorithm.mix_during(optimizer, mix)


ADAPTERS: dict[str, Function] = {
    "algorithms.algorithm.mix_relative": mix_relative,
    "exchange.mixing.every": every,
    "exchange.mixing.exchange": exchange,
    "exchange.mixing.gossip": gossip,
    "algorithms.presets.crossover_sgd": crossover_sgd,
    "algorithms.presets.crossover_sgd_phases": crossover_sgd_phases,
    "algorithms.push_sum.push_sum": push_sum,
}
