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
from crossover_jax.costs.description import Exchange, count_sent_bytes, default_gossip, default_peers, list_exact_means
from crossover_jax.costs.exact_means import Shape, assume_shapes, default_rank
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
    "DOUBLED",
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
    "for_least_gossip",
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
DILOCO_DELAY = 2  # steps after which a streamed mean arrives, by default
DOUBLED = 2.0  # the accepted slowdown of a step where sending less would cost accuracy
WITH_MEAN = 1.15  # the accepted slowdown with the low-rank mean, without which the same loss takes as many more steps
TIE = 1.01  # the accepted slowdown of streamed `diloco` against blocking, since streaming needs less memory
MANY = 32  # with this many workers or more, one exchange per step costs accuracy: experiments/paper/README.md
# Pairs (wire, k) that send 1/k of the model per step. No study has tested a smaller part: docs/results.md.
STREAMS = (("int4", 4),)
LATENCY = 5e-5  # seconds, as inside a data centre, for a link of which only the bandwidth is known
OPTIMIZERS = ("adamw", "muon", "sgd")


class _Workload(NamedTuple):
    """All that the costs of an exchange depend on."""

    params: float
    compute: float
    link: Link
    inside: float = 0.0
    micro_batches: int = 1
    shapes: Sequence[Shape] | None = None
    has_adam: bool = False

    @property
    def work(self) -> float:
        return self.compute + self.inside


def can_hide_gossip(num_workers: int) -> bool:
    """Return whether so many workers can send a step's messages as one collective. Further ones would queue."""
    return num_workers <= MAX_ALL_PAIRS_WORKERS


def _list_gossip_choices(
    workers: int, rank: int | None, *, overlap: bool, from_scratch: bool, has_diloco: bool
) -> list[tuple[Exchange, float]]:
    """List the gossip to consider where AllReduce is too slow, the most accurate first, with the slowdown it is worth.

    Blocking gossip leads, because overlap delays the mixing of each update, which causes most of its loss. Pure gossip
    comes last, for links on which the exact means would block for too long.
    """
    max_slowdown = DOUBLED if has_diloco and not overlap else HIDDEN  # the loss of `diloco` is worth a slower step
    default = default_gossip(workers, overlap=overlap, rank=rank)
    pure = default_gossip(workers, overlap=overlap, rank=0)
    if from_scratch:  # deltas from random weights soon are as large as the weights
        pure = dataclasses.replace(pure, reference=None)
    default = pure if rank == 0 else default
    choices = [
        (dataclasses.replace(default, overlap=False), HIDDEN),
        (default, max_slowdown if default.rank == 0 else max(max_slowdown, WITH_MEAN)),
        (pure, max_slowdown),
        (dataclasses.replace(pure, peers=1), max_slowdown),
    ]
    # int4 is too coarse for whole weights, and exact averages for evaluation would dominate so small an exchange.
    streams = [Exchange("gossip", workers, wire, overlap, stream=k, reference="initial") for wire, k in STREAMS]
    return choices if has_diloco else choices + [(exchange, DOUBLED) for exchange in streams]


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
    int8_allreduce: bool = True,
) -> Advice:
    """Recommend the most accurate algorithm whose communication adds at most 5 % to a step.

    The first choice is AllReduce, in float32, bfloat16 and int8. Next is `default_gossip`, blocking and then
    overlapped, and then pure gossip, down to one peer. Then each step sends a quarter of the model in int4, which may
    double the step time. On still slower links, workers take outer steps, with a period at which communication takes as
    long as compute. AllReduce in int8 costs no loss, and so also replaces any choice that is not faster;
    `int8_allreduce=False` leaves it out.

    The exact means of `default_gossip` block, and with the low-rank one a step may take 15 % longer. Their bytes follow
    from the `shapes` of the leaves, or else from those of a typical model of this size. `rank` is as in
    `crossover_adamw`: 0 considers only pure gossip.

    Sending less saves no latency. So an earlier choice wins if its step time is within 5 % both of the selected
    choice's and of a step with an empty message.

    Pass `micro_batches` for a run of the trainer, which can overlap AllReduce with the last of them. That form then
    comes between blocking AllReduce and gossip. `advised` makes the algorithm of any other advice.

    `optimizer` is "adamw", "muon", or "sgd" for any other. With `from_scratch`, for random weights, and AdamW or Muon,
    one peer is followed by `diloco`, where its messages would take longer than compute. With `overlap=False` every
    exchange follows its step and adds to its time.
    Gossip of more than 128 workers never counts as overlapped, since its messages queue.
    Memory is ignored. Raises `ValueError` as `ways` does, and without compute.

    >>> recommend(8e9, 8, compute=4.0, link=Link(rate=50e9 / 8, latency=5e-5), from_scratch=True).take
    'crossover_adamw(lr)'
    """
    if compute <= 0:
        raise ValueError(f"`compute` must be positive to hide an exchange behind, got {compute:g}.")
    if optimizer not in OPTIMIZERS:
        raise ValueError(
            f"`optimizer` must be one of {', '.join(OPTIMIZERS)}, got {optimizer!r}: sgd stands for others."
        )
    has_adam, has_diloco = optimizer == "adamw", from_scratch and optimizer != "sgd"
    workload = _Workload(params, compute, link, inside, 1 if micro_batches is None else micro_batches, shapes, has_adam)
    work = workload.work
    overlaps = (False, True) if overlap and micro_batches is not None else (False,)
    forms = [(wire, each) for each in overlaps for wire in ("float32", "bfloat16")] + [("int8", False)] * int8_allreduce
    allreduces = [_advise(Exchange("allreduce", workers, *form), workload) for form in forms]
    for each in allreduces:
        if each.step <= HIDDEN * work:
            return each._replace(reason=f"{_describe_allreduce(each.exchange)} adds 5 % or less.")
    fastest = min(allreduces, key=lambda each: (each.step, each.sent))
    slowdown = fastest.step / work
    reason = f"{_describe_allreduce(fastest.exchange)} would make a step {slowdown:.3g} times as long as its compute"

    hides = overlap and can_hide_gossip(workers)
    choices = _list_gossip_choices(workers, rank, overlap=hides, from_scratch=from_scratch, has_diloco=has_diloco)
    gossips = [_advise_gossip(exchange, workload, reason) for exchange, _ in choices]
    fitting = [each for each, (_, limit) in zip(gossips, choices, strict=True) if each.step <= limit * work]
    if fitting:
        advice = fitting[0]
    elif has_diloco:
        advice = for_diloco(params, workers, compute, link, inside, overlap=overlap)
    else:
        every = math.ceil(gossip_seconds(BYTES["int8"] * params, link) / work)
        reason += (
            f", and any exchange at each step more than twice: one after every {every} steps takes as long as they do. "
            "It costs accuracy, see docs/algorithms.md."
        )
        advice = _advise(Exchange("outer", workers, "int8", every=every, reference="initial"), workload, reason)

    if int8_allreduce and allreduces[-1].step <= advice.step:
        advice = allreduces[-1]._replace(reason="An all-reduce in int8 is as fast as gossip, and costs no loss.")

    reason = "Latency dominates: sending less than this all-reduce would save 5 % of a step or less."
    candidates = [*(each._replace(reason=reason) for each in allreduces), *gossips]
    return _prefer_accuracy(advice, candidates, work, link, hides)


