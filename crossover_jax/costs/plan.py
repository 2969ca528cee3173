"""Recommends an algorithm and a wire format for a model, a step time and a link.

Start at `recommend`. In all functions, `params` is the number of parameters, `compute` the seconds of a step without
communication, and `inside` the seconds to average gradients inside a worker. `work` is `compute + inside`. A wire
format is the number format of messages.

It is also `cj.plan`, and exports the predictions of `transfers` and `step_times`, on which the advice rests.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

from crossover_jax.costs.advice import Advice, sent_in_a_run
from crossover_jax.costs.exact_means import FEWEST_FOR_MEAN, Shape, assume_shapes, default_rank, exact_means_seconds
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
    "MULTI_GOSSIP_ROUNDS",
    "OVERLAPPED_ALLREDUCE",
    "OVERLAP_PEERS",
    "RATES",
    "STREAMS",
    "TIE",
    "Advice",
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
MULTI_GOSSIP_ROUNDS = 3
# Pairs (wire, k) that send 1/k of the model per step. No study has tested a smaller part: docs/results.md.
STREAMS = (("int4", 4),)
GOSSIP_WIRE = "int8"


def default_peers(num_workers: int) -> int:
    """Return to how many peers pure gossip sends each segment in a step: at once with overlap, and otherwise in turn.

    Pure gossip has no exact mean beside it. With eight workers one peer reaches the loss of three. With 32 it costs 0.6
    to 1 % of the loss.

    >>> default_peers(8), default_peers(9)
    (1, 3)
    """
    return 1 if num_workers <= 8 else OVERLAP_PEERS


class _Gossip(NamedTuple):
    """The settings of a candidate algorithm that gossips at every step."""

    overlaps: bool
    peers: int = 1
    wire: str = GOSSIP_WIRE
    stream: int = 1
    max_slowdown: float = HIDDEN  # if step time / compute time exceeds this, the next candidate is tried
    rank: int | None = 0  # of the low-rank mean; None: `default_rank`
    measures: bool = False  # whether Adam measures its noise between the workers

    def as_advice(self, workers: int, step: float, reason: str) -> Advice:
        # Only the first of several rounds would overlap, so overlapped gossip sends to all its peers at once.
        peers, rounds = (self.peers, 1) if self.overlaps else (1, self.peers)
        form: dict[str, Any] = {"overlaps": self.overlaps, "ahead": self.overlaps, "stream": self.stream}
        form |= {"rank": self.rank, "measures": self.measures}
        return Advice.of(workers, self.wire, step, reason, peers=peers, rounds=rounds, **form)


def _choose_gossip(workers: int, rank: int | None, *, overlap: bool, from_scratch: bool = True) -> _Gossip:
    """Choose one peer with exact means beside it, or for a `rank` of 0 pure gossip."""
    if rank == 0:
        return _Gossip(overlap, default_peers(workers))
    needs_none = rank is None and (workers < FEWEST_FOR_MEAN or not from_scratch)  # fine-tuning gains little from it
    return _Gossip(overlap, rank=0 if needs_none else rank, measures=True)


def default_gossip(num_workers: int, *, overlap: bool = True, rank: int | None = None) -> Advice:
    """Return the gossip to take if the link is unknown. The advice has no step time.

    It is that of `crossover_adamw`, of the trainer between processes, and the first that `recommend` considers. The
    options are those of `crossover_adamw`.

    >>> default_gossip(16).take
    'with_low_rank_mean(crossover_sgd(opt, 16, peers=1, wire="int8", overlap=True))'
    >>> default_gossip(16, overlap=False, rank=0).take
    'mix_after(opt, multi_gossip(16, rounds=3, wire="int8"))'
    """
    choice = _choose_gossip(num_workers, rank, overlap=overlap)
    return choice.as_advice(num_workers, math.nan, "The link is unknown.")


def can_hide_gossip(num_workers: int) -> bool:
    """Return whether so many workers can send a step's messages as one collective. Further ones would queue."""
    return num_workers <= MAX_ALL_PAIRS_WORKERS


