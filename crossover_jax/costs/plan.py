"""Recommends an algorithm and a wire format for a model, a step time and a link.

Start at `recommend`. In all functions, `params` is the number of parameters, `compute` the seconds of a step without
communication, and `inside` the seconds to average gradients inside a worker. `work` is `compute + inside`. A wire
format is the number format of messages.

It is also `cj.plan`, and exports the predictions of `transfers` and `step_times`, on which the advice rests.
"""

import dataclasses
import itertools
import math
from collections.abc import Sequence
from typing import NamedTuple

from crossover_jax.costs.advice import Advice, format_call, sent_in_a_run
from crossover_jax.costs.description import (
    KINDS,
    Exchange,
    count_sent_bytes,
    default_gossip,
    default_peers,
    list_exact_means,
)
from crossover_jax.costs.exact_means import Shape, assume_shapes, default_rank
from crossover_jax.costs.extra_steps import predict_steps
from crossover_jax.costs.step_times import (
    ALLREDUCE_BUCKETS,
    BACKWARD,
    HIDDEN,
    IDEAL_ALLREDUCE,
    OVERLAP_PEERS,
    OVERLAPPED_ALLREDUCE,
    RATES,
    Groups,
    Way,
    diloco_step,
    groups,
    outer_ways,
    overlapped_allreduce_step,
    slowest_link_for_diloco,
    ways,
    where_it_pays,
)
from crossover_jax.costs.transfers import (
    ALL_BYTES,
    BYTES,
    INT2_BYTES,
    Link,
    allreduce_seconds,
    diloco_seconds,
    gossip_seconds,
)
from crossover_jax.topology.dense import MAX_ALL_PAIRS_WORKERS

__all__ = [
    "ALLREDUCE_BUCKETS",
    "ALL_BYTES",
    "BACKWARD",
    "BYTES",
    "DILOCO_DELAY",
    "DILOCO_EVERY",
    "HIDDEN",
    "IDEAL_ALLREDUCE",
    "INT2_BYTES",
    "MANY",
    "OVERLAPPED_ALLREDUCE",
    "OVERLAP_PEERS",
    "RATES",
    "STREAMS",
    "TIE",
    "Advice",
    "Exchange",
    "Groups",
    "Link",
    "Way",
    "allreduce_seconds",
    "default_gossip",
    "default_peers",
    "default_rank",
    "diloco_seconds",
    "diloco_step",
    "for_diloco",
    "gossip_seconds",
    "groups",
    "outer_ways",
    "overlapped_allreduce_step",
    "recommend",
    "sent_in_a_run",
    "slowest_link_for_diloco",
    "ways",
    "where_it_pays",
]

DILOCO_EVERY = 20  # the default period of `diloco`, with the best validation loss: experiments/studies/README.md
OUTER_EVERY = 16  # the default period of outer steps by gossip
DILOCO_DELAY = 2  # steps after which a streamed mean arrives, by default
TIE = 1.01  # times within this ratio count as equal, so that accuracy or memory decides
MANY = 32  # with this many workers or more, one exchange per step costs accuracy: experiments/paper/README.md
STREAMS = (1, 2, 4, 8, 16)  # the study has no longer one
LATENCY = 5e-5  # seconds, as inside a data centre, for a link of which only the bandwidth is known
OPTIMIZERS = ("adamw", "muon", "sgd")


class _Workload(NamedTuple):
    """All that the costs of an exchange depend on."""

    params: float
    compute: float
    link: Link
    shapes: Sequence[Shape]
    inside: float = 0.0
    micro_batches: int = 1
    optimizer: str = "sgd"

    @property
    def work(self) -> float:
        return self.compute + self.inside


def can_hide_gossip(num_workers: int) -> bool:
    """Return whether so many workers can send a step's messages as one collective. Further ones would queue."""
    return num_workers <= MAX_ALL_PAIRS_WORKERS


