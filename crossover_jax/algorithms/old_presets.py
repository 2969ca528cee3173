"""Translates calls of `presets` from the signatures of version 0.1 to the current ones.

`accepts_old_calls` passes each adapter the current function as `today`, then `presets.crossover`, and then the caller's
arguments.
"""

import math
from typing import Any

from crossover_jax import topology
from crossover_jax._base.checks import warn_caller
from crossover_jax._base.leaves import PyTree
from crossover_jax._base.old_calls import Function, warn
from crossover_jax.algorithms import algorithm
from crossover_jax.algorithms.algorithm import Algorithm, Optimizer
from crossover_jax.exchange import mixing
from crossover_jax.exchange.cuts import Cut
from crossover_jax.exchange.mixing import Mix

OLD_KEYWORDS = ("during", "local_steps", "rounds", "momentum_rounds", "renew")  # deprecated keywords of `crossover_sgd`


def crossover_sgd(
    today: Function, crossover: Function, /, optimizer: Optimizer, num_workers: int, **options: Any
) -> Algorithm:
    """Call `crossover_sgd`, translating the deprecated keywords of version 0.1."""
    if options.get("pool") is None and (pool := _fallback_pool(num_workers, options)) is not None:
        options["pool"] = pool
    old_keywords = {key: options.pop(key) for key in OLD_KEYWORDS if key in options}
    if not old_keywords:
        return today(optimizer, num_workers, **options)
    warn(
        f"`crossover_sgd` with any of {', '.join(OLD_KEYWORDS)} is of version 0.1: compose `crossover(n)` with "
        "`mix_during`, `every`, `repeat`, `mix_with_momentum` and `mix_relative`."
    )
    return _compose_from_old_keywords(optimizer, crossover(num_workers, **options), **old_keywords)


def _fallback_pool(num_workers: int, options: dict[str, Any]) -> topology.Pool | None:
    """Return version 0.1's pool of permutations if no good one suits the number of segments, else None."""
    cut = options.get("cut")
    if not isinstance(cut, Cut) or not cut.is_equal:
        return None
    try:
        topology.advised_pool_size(num_workers, cut.num_segments)
    except ValueError as error:
        pool = topology.latin(num_workers, pool_size(num_workers, cut), options.get("seed", 0))
        # This pool costs accuracy, so the warning is no `DeprecationWarning`, which Python hides by default.
        warn_caller(f"{error} As in version 0.1, the pool has size {pool.num_rounds}, and mixes slowly.")
        return pool
    return None


def _compose_from_old_keywords(
    optimizer: Optimizer,
    once: Mix,
    *,
    during: bool = False,
    local_steps: int = 1,
    rounds: int = 1,
    momentum_rounds: int = 0,
    renew: int = 0,
) -> Algorithm:
    """Build the algorithm that the keywords of version 0.1 describe, from the single exchange `once`."""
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
    crossover: Function,
    /,
    optimizer: Optimizer,
    num_workers: int,
    *,
    during: bool | None = None,
    axis: str | None = None,
    specs: PyTree = None,
) -> Algorithm:
    """Call `crossover_sgd_phases`, translating the deprecated keyword `during`."""
    if during is not None:
        warn(
            "`crossover_sgd_phases(during=...)` is of version 0.1: leave it out, or use `mix_during(optimizer, "
            "crossover(n, pool=topology.exponential(n), table=topology.rotate))`."
        )
    if not during:
        return today(optimizer, num_workers, axis=axis, specs=specs)
    pool = topology.exponential(num_workers)
    mix = crossover(num_workers, pool=pool, table=topology.rotate, axis=axis, specs=specs)
    return algorithm.mix_during(optimizer, mix)


def pool_size(num_workers: int, cut: Cut | None = None) -> int:
    """Return the number of permutations that version 0.1 used by default.

    That is about 2 log2 n, at least 8 and at most n − 1. If `cut` has equal segments, it is lowered to a divisor of
    their number.

    >>> pool_size(64), pool_size(64, Cut(26))
    (12, 2)
    """
    usual = max(8, math.ceil(2 * math.log2(max(1, num_workers))))
    wanted = max(1, min(num_workers - 1, usual))
    if cut is None or not cut.is_equal:
        return wanted
    return max(size for size in range(1, wanted + 1) if cut.num_segments % size == 0)
