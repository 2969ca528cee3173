"""Builds the trainer's algorithms by name, each from its own group of config keys.

`make_algorithm` looks the name up in `ALGORITHMS`, at the end of this file, and calls that entry's builder with the
keys of `config.<name>`. A gossip exchange is defined by a pool (the permutations of the workers), a cut (how the
parameters are split into segments) and a table (which permutation each segment uses at each step). The wire is the
dtype of messages. With `relative`, workers send deltas from shared reference weights instead of whole weights.
"""

import math
from collections.abc import Mapping
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax

import crossover_jax as cj
from crossover_jax import topology
from crossover_jax._base import marks
from crossover_jax._base.axes import set_temporarily
from crossover_jax.algorithms.building import build_exchange
from crossover_jax.algorithms.outer_optimizers import count_refusals
from crossover_jax.algorithms.roles import Roles, matrix_axes
from crossover_jax.algorithms.sharing import sharing_over
from crossover_jax.costs.description import Exchange
from crossover_jax.topology.dense import MAX_ALL_PAIRS_WORKERS, needs_all_pairs
from crossover_jax.trainer import models, user_code
from crossover_jax.trainer.configs.keys import ADDED_KEYS, WITH_DELTAS, Plan
from crossover_jax.trainer.core import baselines
from crossover_jax.trainer.core.definitions import (
    NO_OPTIMIZER,
    AlgorithmDefinition,
    Keys,
    load_function,
    user_algorithm,
)
from crossover_jax.trainer.core.graph_gossip import graph_gossip
from crossover_jax.trainer.core.overlapped_allreduce import OverlappedAllReduce
from crossover_jax.trainer.task import Task
from crossover_jax.trainer.tasks.variables import count_parameters

PyTree = Any
CUTS = {"size": cj.by_size, "rows": cj.by_rows}
POOLS = {"latin": topology.latin, "balanced": topology.balanced, "derangements": topology.derangements}
# The algorithms that are an `Exchange` of the library, with the key of their peers.
GOSSIP_PRESETS = {"crossover_overlap": "crossover_overlap.peers", "multi_gossip": "multi_gossip.rounds"}
NUM_ROW_SEGMENTS = 8  # default segments of `by_rows`: 8 divides most layers, and the remaining leaves are packed


def make_algorithm(
    config: Plan,
    optimizer: optax.GradientTransformation,
    params: PyTree,
    specs: PyTree = None,
    task: Task | None = None,
) -> cj.Algorithm:
    """Build the algorithm that `config.algorithm` names, for one worker's `params` sharded by `specs`.

    `task` tells whether training begins from given weights. Raises `ValueError` if the keys of the algorithm's group do
    not fit together.
    """
    options = {name: x for name, x in algorithm_keys(config).items() if f"{config.algorithm}.{name}" not in ADDED_KEYS}
    if user_code.is_user_code(config.algorithm):
        options = config.algorithm_options.to_dict()
    if config.algorithm == "diloco" and task is not None:
        options["roles"] = task.roles
    if not shares_moment(config):
        optimizer = sharing_over(optimizer, ())
    build = partial(algorithm_definition(config).build, optimizer, config.num_workers, params, specs, **options)
    # Marks protect shared state in users' loops that reset or restore it. The trainer's loop does not tamper with that
    # state, and checks shared weights itself.
    with set_temporarily(marks.ARE_NEEDED, False):
        if config.algorithm in GOSSIP_PRESETS:
            return build(exchange=describe_gossip(config, task), reference_dtype=reference_dtype(task))
        is_relative = sends_deltas(config, task)
        algorithm = build(relative=True, reference_dtype=reference_dtype(task)) if is_relative else build()
    has_mean = config.mean_rank and config.algorithm != "allreduce"
    return cj.with_low_rank_mean(algorithm, config.mean_rank) if has_mean else algorithm


def describe_gossip(config: Plan, task: Task | None) -> Exchange:
    """Return the exchange that the keys of one of the `GOSSIP_PRESETS` describe."""
    keys = algorithm_keys(config)
    fixed_reference = "initial" if sends_deltas(config, task) else None
    return Exchange(
        "gossip",
        config.num_workers,
        keys["wire"],
        overlap=config.algorithm == "crossover_overlap" and config.overlap,
        peers=config[GOSSIP_PRESETS[config.algorithm]],
        stream=keys.get("stream", 1),
        reference="following" if has_default_gossip(config) else fixed_reference,
        rank=config.mean_rank or 0,
        shares_moment=shares_moment(config),
    )