def _list_gossip_choices(workers: int, rank: int | None, *, overlap: bool, from_scratch: bool) -> list[_Gossip]:
    """List the gossip settings to consider where AllReduce is too slow, the most accurate first.

    Blocking gossip leads, because overlap delays the mixing of each update, which causes most of its loss. Pure gossip
    comes last, for links on which the exact means would block for too long.
    """
    # The next choice from scratch is `diloco`, whose loss is worth a slower step to avoid.
    max_slowdown = DOUBLED if from_scratch and not overlap else HIDDEN
    default = _choose_gossip(workers, rank, overlap=False, from_scratch=from_scratch)
    with_mean = max_slowdown if default.rank == 0 else max(max_slowdown, WITH_MEAN)
    choices = [default, default._replace(overlaps=overlap, max_slowdown=with_mean)]
    choices += [_Gossip(overlap, peers, max_slowdown=max_slowdown) for peers in (default_peers(workers), 1)]
    if from_scratch:
        return choices
    return choices + [_Gossip(overlap, 1, wire, stream, DOUBLED) for wire, stream in STREAMS]


def recommend(
    params: float,
    workers: int,
    compute: float,
    link: Link,
    inside: float = 0.0,
    *,
    overlap: bool = True,
    from_scratch: bool = False,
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

    With `from_scratch`, for AdamW or Muon and random weights, one peer is followed by `diloco`, where its messages
    would take longer than compute. With `overlap=False` every exchange follows its step and adds to its time.
    Gossip of more than 128 workers never counts as overlapped, since its messages queue.
    Memory is ignored. Raises `ValueError` as `ways` does, and without compute.

    >>> recommend(8e9, 8, compute=4.0, link=Link(rate=50e9 / 8, latency=5e-5), from_scratch=True).take
    'with_low_rank_mean(crossover_sgd(opt, 8, peers=1, wire="int8", overlap=True))'
    """
    if compute <= 0:
        raise ValueError(f"`compute` must be positive to hide an exchange behind, got {compute:g}.")
    work = compute + inside
    allreduces = _list_allreduces(params, workers, compute, link, inside, micro_batches if overlap else None)
    allreduces = [way for way in allreduces if int8_allreduce or way.wire != "int8"]
    for way in allreduces:
        if way.step <= HIDDEN * work:
            return _advise_allreduce(way, workers, f"{_describe_allreduce(way)} adds 5 % or less.")
    fastest = min(allreduces, key=lambda way: (way.step, way.sent))
    reason = f"{_describe_allreduce(fastest)} would make a step {fastest.step / work:.3g} times as long as its compute"

    gossip_overlaps = overlap and can_hide_gossip(workers)
    choices = _list_gossip_choices(workers, rank, overlap=gossip_overlaps, from_scratch=from_scratch)
    gossips = [_advise_gossip(choice, params, workers, work, link, reason, shapes) for choice in choices]
    fitting = [each for choice, each in zip(choices, gossips, strict=True) if each.step <= choice.max_slowdown * work]
    if fitting:
        advice = fitting[0]
    elif from_scratch:
        advice = for_diloco(params, workers, compute, link, inside, overlap=overlap)
    else:
        seconds = gossip_seconds(BYTES["int8"] * params, link)
        every = math.ceil(seconds / work)
        reason += (
            f", and any exchange at each step more than twice: one after every {every} steps takes as long as they do. "
            "It costs accuracy, see docs/algorithms.md."
        )
        advice = Advice.of(workers, "int8", work + seconds / every, reason, every=every)

    if int8_allreduce and allreduces[-1].step <= advice.step:
        advice = _advise_allreduce(
            allreduces[-1], workers, "An all-reduce in int8 is as fast as gossip, and costs no loss."
        )

    reason = "Latency dominates: sending less than this all-reduce would save 5 % of a step or less."
    allreduce_advice = [_advise_allreduce(way, workers, reason) for way in allreduces]
    return _prefer_accuracy(advice, [*allreduce_advice, *gossips], work, link, gossip_overlaps)


def _list_allreduces(
    params: float, workers: int, compute: float, link: Link, inside: float, micro_batches: int | None
) -> list[Way]:
    """List the forms of AllReduce in the order of preference; without `micro_batches`, only the blocking ones."""
    names = ["allreduce"] if micro_batches is None else ["allreduce", OVERLAPPED_ALLREDUCE]
    all_ways = ways(params, workers, compute, link, inside, micro_batches=1 if micro_batches is None else micro_batches)
    by_form = {(way.name, way.wire): way for way in all_ways}
    return [*(by_form[name, wire] for name in names for wire in ("float32", "bfloat16")), by_form["allreduce", "int8"]]


def _advise_allreduce(way: Way, workers: int, reason: str) -> Advice:
    """Turn the prediction for a form of AllReduce into an `Advice`."""
    return Advice.of(1, way.wire, way.step, reason, members=workers, overlaps=way.name == OVERLAPPED_ALLREDUCE)


def _describe_allreduce(way: Way) -> str:
    """Name a form of AllReduce, for the start of a sentence."""
    return f"An {'overlapped ' if way.name == OVERLAPPED_ALLREDUCE else ''}all-reduce in {way.wire}"


def _prefer_accuracy(advice: Advice, candidates: Sequence[Advice], work: float, link: Link, overlap: bool) -> Advice:
    """Replace `advice` by a more accurate candidate if latency makes that nearly as fast."""
    latency = gossip_seconds(0.0, link)
    with_empty_message = max(work, latency) if overlap else work + latency
    # The advice may itself add 5 % to a step. Comparing only with it would let a candidate's bytes add 10 %.
    max_step = HIDDEN * min(advice.step, with_empty_message)
    return next((each for each in candidates if each == advice or each.step <= max_step), advice)


def for_least_gossip(params: float, workers: int, compute: float, link: Link, *, overlap: bool = False) -> Advice:
    """Recommend the gossip that sends the fewest bytes while still communicating at every step.

    This is the alternative to outer steps, however long it takes.

    Where latency dominates, it is the most accurate one that is within 5 % of a step with an empty message.

    >>> for_least_gossip(25.6e6, 8, compute=0.2, link=Link(rate=1.25e6, latency=0.05)).take
    'mix_after(opt, crossover(8, wire="int4", stream=4))'
    """
    reason = "No exchange at each step is much faster"
    overlap = overlap and can_hide_gossip(workers)
    choices = _list_gossip_choices(workers, 0, overlap=overlap, from_scratch=False)
    *others, least = (_advise_gossip(choice, params, workers, compute, link, reason) for choice in choices)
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
    parts = every if stream else 1
    return Advice.of(workers, "int2", step, reason, stream=parts, every=every, overlaps=stream, is_diloco=True)


def _advise_gossip(
    choice: _Gossip,
    params: float,
    workers: int,
    work: float,
    link: Link,
    reason: str,
    shapes: Sequence[Shape] | None = None,
) -> Advice:
    """Predict the step time of one gossip setting, and return it as an `Advice`."""
    overlaps, peers, wire, stream, _, rank, measures = choice
    num_bytes = ALL_BYTES[wire] * params / stream
    if overlaps:
        step = max(work, gossip_seconds(peers * num_bytes, link))
    else:
        step = work + gossip_seconds(num_bytes, link, peers)
    step += exact_means_seconds(shapes or assume_shapes(params), workers, link, rank, measures)
    amount = f"{peers} models" if peers > 1 else f"1/{stream} of the model" if stream > 1 else "the model"
    form = "overlapped" if overlaps else "blocking"
    mean = "" if rank == 0 else ", with a low-rank mean,"
    reason += f"; {form} gossip of {amount} in {wire}{mean} makes a step {step / work:.3g} times as long."
    return choice.as_advice(workers, step, reason)
