"""The algorithms of the experiments by name. Each is made from its own group of config keys."""

from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import ml_collections
import optax

import crossover_jax as cj
from crossover_jax import topology
from crossover_jax.trainer import models
from crossover_jax.trainer.core import others
from crossover_jax.trainer.task import Task

PyTree = Any
CUTS = {"size": cj.by_size, "rows": cj.by_rows}
POOLS = {"latin": topology.latin, "balanced": topology.balanced, "derangements": topology.derangements}
WITH_DIFFERENCES = ("crossover", "outer")  # the algorithms that read `config.differences`
ROWS = 8  # segments of the cut by rows: it divides most layers, and leaves that it does not divide are packed


def make_algorithm(
    config: ml_collections.ConfigDict,
    optimizer: optax.GradientTransformation,
    params: PyTree,
    specs: PyTree = None,
    task: Task | None = None,
) -> cj.Algorithm:
    """The algorithm that `config.algorithm` names, for one worker's `params`; `specs` says how these are sharded.

    `task` tells whether training begins from given weights. Raises `ValueError` if the keys of the algorithm's group do
    not fit together.
    """
    options = dict(own_keys(config))
    if sends_differences(config, task):
        options |= {"relative": True, "reference_dtype": reference_dtype(task)}
    return ALGORITHMS[config.algorithm](optimizer, config.num_workers, params, specs, **options)


def narrow_wire(config: ml_collections.ConfigDict) -> str | None:
    """The wire of the chosen algorithm if it rounds float32; else None."""
    wire = own_keys(config).get("wire")
    return None if wire == "float32" else wire


def sends_differences(config: ml_collections.ConfigDict, task: Task | None) -> bool:
    """Whether workers send differences to their first parameters. By default they do to fine-tune on a narrow wire.

    Adapters on frozen weights count too: they begin equal on all workers, and their random half moves little.
    """
    if config.algorithm not in WITH_DIFFERENCES:
        return False
    if config.differences is not None:
        return config.differences
    if task is None or narrow_wire(config) is None or own_keys(config).get("momentum_rounds"):
        return False
    return task.pretrained is not None or task.frozen is not None


def reference_dtype(task: Task | None) -> Any:
    """The floating-point dtype that all given parameters came in; None if there is no such one."""
    if task is None or task.pretrained is None:
        return None
    dtypes = {jnp.dtype(leaf.dtype) for leaf in jax.tree.leaves(task.pretrained.params)}
    if len(dtypes) != 1:
        return None
    (dtype,) = dtypes
    return dtype if jnp.issubdtype(dtype, jnp.floating) else None


def own_keys(config: ml_collections.ConfigDict) -> Mapping[str, Any]:
    """The config group of the chosen algorithm; empty if it has none."""
    return config.get(config.algorithm) or {}