def shares_moment(config: Plan) -> bool:
    """Return whether the optimizer may all-reduce Adam's statistics, and with them the norm for clipping."""
    if config.mean_rank == 0 or config.algorithm == "gossip":  # a graph says which workers can reach each other
        return False
    if user_code.is_user_code(config.algorithm):
        return True
    return algorithm_definition(config).gossips(algorithm_keys(config))


def corrects_muon(config: Plan) -> bool:
    """Return whether the run's Muon measures what the workers' mean step loses, and so takes AllReduce's rate."""
    is_wanted = config.optimizer == "muon" and not config.muon.plain and config.num_workers > 1
    return is_wanted and not user_code.is_user_code(config.algorithm) and shares_moment(config)


def make_overlapped_allreduce(config: Plan, optimizer: optax.GradientTransformation) -> OverlappedAllReduce | None:
    """Build the overlapped form of AllReduce, if the config asks for it and has several workers."""
    if config.algorithm != "allreduce" or not algorithm_keys(config).get("overlap") or config.num_workers == 1:
        return None
    with set_temporarily(marks.ARE_NEEDED, False):
        return OverlappedAllReduce(cj.mix_after(optimizer, cj.chain()), config.allreduce.wire)


def algorithm_definition(config: Plan) -> AlgorithmDefinition:
    """Return the definition of the config's algorithm, whether it is built in or the user's."""
    name = config["algorithm"]
    if user_code.is_user_code(name):
        return user_algorithm(name)
    entry = ALGORITHMS[name]  # a program may have put a bare function there
    return entry if isinstance(entry, AlgorithmDefinition) else AlgorithmDefinition(entry, acts_alone=True, cycle=None)


def streams_between_workers(config: Plan) -> bool:
    """Whether several workers run streaming DiLoCo, whose slow weights are evaluated instead of the workers' mean."""
    return config.num_workers > 1 and algorithm_definition(config).streams(algorithm_keys(config))


def check_user_algorithm(config: Plan) -> None:
    """Raise `ValueError` for settings that only a user's algorithm may have, or that it cannot have."""
    options = config.algorithm_options.to_dict()
    if user_code.is_user_code(config.algorithm):
        if config.link is not None:
            raise ValueError(
                f"`--link` cannot be combined with --algorithm={config.algorithm}, got {config.link}: it would choose "
                "another algorithm."
            )
        load_function(config["algorithm"], options)
    elif options:
        raise ValueError(
            f"`config.algorithm_options` must be empty for {config.algorithm}, got {', '.join(options)}: they are "
            f"for --algorithm=FILE:FUNCTION; ours have groups of their own, as in --config.crossover.wire."
        )
    elif config.optimizer == NO_OPTIMIZER:
        raise ValueError(f"`config.optimizer` must name one for {config.algorithm}, got 'none': pass --optimizer=sgd.")


def quantized_wire(config: Plan) -> str | None:
    """Return the dtype to which the config's algorithm quantizes messages, or None if they stay float32."""
    wire = algorithm_keys(config).get("wire")
    return None if wire == "float32" else wire


def has_default_gossip(config: Plan) -> bool:
    """Whether the run has the default gossip, which sends codes on a shared grid and takes one all-reduce."""
    is_default = config.algorithm == "crossover_overlap" or (
        config.algorithm == "multi_gossip" and config.multi_gossip.rounds == 1
    )
    return is_default and config.relative is not False and config.mean_rank != 0


def sends_deltas(config: Plan, task: Task | None) -> bool:
    """Whether workers send weight deltas, as in quantized fine-tuning. The default gossip is as precise without them.

    Adapters on frozen weights count too: they begin equal on all workers, and their random half moves little.
    """
    if config.algorithm not in WITH_DELTAS or has_default_gossip(config):
        return False
    if config.relative is not None:
        return config.relative
    if task is None or quantized_wire(config) is None or algorithm_keys(config).get("momentum_rounds"):
        return False
    return task.pretrained is not None or task.frozen is not None


