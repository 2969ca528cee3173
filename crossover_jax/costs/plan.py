"""How long a step takes on given links, from latency and bandwidth: which algorithm, order and wire format pay off.

An exchange costs the latency α for each message that waits for another, and its bytes over the link's bandwidth (the
α–β model). The model ignores slow workers, congested switches, and the time of packing and coding. It hides behind
compute only those messages that our programs, compiled for GPUs, start before the gradient as one collective.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from crossover_jax.topology.dense import MAX_ALL_PAIRS_WORKERS, needs_all_pairs

BYTES = {"float32": 4.0, "bfloat16": 2.0, "int8": 65 / 64}  # per parameter; int8 has a scale for every 256
ALL_BYTES = {**BYTES, "int4": 33 / 64}  # outer steps and parts of a model may also travel in int4
INT2_BYTES = 17 / 64  # only the mean of `diloco` does in int2
DILOCO_EVERY = 20  # steps; the default of `diloco`, which won on validation text: experiments/studies/README.md
DILOCO_DELAY = 2  # steps after which a streamed mean arrives, by default
BACKWARD = 2 / 3  # of a gradient's time, in which gradients of the last layers can already travel
IDEAL_ALLREDUCE = "allreduce, beside the backward pass"  # a reference: `allreduce_sgd` does not overlap
OVERLAP_PEERS = 3  # at once, in int8


def default_peers(num_workers: int) -> int:
    """Return to how many peers overlapped Crossover sends each segment by default.

    With eight workers one peer reaches the loss of three. With 32 it costs about 0.6 % of the loss.

    >>> default_peers(8), default_peers(9)
    (1, 3)
    """
    return 1 if num_workers <= 8 else OVERLAP_PEERS


class Link(NamedTuple):
    """A link of every worker, the same in both directions."""

    rate: float  # bandwidth in bytes per second
    latency: float  # seconds
    gap: float = 0.0  # seconds that a host needs for a message, however small: the g of the LogP model

    def __str__(self) -> str:
        return f"{8 * self.rate / 1e9:g} Gbit/s, {1e6 * self.latency:g} µs"


class Way(NamedTuple):
    """An algorithm with its order and wire format, and what it costs per step."""

    name: str
    wire: str
    sent: float  # bytes per worker and step
    transfer: float  # seconds of the exchange by itself
    step: float  # seconds of a step


def allreduce_seconds(num_bytes: float, workers: int, link: Link) -> float:
    """A lower bound for an all-reduce: the bytes of a ring, 2 (n − 1) / n, and log2 n messages that wait for another.

    >>> allreduce_seconds(100.0, 4, Link(rate=100.0, latency=0.25))
    2.0
    """
    # No all-reduce reaches both: a tree waits log2 n times but sends more, a ring sends less but waits 2 (n − 1) times.
    sending = 2 * (workers - 1) * max(num_bytes / workers / link.rate, link.gap)
    return math.ceil(math.log2(workers)) * link.latency + sending


def gossip_seconds(num_bytes: float, link: Link, rounds: int = 1, swaps: float = 0.0) -> float:
    """Rounds run one after the other, each with all segments together: the number of workers does not matter.

    `swaps` is the share of the bytes that two CPU hosts send each other by a bare permute, which takes twice as long.

    >>> gossip_seconds(100.0, Link(rate=100.0, latency=0.25), rounds=2)
    2.5
    """
    return rounds * (link.latency + max((1 + swaps) * num_bytes / link.rate, link.gap))


def _overlapped_step(work: float, transfer: float, workers: int, can_queue: bool = True) -> float:
    """Predict a step with gossip during it. Too many workers for one all-to-all send permutes, which queue.

    Compute waits for all but the last of these, and that one is too small a share to count.
    """
    return work + transfer if can_queue and workers > MAX_ALL_PAIRS_WORKERS else max(work, transfer)


def diloco_seconds(params: float, workers: int, link: Link) -> float:
    """The mean of so many parameters in int2: an all-to-all, whose messages wait for no other, and an all-gather.

    >>> diloco_seconds(64.0, 2, Link(rate=17.0, latency=0.25))
    1.5
    """
    return link.latency + allreduce_seconds(INT2_BYTES * params, workers, link)


def diloco_step(params: float, workers: int, work: float, link: Link, every: int, stream: bool, overlap: bool) -> float:
    """The mean seconds of a step of `diloco`, of which `work` are compute. Only a streamed exchange can overlap.

    Both forms send the same bytes, but the streamed one has its latencies in every step.
    """
    if not stream:
        return work + diloco_seconds(params, workers, link) / every
    seconds = diloco_seconds(params / every, workers, link)
    return max(work, seconds) if overlap else work + seconds


def outer_ways(
    params: float, workers: int, compute: float, link: Link, inside: float = 0.0, every: Sequence[int] = (16, 64)
) -> list[Way]:
    """Ways to train that exchange only after every `every` steps, the fastest first; seconds and bytes are per step.

    An "overlapped" exchange overlaps with all these steps (`outer(..., overlap=True)` in a `period`). `ways` has none
    of these: they exchange less, which costs accuracy (docs/results.md). Raises `ValueError` for `every` < 1.
    """
    found, work = [], compute + inside
    for k in every:
        if k < 1:
            raise ValueError(f"`every` must be at least 1, got {k}.")
        sent, seconds = 2 * (workers - 1) / workers * 4 * params, allreduce_seconds(4 * params, workers, link)
        found.append(Way(f"DiLoCo, every {k}", "float32", sent / k, seconds, work + seconds / k))
        for name, parts in ((f"DiLoCo, every {k}", 1), (f"DiLoCo, every {k}, streamed and overlapped", k)):
            step = diloco_step(params, workers, work, link, k, stream=parts > 1, overlap=True)
            seconds = diloco_seconds(params / parts, workers, link)
            found.append(Way(name, "int2", sent * INT2_BYTES / 4 / k, seconds, step))
        for wire, each in ALL_BYTES.items():
            sent, seconds = each * params, gossip_seconds(each * params, link)
            found.append(Way(f"gossip outer, every {k}", wire, sent / k, seconds, work + seconds / k))
            step = _overlapped_step(work, seconds / k, workers)
            found.append(Way(f"gossip outer, every {k}, overlapped", wire, sent / k, seconds, step))
    return sorted(found, key=lambda way: (way.step, way.sent))


def ways(
    params: float, workers: int, compute: float, link: Link, inside: float = 0.0, *, can_queue: bool = True
) -> list[Way]:
    """All ways to train with `workers` workers and an exchange at every step, the fastest first. Times are in seconds.

    `inside` is the time to average gradients inside a worker. AllReduce is listed twice: after the gradient, as
    `allreduce_sgd` does it, and for reference with perfect overlap, beside the backward pass. "Streamed" mixes a
    part of the model per step (`stream`), if an exchange takes longer than a step: as fast, but slower to agree.
    `can_queue=False` is for workers of one device, whose compute has no collective that could wait behind a message.
    Raises `ValueError` for fewer than two workers, for no parameters and for a time that is negative.
    """
    if workers < 2:
        raise ValueError(f"`workers` must be at least 2, got {workers}.")
    if params <= 0:
        raise ValueError(f"`params` must be positive, got {params:g}.")
    if compute < 0:
        raise ValueError(f"`compute` must not be negative, got {compute:g}.")
    # Transfers beside the backward pass can start when it starts.
    forward = (1 - BACKWARD) * compute
    found, work = [], compute + inside
    for wire in ("float32", "bfloat16"):
        model = BYTES[wire] * params
        sent, seconds = 2 * (workers - 1) / workers * model, allreduce_seconds(model, workers, link)
        found.append(Way("allreduce", wire, sent, seconds, work + seconds))
        beside = max(compute, forward + inside + seconds)
        found.append(Way(IDEAL_ALLREDUCE, wire, sent, seconds, beside))
    for wire, each in BYTES.items():
        model = each * params
        for rounds in (1, 3) if wire == "int8" else (1,):
            name = "crossover" if rounds == 1 else f"crossover, {rounds} rounds"
            sent, seconds = rounds * model, gossip_seconds(model, link, rounds)
            found.append(Way(name, wire, sent, seconds, work + seconds))
            first = seconds / rounds  # later rounds wait for the gradient
            step = _overlapped_step(work, first, workers, can_queue) + (seconds - first)
            found.append(Way(f"{name}, during", wire, sent, seconds, step))
        if wire == "int8" and (peers := min(OVERLAP_PEERS, workers - 1)) > 1:
            seconds = gossip_seconds(peers * model, link)
            step = _overlapped_step(work, seconds, workers, can_queue)
            found.append(Way(f"crossover, {peers} peers, during", wire, peers * model, seconds, step))
        # If an exchange takes longer than the work of a step, each step sends only a part of the model.
        if work and (parts := math.ceil(gossip_seconds(model, link) / work)) > 1:
            name, seconds = f"crossover, streamed over {parts} steps", gossip_seconds(model / parts, link)
            found.append(Way(name, wire, model / parts, seconds, _overlapped_step(work, seconds, workers, can_queue)))
    return sorted(found, key=lambda way: (way.step, way.sent))


RATES = np.geomspace(1e3, 1e14, 2201)  # bytes per second


def where_it_pays(
    params: float, workers: int, compute: float, link: Link, inside: float = 0.0
) -> tuple[float, float] | None:
    """The bandwidths, in bytes per second, between which float32 gossip saves 5 % of AllReduce's step; None: at none.

    This compares AllReduce beside the backward pass with gossip that mixes `during` the step. With two workers both
    send the same, so neither pays off on slow links. An end of `RATES` stands for all bandwidths beyond it.
    """

    def saves(rate: float) -> bool:
        found = ways(params, workers, compute, link._replace(rate=rate), inside)
        by_name = {way.name: way.step for way in found if way.wire == "float32"}
        return by_name["crossover, during"] < 0.95 * by_name[IDEAL_ALLREDUCE]

    # Found by trying: steps are maxima of sums, and a formula would need a case for each order of their terms.
    rates = [rate for rate in RATES.tolist() if saves(rate)]
    return (rates[0], rates[-1]) if rates else None


def slowest_link_for_diloco(
    params: float, workers: int, compute: float, link: Link, inside: float = 0.0, *, every: int, stream: bool
) -> float | None:
    """The least bytes per second at which `diloco` lengthens a step by at most 5 %; None: its latency alone does more.

    The streamed form overlaps with compute. Of `link`, only the rate is varied.
    """
    work = compute + inside
    for rate in RATES.tolist():
        if diloco_step(params, workers, work, link._replace(rate=rate), every, stream, overlap=True) <= HIDDEN * work:
            return rate
    return None


class Groups(NamedTuple):
    """Some gossiping workers, each of several members that average their gradients."""

    gossiping: int
    members: int
    averaging: float  # seconds, among members
    step: float  # seconds


def groups(
    params: float, workers: int, compute: float, link: Link, inside: float = 0.0, each: float = 4.0, rounds: int = 1
) -> list[Groups]:
    """Split the workers into groups: members average gradients, and the groups gossip (`during`) over the same links.

    One entry for each number of members that divides `workers`. Each member sends its part of the group's model, `each`
    bytes per parameter in each of the `rounds`; then the members gather the whole. Only the first round overlaps
    with compute.
    """
    found = []
    for members in (m for m in range(workers // 2, 0, -1) if workers % m == 0):
        averaging = allreduce_seconds(4 * params, members, link)  # 0 for one
        gathering = averaging / 2
        one_round = gossip_seconds(each * params / members, link)
        step = _overlapped_step(compute + inside, one_round, workers // members)
        step = step + (rounds - 1) * one_round + averaging + gathering
        found.append(Groups(workers // members, members, averaging, step))
    return found


class _AdviceFields(NamedTuple):
    take: str  # the code to write
    gossiping: int  # how many workers gossip; 1: none, all average their gradients
    members: int  # of each gossiping worker
    wire: str
    step: float  # seconds
    reason: str


class Advice(_AdviceFields):
    """What to take, and why. Programs unpack it into its six fields, so the settings of the exchange are attributes."""

    rounds: int  # exchanges per step
    stream: int  # each step sends one of so many parts of the model
    every: int | None  # inner steps per outer step; None without outer steps
    overlaps: bool  # whether messages travel during the gradient, not after the update
    is_diloco: bool  # whether outer steps take the mean of all workers, and do not gossip
    peers: int  # that get each segment at once
    ahead: bool  # whether messages carry a prediction of the update

    @classmethod
    def of(
        cls,
        gossiping: int,
        wire: str,
        step: float,
        reason: str,
        *,
        members: int = 1,
        rounds: int = 1,
        stream: int = 1,
        every: int | None = None,
        overlaps: bool = False,
        is_diloco: bool = False,
        peers: int = 1,
        ahead: bool = False,
    ) -> "Advice":
        """The advice to take these settings, with the code that spells them.

        >>> Advice.of(8, "int4", step=1.0, reason="", stream=4).take
        'mix_after(opt, crossover(8, wire="int4", stream=4))'
        """
        mix = _mix_code(gossiping, wire, rounds, stream, all_pairs=overlaps and needs_all_pairs(gossiping))
        if gossiping == 1:
            take = "allreduce_sgd(opt)" if wire == "float32" else f'allreduce_sgd(opt, wire="{wire}")'
        elif ahead:
            take = f'crossover_sgd(opt, {gossiping}, peers={peers}, wire="{wire}", overlap=True)'
        elif is_diloco:
            take = f"diloco(opt, every={every}{', stream=True' if stream > 1 else ''})"
        elif every is not None:
            take = f"outer(opt, outer_opt, {mix}, every={every})"
        else:
            take = f"{'mix_during' if overlaps else 'mix_after'}(opt, {mix})"
        advice = cls(take, gossiping, members, wire, step, reason)
        vars(advice).update(
            rounds=rounds, stream=stream, every=every, overlaps=overlaps, is_diloco=is_diloco, peers=peers, ahead=ahead
        )
        return advice


HIDDEN = 1.05  # an exchange counts as hidden if it makes a step at most so many times as long
DOUBLED = 2.0  # and a step may become so many times as long where sending less costs accuracy
TIE = 1.01  # the streamed `diloco` needs less memory, so it may take so many times as long as the blocking one
MANY = 32  # from so many workers on, one exchange per step costs accuracy: experiments/paper/README.md
MULTI_GOSSIP_ROUNDS = 3
STREAMS = (("int8", 2), ("int8", 3), ("int8", 4), ("int4", 4))  # no study sends a smaller part: docs/results.md


class _Gossip(NamedTuple):
    """A way to gossip at every step."""

    wire: str
    rounds: int = 1
    stream: int = 1
    max_slowdown: float = HIDDEN  # of a step; beyond it, the next choice is taken
    peers: int = 1
    ahead: bool = False


_LEAST_GOSSIP = _Gossip(STREAMS[-1][0], stream=STREAMS[-1][1], max_slowdown=DOUBLED)


def _gossip_choices(workers: int, *, overlap: bool, from_scratch: bool) -> list[_Gossip]:
    """What comes between AllReduce and outer steps, the most accurate first. docs/algorithms.md has the thresholds."""
    if overlap:  # of several rounds, only the first would hide
        three_models = _Gossip("int8", peers=min(OVERLAP_PEERS, workers - 1), ahead=True)
    else:
        three_models = _Gossip("int8", MULTI_GOSSIP_ROUNDS)
    for_many = [three_models] if workers >= MANY else []
    if from_scratch and overlap:
        return [three_models, _Gossip("int8", ahead=True)]
    if from_scratch:  # with few workers, three rounds take longer than one and reach no lower loss
        return [choice._replace(max_slowdown=DOUBLED) for choice in (*for_many, _Gossip("int8"))]
    whole_models = [_Gossip(wire) for wire in BYTES]
    parts = [_Gossip(wire, stream=stream) for wire, stream in STREAMS[:-1]]
    return [*for_many, *whole_models, *parts, _LEAST_GOSSIP]


def recommend(
    params: float,
    workers: int,
    compute: float,
    link: Link,
    inside: float = 0.0,
    *,
    in_groups: bool = True,
    overlap: bool = True,
    from_scratch: bool = False,
) -> Advice:
    """The algorithm that changes least among those whose step is at most 5 % longer than one without an exchange.

    AllReduce comes first, in float32 and then in bfloat16. Else workers gossip, on as wide a wire as possible; from 32
    workers on, with three peers in int8 before all others. If none of these fits, each step sends a part of the model
    in int8, down to a quarter in int4, which may double the step. On still slower links all workers take outer steps,
    so often that they double the step. Sending less saves no latency, so an earlier choice is taken instead if its
    step is within 5 % both of that advice's and of a step with an empty message.

    With `from_scratch`, for AdamW or Muon and random weights, AllReduce is followed by three peers in int8, one peer,
    and `diloco`. Each is taken where the messages of the one before it would take longer than compute.
    With `overlap=False` every exchange follows its step and adds to its time, as on CPUs. Three peers are then only
    for 32 workers or more. `in_groups` has no effect: `groups` wait for more bytes than AllReduce in bfloat16 does.
    Gossip of more than 128 workers never counts as overlapped, since its messages queue.
    `advised` makes the algorithm. It ignores memory. Raises `ValueError` as `ways` does, and without compute.

    >>> recommend(8e9, 8, compute=4.0, link=Link(rate=50e9 / 8, latency=5e-5), from_scratch=True).take
    'crossover_sgd(opt, 8, peers=3, wire="int8", overlap=True)'
    """
    del in_groups
    if compute <= 0:
        raise ValueError(f"`compute` must be positive to hide an exchange behind, got {compute:g}.")
    work = compute + inside
    allreduce = {way.wire: way.step for way in ways(params, workers, compute, link, inside) if way.name == "allreduce"}
    for wire in ("float32", "bfloat16"):
        if allreduce[wire] <= HIDDEN * work:
            return Advice.of(1, wire, allreduce[wire], f"An all-reduce in {wire} adds 5 % or less.", members=workers)
    reason = (
        f"An all-reduce in bfloat16 would make a step {allreduce['bfloat16'] / work:.3g} times as long as its compute"
    )

    gossip_overlaps = overlap and workers <= MAX_ALL_PAIRS_WORKERS
    choices = _gossip_choices(workers, overlap=gossip_overlaps, from_scratch=from_scratch)
    gossips = [_for_gossip(choice, params, workers, work, link, gossip_overlaps, reason) for choice in choices]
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

    reason = "Latency dominates: sending less than this all-reduce would save 5 % of a step or less."
    allreduces = [Advice.of(1, wire, allreduce[wire], reason, members=workers) for wire in ("float32", "bfloat16")]
    return _prefer_accuracy(advice, [*allreduces, *gossips], work, link, gossip_overlaps)


def _prefer_accuracy(advice: Advice, candidates: Sequence[Advice], work: float, link: Link, overlap: bool) -> Advice:
    """Return the first of the candidates before `advice` that latency makes nearly as fast, or else `advice`."""
    waiting = gossip_seconds(0.0, link)
    with_empty_message = max(work, waiting) if overlap else work + waiting
    # Within 5 % of the advice alone, a choice could add 10 % to a step by its bytes.
    longest = HIDDEN * min(advice.step, with_empty_message)
    return next((each for each in candidates if each == advice or each.step <= longest), advice)


def for_least_gossip(params: float, workers: int, compute: float, link: Link, *, overlap: bool = False) -> Advice:
    """The exchange at every step that sends least, however long it takes: the alternative to outer steps.

    Where latency dominates, it is the most accurate one that is within 5 % of a step with an empty message.

    >>> for_least_gossip(25.6e6, 8, compute=0.2, link=Link(rate=1.25e6, latency=0.05)).take
    'mix_after(opt, crossover(8, wire="int4", stream=4))'
    """
    reason = "No exchange at each step is much faster"
    overlap = overlap and workers <= MAX_ALL_PAIRS_WORKERS
    choices = _gossip_choices(workers, overlap=overlap, from_scratch=False)
    *others, least = (_for_gossip(choice, params, workers, compute, link, overlap, reason) for choice in choices)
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
    """`diloco` in int2, after 20 steps (10 from 32 workers on), or so many more that a mean takes no longer than they.

    It streams unless that is slower: with `overlap`, as on GPUs and TPUs, if the latencies outlast a step, and without
    it if they add 1 %. `every` and `stream` overrule these choices.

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