def recommend(
    params: float,
    workers: int,
    compute: float,
    link: Link,
    inside: float = 0.0,
    *,
    overlap: bool = True,
    from_scratch: bool = False,
    optimizer: str = "adamw",
    micro_batches: int | None = None,
    shapes: Sequence[Shape] | None = None,
    rank: int | None = None,
    stream: int | None = None,
    kinds: Sequence[str] = KINDS,
    int8_allreduce: bool = True,
) -> Advice:
    """Recommend the exchange that is predicted to reach a given loss soonest.

    AllReduce is taken if it adds at most 5 % to a step, in float32, bfloat16 or int8. Otherwise each candidate's step
    time is multiplied by the steps that it needs, over AllReduce's, which `Advice.steps` gives. Of those within 1 % of
    the least product, the one with the fewest steps wins. The candidates are:

    * AllReduce. Pass `micro_batches` for a run of the trainer, which can overlap it with the last of them.
    * `default_gossip` with streams from 1 to 16, at its default rank, at half of that, and pure. Its exact means block.
      Their bytes follow from the `shapes` of the leaves, or else from those of a typical model of this size.
    * Outer steps, with a period whose compute takes at least as long as their messages. They are those of `diloco` with
      `from_scratch`, for random weights, and AdamW or Muon. Otherwise they gossip.

    `rank` and `stream` are as in `crossover_adamw`, and fix those choices. `kinds` lists the values of `Exchange.kind`
    to consider, and `int8_allreduce=False` leaves that form out. `optimizer` is "adamw", "muon", or else "sgd".
    With `overlap=False` every exchange follows its step, as gossip of more than 128 workers always does.

    `advised` builds the algorithm. Memory is ignored. Raises `ValueError` as `ways` does, and without compute.

    >>> recommend(8e9, 8, compute=4.0, link=Link(rate=50e9 / 8, latency=5e-5), from_scratch=True).take
    'crossover_adamw(lr)'
    """
    if compute <= 0:
        raise ValueError(f"`compute` must be positive to hide an exchange behind, got {compute:g}.")
    if optimizer not in OPTIMIZERS:
        raise ValueError(
            f"`optimizer` must be one of {', '.join(OPTIMIZERS)}, got {optimizer!r}: sgd stands for others."
        )
    if not kinds or not set(kinds) <= set(KINDS):
        raise ValueError(f"`kinds` must list some of {', '.join(KINDS)}, got {kinds!r}.")
    shapes = shapes or assume_shapes(params)
    num_parts = 1 if micro_batches is None else micro_batches
    workload = _Workload(params, compute, link, shapes, inside, num_parts, optimizer)
    work = workload.work
    overlaps = (False, True) if overlap and micro_batches is not None else (False,)
    forms = [(wire, each) for each in overlaps for wire in ("float32", "bfloat16")] + [("int8", False)] * int8_allreduce
    allreduces = [_advise(Exchange("allreduce", workers, *form), workload) for form in forms]
    candidates = [*allreduces] if "allreduce" in kinds else []
    if hidden := [each for each in candidates if each.step <= HIDDEN * work]:
        return hidden[0]._replace(candidates=tuple(candidates))

    if "gossip" in kinds:
        half = default_rank(shapes, workers) // 2
        ranks = [rank] if rank is not None else [None, half, 0] if half else [None, 0]
        for each_rank, each_stream in itertools.product(ranks, STREAMS if stream is None else [stream]):
            hides = overlap and can_hide_gossip(workers)
            gossip = default_gossip(workers, overlap=hides, stream=each_stream, rank=each_rank)
            if from_scratch and each_rank == 0:  # deltas from random weights soon are as large as the weights
                gossip = dataclasses.replace(gossip, reference=None)
            candidates.append(_advise(gossip, workload))
    if "diloco" in kinds and ("outer" not in kinds or (from_scratch and optimizer != "sgd")):
        candidates.append(for_diloco(params, workers, compute, link, inside, overlap=overlap))
    elif "outer" in kinds:
        every = max(OUTER_EVERY, math.ceil(gossip_seconds(BYTES["int8"] * params, link) / work))
        candidates.append(_advise(Exchange("outer", workers, "int8", every=every, reference="initial"), workload))
    soonest = min(each.step * each.steps for each in candidates)
    advice = min((each for each in candidates if each.step * each.steps <= TIE * soonest), key=lambda each: each.steps)
    advice = advice._replace(candidates=tuple(candidates))
    if advice.exchange.kind == "allreduce":
        return advice._replace(reason=f"{advice.reason} What sends less would not reach the same loss sooner.")
    return advice._replace(reason=f"{min(allreduces, key=lambda each: each.step).reason} {advice.reason}")