def reference_dtype(task: Task | None) -> Any:
    """Return the floating-point dtype that all pretrained parameters share, or None if there is none."""
    if task is None or task.pretrained is None:
        return None
    dtypes = {jnp.dtype(leaf.dtype) for leaf in jax.tree.leaves(task.pretrained.params)}
    if len(dtypes) != 1:
        return None
    (dtype,) = dtypes
    return dtype if jnp.issubdtype(dtype, jnp.floating) else None


def algorithm_keys(config: Plan) -> Mapping[str, Any]:
    """Return the config group of the chosen algorithm, which is empty if it has none."""
    if user_code.is_user_code(config.algorithm):
        return {}
    return config.get(config.algorithm) or {}


def _require_enough_parameters(params: PyTree, key: str, num_segments: int) -> None:
    """Raise `ValueError` if a config key asks for more segments than the model has parameters."""
    if 0 < (num_parameters := count_parameters(params)) < num_segments:
        raise ValueError(
            f"`config.{key}` must make at most as many segments as the model has parameters, {num_parameters}, got "
            f"{num_segments}: lower it."
        )


def _allreduce(
    optimizer: optax.GradientTransformation,
    num_workers: int,
    params: PyTree,
    specs: PyTree,
    *,
    overlap: bool = False,
    **keys: Any,
) -> cj.Algorithm:
    """Build the blocking AllReduce. It also defines the state and the payload of the overlapped form."""
    del num_workers, params, overlap
    return cj.allreduce_sgd(optimizer, specs=specs, **keys)


def _crossover(
    optimizer: optax.GradientTransformation,
    num_workers: int,
    params: PyTree,
    specs: PyTree,
    *,
    local_steps: int,
    rounds: int,
    momentum_rounds: int | None,
    renew_every: int | None,
    during: bool,
    all_pairs: bool = False,
    ahead: bool = False,
    relative: bool = False,
    reference_dtype: Any = None,
    **keys: Any,
) -> cj.Algorithm:
    """Build Crossover-SGD from `config.crossover`: `crossover_sgd`, unless the keys ask for another composition."""
    if momentum_rounds and (during or renew_every):
        raise ValueError(
            f"`config.crossover.momentum_rounds` must be None with `{'during' if during else 'renew_every'}`, got "
            f"{momentum_rounds}: momentum travels after the step, and without a reference."
        )
    if momentum_rounds and relative:
        raise ValueError(
            f"`config.crossover.momentum_rounds` must be None with `config.relative`, got {momentum_rounds}: "
            "momentum travels without a reference."
        )
    exchange = _choose_exchange(num_workers, params, all_pairs=all_pairs and during, **keys) | {"specs": specs}
    if num_workers == 1 and keys["wire"] is None and not (relative or renew_every or momentum_rounds):
        one_round = cj.chain()  # no exchange: a single worker would only pack and unpack its parameters
    elif local_steps == rounds == 1 and not (momentum_rounds or renew_every or during or ahead):
        deltas: dict[str, Any] = {"relative": True, "reference_dtype": reference_dtype} if relative else {}
        return cj.crossover_sgd(optimizer, num_workers, **exchange, **deltas)
    else:
        one_round = cj.crossover(num_workers, **exchange)
    mix = cj.every(local_steps, cj.repeat(rounds, one_round))
    if momentum_rounds:
        return cj.mix_with_momentum(optimizer, mix, cj.every(local_steps, cj.repeat(momentum_rounds, one_round)))
    if renew_every:
        return cj.mix_relative(optimizer, mix, renew_every, overlap=during, ahead=ahead)
    if relative:
        return cj.mix_relative(optimizer, mix, overlap=during, ahead=ahead, reference_dtype=reference_dtype)
    return cj.mix_during(optimizer, mix, ahead=ahead) if during else cj.mix_after(optimizer, mix)