def _advise(exchange: Exchange, workload: _Workload, reason: str = "") -> Advice:
    """Derive the call, the step time and the bytes of an exchange."""
    shapes, has_adam = workload.shapes or assume_shapes(workload.params), workload.has_adam
    step = _predict_step(exchange, workload)
    for num_bytes in list_exact_means(exchange, shapes, has_adam=has_adam):
        step += allreduce_seconds(num_bytes, exchange.num_workers, workload.link)
    sent = count_sent_bytes(exchange, workload.params, shapes, has_adam=has_adam)
    return Advice(exchange, format_call(exchange, has_adam=has_adam), step, sent, reason)


def _predict_step(exchange: Exchange, workload: _Workload) -> float:
    """Predict the seconds of an average step, without the exact means."""
    params, compute, link, inside, micro_batches, *_ = workload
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


def _advise_gossip(exchange: Exchange, workload: _Workload, reason: str) -> Advice:
    """Advise gossip at every step, and end the `reason` with its slowdown."""
    advice, peers, stream = _advise(exchange, workload), exchange.peers, exchange.stream
    amount = f"{peers} models" if peers > 1 else f"1/{stream} of the model" if stream > 1 else "the model"
    form = f"{'overlapped' if exchange.overlap else 'blocking'} gossip of {amount} in {exchange.wire}"
    mean = "" if exchange.rank == 0 else ", with a low-rank mean,"
    slowdown = advice.step / workload.work
    return advice._replace(reason=f"{reason}; {form}{mean} makes a step {slowdown:.3g} times as long.")


def _describe_allreduce(exchange: Exchange) -> str:
    """Name a form of AllReduce, for the start of a sentence."""
    return f"An {'overlapped ' * exchange.overlap}all-reduce in {exchange.wire}"


def _prefer_accuracy(advice: Advice, candidates: Sequence[Advice], work: float, link: Link, overlap: bool) -> Advice:
    """Replace `advice` by a more accurate candidate if latency makes that nearly as fast."""
    latency = gossip_seconds(0.0, link)
    with_empty_message = max(work, latency) if overlap else work + latency
    # The advice may itself add 5 % to a step. Comparing only with it would let a candidate's bytes add 10 %.
    max_step = HIDDEN * min(advice.step, with_empty_message)
    earlier = itertools.takewhile(lambda each: each.exchange != advice.exchange, candidates)
    return next((each for each in earlier if each.step <= max_step), advice)


def for_least_gossip(params: float, workers: int, compute: float, link: Link, *, overlap: bool = False) -> Advice:
    """Recommend the gossip that sends the fewest bytes while still communicating at every step.

    This is the alternative to outer steps, however long it takes.

    Where latency dominates, it is the most accurate one that is within 5 % of a step with an empty message.

    >>> exchange = for_least_gossip(25.6e6, 8, compute=0.2, link=Link(rate=1.25e6, latency=0.05)).exchange
    >>> exchange.wire, exchange.stream
    ('int4', 4)
    """
    reason = "No exchange at each step is much faster"
    overlap = overlap and can_hide_gossip(workers)
    choices = _list_gossip_choices(workers, 0, overlap=overlap, from_scratch=False, has_diloco=False)
    *others, least = (_advise_gossip(exchange, _Workload(params, compute, link), reason) for exchange, _ in choices)
    return _prefer_accuracy(least, others, compute, link, overlap)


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
    return _advise(exchange, _Workload(params, compute, link, inside), reason)