def _crossover(
    optimizer: optax.GradientTransformation,
    num_workers: int,
    params: PyTree,
    specs: PyTree,
    *,
    pool: str,
    pool_size: int | None,
    cut: str,
    segments: int | None,
    stream: int,
    local_steps: int,
    rounds: int,
    momentum_rounds: int | None,
    renew_every: int | None,
    during: bool,
    seed: int,
    relative: bool = False,
    reference_dtype: Any = None,
    **messages: Any,
) -> cj.Algorithm:
    """The recommended form: `latin`, `shuffle`, `by_size`. The number of workers decides whatever is None."""
    del params
    if momentum_rounds and (during or renew_every):
        raise ValueError(
            f"`config.crossover.momentum_rounds` must be None beside `{'during' if during else 'renew_every'}`, got "
            f"{momentum_rounds}: momentum travels after the step, and without a reference."
        )
    if momentum_rounds and relative:
        raise ValueError(
            f"`config.crossover.momentum_rounds` must be None beside `config.differences`, got {momentum_rounds}: "
            "momentum travels without a reference."
        )
    parts = (
        max(1, segments // stream) if segments else pool_size or (ROWS if cut == "rows" else None)
    )  # that travel together
    size = pool_size or topology.advised_pool_size(num_workers, parts)
    chosen, pieces = POOLS[pool](num_workers, size, seed), CUTS[cut](segments or stream * (parts or size))
    table = topology.stream(pieces.num_segments, chosen.num_rounds, stream, seed=seed)  # for 1 the same as `shuffle`
    once = cj.crossover(num_workers, pool=chosen, cut=pieces, table=table, specs=specs, **messages)
    mix = cj.every(local_steps, cj.repeat(rounds, once))
    if momentum_rounds:
        return cj.mix_with_momentum(optimizer, mix, cj.every(local_steps, cj.repeat(momentum_rounds, once)))
    if renew_every:
        return cj.mix_relative(optimizer, mix, renew_every, overlap=during)
    if relative:
        return cj.mix_relative(optimizer, mix, overlap=during, reference_dtype=reference_dtype)
    return (cj.mix_during if during else cj.mix_after)(optimizer, mix)


def _crossover_phases(
    optimizer: optax.GradientTransformation, num_workers: int, params: PyTree, specs: PyTree, *, during: bool
) -> cj.Algorithm:
    """`crossover_sgd_phases`; with `during`, its exchange runs while the gradient is computed."""
    del params
    pool = topology.exponential(num_workers)
    mix = cj.crossover(num_workers, pool=pool, table=topology.rotate, specs=specs)
    return (cj.mix_during if during else cj.mix_after)(optimizer, mix)


def _crossover_paper(
    optimizer: optax.GradientTransformation,
    num_workers: int,
    params: PyTree,
    specs: PyTree,
    *,
    segments: int | None,
    **own: Any,
) -> cj.Algorithm:
    if segments is None:
        cut = cj.by_module(params, models.fine)
    else:
        cut = cj.by_size(segments) if segments > 1 else cj.whole()  # a single segment needs no packing
    return cj.crossover_sgd_paper(optimizer, num_workers, cut, specs=specs, **own)


def _outer(
    optimizer: optax.GradientTransformation,
    num_workers: int,
    params: PyTree,
    specs: PyTree,
    *,
    mix: str,
    every: int,
    learning_rate: float,
    momentum: float,
    nesterov: bool,
    overlap: bool,
    stream: bool,
    wire: str | None,
    rounds: int,
    seed: int,
    **of_reference: Any,
) -> cj.Algorithm:
    del params
    outer_optimizer = optax.sgd(learning_rate, momentum=momentum or None, nesterov=nesterov)
    if mix == "average":
        if changed := [name for name, on in (("stream", stream), ("wire", wire), ("rounds", rounds > 1)) if on]:
            raise ValueError(
                f"`config.outer.{changed[0]}` must stay at its default where `config.outer.mix` is 'average', which "
                "sends the whole model by an all-reduce."
            )
        exchange = cj.average(specs=specs)
    elif stream:
        if rounds > 1:
            raise ValueError(f"`config.outer.rounds` must be 1 with `config.outer.stream`, got {rounds}.")
        pool = topology.latin(num_workers, topology.advised_pool_size(num_workers), seed)
        exchange = cj.crossover(
            num_workers,
            pool=pool,
            cut=cj.by_size(every),
            table=topology.stream(every, pool.num_rounds, every, seed=seed),
            wire=wire,
            specs=specs,
        )
    else:
        exchange = cj.repeat(rounds, cj.crossover(num_workers, wire=wire, seed=seed, specs=specs))
    return cj.outer(optimizer, outer_optimizer, exchange, 1 if stream else every, overlap=overlap, **of_reference)


def _noloco(
    optimizer: optax.GradientTransformation,
    num_workers: int,
    params: PyTree,
    specs: PyTree,
    *,
    pool_size: int,
    seed: int,
    **own: Any,
) -> cj.Algorithm:
    """Exchanges the whole model with one peer. The rounds of random pairs take turns."""
    del params
    pool = others.pairs(num_workers, pool_size, seed)
    of_both = None if specs is None else (specs, specs)  # φ and φ − θ travel together
    return others.noloco(optimizer, cj.gossip(pool, cj.whole(), topology.cycle, specs=of_both), **own)


def _des_loc(
    optimizer: optax.GradientTransformation,
    num_workers: int,
    params: PyTree,
    specs: PyTree,
    *,
    rounds: int,
    wire: str | None,
    seed: int,
    **own: Any,
) -> cj.Algorithm:
    """DES-LOC with gossip, where the paper averages over all workers."""
    del params
    mix = cj.repeat(rounds, cj.crossover(num_workers, wire=wire, seed=seed, specs=specs))
    return others.des_loc(optimizer, mix, **own)


# name -> (optimizer, number of workers, one worker's parameters, their specs, the keys of its group) -> Algorithm
ALGORITHMS: dict[str, Callable[..., cj.Algorithm]] = {
    "alone": lambda optimizer, n, params, specs: cj.mix_after(optimizer, cj.chain()),  # workers never communicate
    "allreduce": lambda optimizer, n, params, specs: cj.allreduce_sgd(optimizer, specs=specs),
    "local_sgd": lambda optimizer, n, params, specs, **own: cj.local_sgd(optimizer, specs=specs, **own),
    "d_psgd": lambda optimizer, n, params, specs: cj.d_psgd(optimizer, n, specs=specs),
    "sgp": lambda optimizer, n, params, specs, **own: cj.sgp(optimizer, n, specs=specs, **own),
    "crossover": _crossover,
    "crossover_phases": _crossover_phases,
    "crossover_paper": _crossover_paper,
    "outer": _outer,
    "noloco": _noloco,
    "des_loc": _des_loc,
}