def _choose_exchange(
    num_workers: int,
    params: PyTree,
    *,
    peers: int = 1,
    pool: str,
    pool_size: int | None,
    cut: str,
    segments: int | None,
    stream: int,
    all_pairs: bool = False,
    seed: int,
    **messages: Any,
) -> dict[str, Any]:
    """Return the arguments of `cj.crossover` for these keys. What is left out is the library's own choice."""
    _require_enough_parameters(params, "crossover.segments" if segments else "crossover.stream", segments or stream)
    arguments = {"peers": peers, **messages}
    if (pool, pool_size, cut, segments) == ("latin", None, "size", None):
        if all_pairs and messages.get("in_flight") is None and needs_all_pairs(num_workers, peers):
            return arguments | {"all_pairs": True, "stream": stream, "seed": seed}
        # A model that has fewer parameters than segments gets fewer of those, unless it has several peers.
        if stream == 1 and (peers > 1 or count_parameters(params) >= topology.advised_pool_size(num_workers)):
            return arguments | {"seed": seed}
    segments_per_step = pool_size
    if segments:
        segments_per_step = max(1, segments // stream)
    elif pool_size is None and cut == "rows":
        segments_per_step = NUM_ROW_SEGMENTS
    num_rounds = pool_size or topology.advised_pool_size(num_workers, segments_per_step)
    permutations = POOLS[pool](num_workers, num_rounds, seed)
    segments_per_step = segments_per_step or num_rounds
    if num_parameters := count_parameters(params):
        segments_per_step = min(segments_per_step, num_parameters // stream)
    segmentation = CUTS[cut](segments or stream * segments_per_step)
    table = topology.stream(segmentation.num_segments, permutations.num_rounds, stream, seed=seed)
    arguments |= {"cut": segmentation, "table": table}
    if (pool, pool_size) == ("latin", None) and num_rounds < min(peers, num_workers - 1) and stream == 1:
        return arguments | {"seed": seed}  # the library draws enough shifts for all peers
    return arguments | {"pool": permutations}


def _gossip_preset(
    optimizer: optax.GradientTransformation,
    num_workers: int,
    params: PyTree,
    specs: PyTree,
    *,
    exchange: Exchange,
    reference_dtype: Any,
    **keys: Any,
) -> cj.Algorithm:
    """Build the exchange that `describe_gossip` has made of the keys."""
    if not exchange.overlap:
        _require_enough_parameters(params, "num_workers", topology.exponential(num_workers).num_rounds)
    all_pairs = keys.get("all_pairs", False) and num_workers <= MAX_ALL_PAIRS_WORKERS
    options: dict[str, Any] = {"all_pairs": all_pairs, "collective": keys.get("collective"), "specs": specs}
    return build_exchange(optimizer, exchange, reference_dtype=reference_dtype, **options)


def _crossover_phases(
    optimizer: optax.GradientTransformation, num_workers: int, params: PyTree, specs: PyTree, *, during: bool
) -> cj.Algorithm:
    """Build `crossover_sgd_phases`; with `during`, its exchange overlaps with the gradient computation."""
    _require_enough_parameters(params, "num_workers", topology.exponential(num_workers).num_rounds)
    mix = cj.multi_gossip(num_workers, rounds=1, wire=None, specs=specs)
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
    """Build Crossover-SGD as published, by default with one segment for each block of the model."""
    if segments is None:
        cut = cj.by_module(params, models.fine)
    else:
        _require_enough_parameters(params, "crossover_paper.segments", segments)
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
    **reference_options: Any,
) -> cj.Algorithm:
    """Build local steps with an outer momentum optimizer, whose exchange is an all-reduce or gossip."""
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
        _require_enough_parameters(params, "outer.every", every)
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
        _require_enough_parameters(params, "num_workers", topology.advised_pool_size(num_workers))
        exchange = cj.repeat(rounds, cj.crossover(num_workers, wire=wire, seed=seed, specs=specs))
    return cj.outer(optimizer, outer_optimizer, exchange, 1 if stream else every, overlap=overlap, **reference_options)


def _diloco(
    optimizer: optax.GradientTransformation,
    num_workers: int,
    params: PyTree,
    specs: PyTree,
    *,
    learning_rate: float,
    momentum: float,
    isotropic: bool,
    roles: Roles | None = None,
    **keys: Any,
) -> cj.Algorithm:
    """Build DiLoCo with its Nesterov outer optimizer from the keys of `config.diloco`."""
    del num_workers, params
    outer_optimizer = optax.sgd(learning_rate, momentum=momentum or None, nesterov=True)
    if keys["stream"] and keys["delay"] >= keys["every"]:
        raise ValueError(
            f"`config.diloco.delay` must be below `config.diloco.every` = {keys['every']}, got {keys['delay']}: lower "
            "it, or pass --config.diloco.stream=False."
        )
    if keys["stream"] and isotropic:
        raise ValueError(
            "`config.diloco.stream` cannot be combined with `config.diloco.isotropic`, got True: a segment has only a "
            "part of each matrix."
        )
    if keys["refuse_outliers"]:
        outer_optimizer = optax.chain(outer_optimizer, count_refusals())
    if isotropic:
        equalize = cj.equalize_singular_values(None if roles is None else matrix_axes(roles))
        outer_optimizer = optax.chain(equalize, outer_optimizer)
    return cj.diloco(optimizer, outer_optimizer, specs=specs, **keys)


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
    """Build NoLoCo, in which random pairs of workers exchange the whole model."""
    del params
    pool = baselines.pairs(num_workers, pool_size, seed)
    pair_specs = None if specs is None else (specs, specs)  # a message holds slow weights and pseudo-gradient
    return baselines.noloco(optimizer, cj.gossip(pool, cj.whole(), topology.cycle, specs=pair_specs), **own)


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
    """Build DES-LOC with gossip, where the paper averages over all workers."""
    del params
    mix = cj.repeat(rounds, cj.crossover(num_workers, wire=wire, seed=seed, specs=specs))
    return baselines.des_loc(optimizer, mix, **own)


def _always(_keys: Keys) -> bool:
    """Return True, whatever the algorithm's keys are."""
    return True


def _crossover_cycle(keys: Keys) -> tuple[int, int]:
    """Return two step counts for `crossover`: between exchanges, and until its traffic pattern repeats."""
    return keys["local_steps"], math.lcm(keys["local_steps"], keys["renew_every"] or 1)


def _outer_cycle(keys: Keys) -> tuple[int, int]:
    """Return two step counts for an outer optimizer: between exchanges, and until its traffic pattern repeats."""
    every = 1 if keys["stream"] else keys["every"]
    return every, every


ALGORITHMS: dict[str, AlgorithmDefinition] = {
    "alone": AlgorithmDefinition(
        lambda optimizer, n, params, specs: cj.mix_after(optimizer, cj.chain())
    ),  # nothing is sent
    "allreduce": AlgorithmDefinition(
        _allreduce,
        sends_gradients=True,
        agrees_every=lambda keys: 1,
    ),
    "local_sgd": AlgorithmDefinition(
        lambda optimizer, n, params, specs, **keys: cj.local_sgd(optimizer, specs=specs, **keys),
        cycle=lambda keys: (keys["local_steps"], keys["local_steps"]),
    ),
    "d_psgd": AlgorithmDefinition(
        lambda optimizer, n, params, specs: cj.d_psgd(optimizer, n, specs=specs), gossips=_always
    ),
    "sgp": AlgorithmDefinition(
        lambda optimizer, n, params, specs, **keys: cj.sgp(optimizer, n, specs=specs, **keys), gossips=_always
    ),
    "gossip": AlgorithmDefinition(graph_gossip, gossips=_always),
    "crossover": AlgorithmDefinition(
        _crossover,
        gossips=lambda keys: keys["local_steps"] == 1,
        sends_momentum=lambda keys: keys["momentum_rounds"] is not None,
        cycle=_crossover_cycle,
    ),
    "crossover_overlap": AlgorithmDefinition(_gossip_preset, gossips=_always),
    "crossover_phases": AlgorithmDefinition(_crossover_phases, gossips=_always),
    "multi_gossip": AlgorithmDefinition(_gossip_preset, gossips=_always),
    "crossover_paper": AlgorithmDefinition(_crossover_paper, gossips=_always),
    "outer": AlgorithmDefinition(_outer, acts_alone=True, cycle=_outer_cycle),
    "diloco": AlgorithmDefinition(
        _diloco,
        acts_alone=True,
        cycle=_outer_cycle,
        agrees_every=lambda keys: None if keys["stream"] else keys["every"],
        streams=lambda keys: keys["stream"],
    ),
    "noloco": AlgorithmDefinition(_noloco, acts_alone=True, cycle=lambda keys: (keys["every"], keys["every"])),
    "des_loc": AlgorithmDefinition(
        _des_loc,
        sends_momentum=lambda keys: True,
        cycle=lambda keys: (keys["every"], keys["every"] * math.lcm(keys["first_every"], keys["second_every"])),
    ),
}