def _advise(exchange: Exchange, workload: _Workload) -> Advice:
    """Derive the call and the costs of an exchange."""
    shapes, optimizer = workload.shapes, workload.optimizer
    step = _predict_step(exchange, workload)
    for num_bytes in list_exact_means(exchange, shapes, optimizer=optimizer):
        step += allreduce_seconds(num_bytes, exchange.num_workers, workload.link)
    sent = count_sent_bytes(exchange, workload.params, shapes, optimizer=optimizer)
    reason = f"{describe_exchange(exchange)} makes a step {step / workload.work:.3g} times as long as its compute."
    return Advice(
        exchange, format_call(exchange, optimizer=optimizer), step, sent, reason, predict_steps(exchange, shapes)
    )


def _predict_step(exchange: Exchange, workload: _Workload) -> float:
    """Predict the seconds of an average step, without the exact means."""
    params, compute, link, _, inside, micro_batches, _ = workload
    n, work = exchange.num_workers, workload.work
    if exchange.kind == "allreduce":
        form = OVERLAPPED_ALLREDUCE if exchange.overlap else "allreduce", exchange.wire
        all_ways = ways(params, n, compute, link, inside, micro_batches=micro_batches)
        return next(way.step for way in all_ways if (way.name, way.wire) == form)
    if exchange.kind == "diloco":
        return diloco_step(params, n, work, link, exchange.every, exchange.stream > 1, exchange.overlap)
    num_bytes = ALL_BYTES[exchange.wire or "float32"] * params / exchange.stream
    if exchange.overlap:
        return max(work, gossip_seconds(exchange.peers * num_bytes, link))
    return work + gossip_seconds(num_bytes, link, exchange.peers) / exchange.every


def describe_exchange(exchange: Exchange) -> str:
    """Name an exchange, for the start of a sentence."""
    peers, stream = exchange.peers, exchange.stream
    if exchange.kind == "allreduce":
        return f"An {'overlapped ' * exchange.overlap}all-reduce in {exchange.wire}"
    if exchange.kind != "gossip":
        return f"An exchange in {exchange.wire} after every {exchange.every} steps"
    amount = f"{peers} models" if peers > 1 else f"1/{stream} of the model" if stream > 1 else "the model"
    mean = ", with a low-rank mean," if exchange.rank != 0 else ", with shared statistics," * exchange.shares_moment
    return f"{'Overlapped' if exchange.overlap else 'Blocking'} gossip of {amount} in {exchange.wire}{mean}"


def for_diloco(
    params: float,
    workers: int,
    compute: float,
    link: Link,
    inside: float = 0.0,
    *,
    overlap: bool = False,
    every: int | None = None,
    stream: bool | None = None,
) -> Advice:
    """Recommend how often DiLoCo should synchronize on this link, and whether it should stream.

    The period is 20 steps, or 10 from 32 workers on. It is lengthened until the int2 average takes no longer than the
    period's compute.

    Streaming pays the latency at every step, and is chosen unless it is over 1 % slower than blocking. With `overlap`,
    as on GPUs and TPUs, that happens only if the latencies outlast a step. `every` and `stream` override these choices.

    >>> link = Link(rate=1.25e6, latency=0.01)
    >>> [for_diloco(25.6e6, 8, 0.2, link, overlap=overlap).take for overlap in (False, True)]
    ['diloco(opt, every=48)', 'diloco(opt, every=48, stream=True)']
    """
    work = compute + inside
    if every is None:
        fewest_steps = DILOCO_EVERY // 2 if workers >= MANY else DILOCO_EVERY  # many workers drift apart sooner
        every = max(fewest_steps, math.ceil(diloco_seconds(params, workers, link) / work))
    blocking, streamed = (diloco_step(params, workers, work, link, every, form, overlap) for form in (False, True))
    if stream is None:
        stream = every > DILOCO_DELAY and streamed <= TIE * blocking
    step, other = (streamed, blocking) if stream else (blocking, streamed)
    reason = (
        f"A mean in two bits after every {every} steps sends 1/{every * 4 / INT2_BYTES:.0f} of an all-reduce's bytes, "
        f"and makes a step {step / work:.3g} times as long as its compute ({'blocking' if stream else 'streamed'}: "
        f"{other / work:.3g})."
    )
    exchange = Exchange("diloco", workers, "int2", overlap and stream, stream=every if stream else 1, every=every)
    return _advise(exchange, _Workload(params, compute, link, assume_shapes(params), inside))._replace(reason=reason)