def sent_in_a_run(params: float, workers: int, advice: Advice, steps: int, evaluations: int) -> dict[str, float]:
    """The bytes that a gossiping worker, or one of an AllReduce, sends in a run of the trainer, by purpose.

    The last of the `evaluations` takes an exact mean. On a narrow wire the others take it from differences in int8.
    AllReduce needs none, and `diloco` only the last, if it streams or the run ends between two outer steps.

    >>> sent_in_a_run(100, 4, Advice.of(4, "float32", step=1.0, reason=""), steps=10, evaluations=3)
    {'exchange': 4000.0, 'evaluations': 1200.0, 'last mean': 600.0}
    """
    peers = workers if advice.gossiping == 1 else advice.gossiping
    ring = 2 * (peers - 1) / peers * params
    if advice.is_diloco:
        num_means, steps_left = divmod(steps, advice.every or 1)
        last_mean = ring * BYTES["float32"] if steps_left or advice.stream > 1 else 0.0
        if advice.stream > 1:
            num_means = steps / advice.stream
        return {"exchange": num_means * ring * INT2_BYTES, "evaluations": 0.0, "last mean": last_mean}
    if advice.gossiping == 1:
        return {"exchange": steps * ring * BYTES[advice.wire], "evaluations": 0.0, "last mean": 0.0}
    models = advice.rounds * advice.peers / advice.stream
    exchange = steps // (advice.every or 1) * models * ALL_BYTES[advice.wire] * params
    early = ring * BYTES["float32" if advice.wire == "float32" else "int8"]
    return {"exchange": exchange, "evaluations": (evaluations - 1) * early, "last mean": ring * BYTES["float32"]}


def _for_gossip(
    choice: _Gossip, params: float, workers: int, work: float, link: Link, overlap: bool, reason: str
) -> Advice:
    wire, rounds, stream, _, peers, ahead = choice
    seconds = gossip_seconds(peers * ALL_BYTES[wire] * params / stream, link, rounds)
    step = max(work, seconds) if overlap else work + seconds
    models = rounds * peers
    amount = f"{models} models" if models > 1 else f"1/{stream} of the model" if stream > 1 else "the model"
    reason += f"; gossip of {amount} in {wire} makes a step {step / work:.3g} times as long."
    return Advice.of(
        workers, wire, step, reason, rounds=rounds, stream=stream, overlaps=overlap, peers=peers, ahead=ahead
    )


def _mix_code(workers: int, wire: str, rounds: int, parts: int, *, all_pairs: bool) -> str:
    if rounds > 1:
        return f"multi_gossip({workers})"
    arguments = [str(workers)]
    if wire != "float32":
        arguments.append(f'wire="{wire}"')
    if parts > 1:
        arguments.append(f"stream={parts}")
    if all_pairs:
        arguments.append("all_pairs=True")
    return f"crossover({', '.join(arguments)})"
