"""How long a step takes on given links, from latency and bandwidth: which algorithm, order and wire format pay off.

An exchange costs the latency α for each message that waits for another, and its bytes over the link's bandwidth (the
α–β model). The model ignores slow workers, congested switches, and the time of packing and coding.
"""

import math
import re
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

BYTES = {"float32": 4.0, "bfloat16": 2.0, "int8": 65 / 64}  # per parameter; int8 has a scale for every 256
ALL_BYTES = {**BYTES, "int4": 33 / 64}  # outer steps and parts of a model may also travel in int4
INT2_BYTES = 17 / 64  # only the mean of `diloco` does in int2
DILOCO_EVERY = 20  # steps; the default of `diloco`, which won on validation text: experiments/studies/README.md
BACKWARD = 2 / 3  # of a gradient's time, in which gradients of the last layers can already travel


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


def outer_ways(
    params: float, workers: int, compute: float, link: Link, inside: float = 0.0, every: Sequence[int] = (16, 64)
) -> list[Way]:
    """Ways to train that exchange only after every `every` steps, the fastest first; seconds and bytes are per step.

    An "overlapped" exchange overlaps with all these steps (`outer(..., overlap=True)` in a `period`). `ways` has none
    of these: they exchange less, which costs accuracy (docs/results.md). Raises `ValueError` for `every` < 1.
    """
    found, work = [], max(compute, (1 - BACKWARD) * compute + inside)
    for k in every:
        if k < 1:
            raise ValueError(f"`every` must be at least 1, got {k}.")
        sent, seconds = 2 * (workers - 1) / workers * 4 * params, allreduce_seconds(4 * params, workers, link)
        found.append(Way(f"DiLoCo, every {k}", "float32", sent / k, seconds, work + seconds / k))
        seconds = allreduce_seconds(INT2_BYTES * params, workers, link)
        found.append(Way(f"DiLoCo, every {k}", "int2", sent * INT2_BYTES / 4 / k, seconds, work + seconds / k))
        for wire, each in ALL_BYTES.items():
            sent, seconds = each * params, gossip_seconds(each * params, link)
            found.append(Way(f"gossip outer, every {k}", wire, sent / k, seconds, work + seconds / k))
            found.append(Way(f"gossip outer, every {k}, overlapped", wire, sent / k, seconds, max(work, seconds / k)))
    return sorted(found, key=lambda way: (way.step, way.sent))


def ways(params: float, workers: int, compute: float, link: Link, inside: float = 0.0) -> list[Way]:
    """All ways to train with `workers` workers and an exchange at every step, the fastest first. Times are in seconds.

    `inside` is the time to average gradients inside a worker, bucket by bucket beside the backward pass. AllReduce is
    listed twice: all at once after the gradient, and bucket by bucket, as good implementations do. "Streamed" mixes a
    part of the model per step (`stream`), if an exchange takes longer than a step: as fast, but slower to agree.
    Raises `ValueError` for fewer than two workers, for no parameters and for a time that is negative.
    """
    if workers < 2:
        raise ValueError(f"`workers` must be at least 2, got {workers}.")
    if params <= 0:
        raise ValueError(f"`params` must be positive, got {params:g}.")
    if compute < 0:
        raise ValueError(f"`compute` must not be negative, got {compute:g}.")
    # Transfers beside the backward pass can start when it starts; what comes after waits for the longer of both.
    forward = (1 - BACKWARD) * compute
    found, work = [], max(compute, forward + inside)
    for wire in ("float32", "bfloat16"):
        model = BYTES[wire] * params
        sent, seconds = 2 * (workers - 1) / workers * model, allreduce_seconds(model, workers, link)
        found.append(Way("allreduce", wire, sent, seconds, work + seconds))
        beside = max(compute, forward + inside + seconds)
        found.append(Way("allreduce, beside the backward pass", wire, sent, seconds, beside))
    for wire, each in BYTES.items():
        model = each * params
        for rounds in (1, 3) if wire == "int8" else (1,):
            name = "crossover" if rounds == 1 else f"crossover, {rounds} rounds"
            sent, seconds = rounds * model, gossip_seconds(model, link, rounds)
            found.append(Way(name, wire, sent, seconds, work + seconds))
            found.append(Way(f"{name}, during", wire, sent, seconds, max(work, seconds)))
        # If an exchange takes longer than the work of a step, each step sends only a part of the model.
        if work and (parts := math.ceil(gossip_seconds(model, link) / work)) > 1:
            name, seconds = f"crossover, streamed over {parts} steps", gossip_seconds(model / parts, link)
            found.append(Way(name, wire, model / parts, seconds, max(work, seconds)))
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
        return by_name["crossover, during"] < 0.95 * by_name["allreduce, beside the backward pass"]

    # Found by trying: steps are maxima of sums, and a formula would need a case for each order of their terms.
    rates = [rate for rate in RATES.tolist() if saves(rate)]
    return (rates[0], rates[-1]) if rates else None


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
    bytes per parameter in each of the `rounds`; then the members gather the whole. The link carries gradients beside
    the backward pass, then parameters.
    """
    found = []
    for members in (m for m in range(workers // 2, 0, -1) if workers % m == 0):
        averaging = allreduce_seconds(4 * params, members, link)  # 0 for one
        # After each round, members gather the group's model from their parts: half of an all-reduce.
        sending = (1 + rounds / 2) * averaging + gossip_seconds(each * params / members, link, rounds)
        step = max(compute, (1 - BACKWARD) * compute + inside + averaging, sending)
        found.append(Groups(workers // members, members, averaging, step))
    return found


class Advice(NamedTuple):
    """What to take, and why."""

    take: str  # the code to write
    gossiping: int  # how many workers gossip; 1: none, all average their gradients
    members: int  # of each gossiping worker
    wire: str
    step: float  # seconds
    reason: str

    @property
    def rounds(self) -> int:
        """Exchanges per step."""
        return MULTI_GOSSIP_ROUNDS if "multi_gossip(" in self.take else self._number_after("repeat(") or 1

    @property
    def stream(self) -> int:
        """Each step sends one of so many parts of the model."""
        return self._number_after("stream=") or 1

    @property
    def every(self) -> int | None:
        """Inner steps per outer step; None without outer steps."""
        return self._number_after("every=")

    @property
    def overlaps(self) -> bool:
        """Whether workers gossip during the gradient, not after the update."""
        return self.gossiping > 1 and self.every is None and not self.take.startswith("mix_after")

    @property
    def is_diloco(self) -> bool:
        """Whether outer steps take the mean of all workers, and do not gossip."""
        return self.take.startswith("diloco(")

    def _number_after(self, words: str) -> int | None:
        # These are no fields, because programs unpack an advice into its six.
        found = re.search(rf"{re.escape(words)}(\d+)", self.take)
        return int(found[1]) if found else None


STREAMS = (("int8", 2), ("int8", 3), ("int8", 4), ("int4", 4))  # no study sends a smaller part: docs/results.md
MANY = 32  # from so many workers on, one exchange per step costs accuracy: experiments/paper/README.md
MULTI_GOSSIP_ROUNDS = 3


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

    AllReduce changes nothing. Else as few workers as possible gossip, each made of members that average gradients over
    the same links; then the wire is as wide as possible. From 32 workers on, `multi_gossip` comes before one round in
    any wire. If none of these fits, each step sends a part of the model in int8, down to a quarter in int4, which may
    double the step. On still slower links all workers take outer steps, so often that they double the step.

    With `from_scratch`, which is for pretraining with Muon, `diloco` replaces both of these last resorts.
    With `in_groups=False` the workers stay as they are: all gossip, or none. `advised` makes the algorithm.
    With `overlap=False` every exchange follows its step and adds to its time, as on CPUs; workers stay as they are.
    It ignores memory and accuracy (docs/results.md). Raises `ValueError` as `ways` does, and without compute.

    >>> advice = recommend(25.6e6, 8, compute=0.2, link=Link(rate=1.25e9, latency=5e-5))
    >>> advice.take, advice.gossiping, advice.members
    ('mix_during(opt, crossover(2))', 2, 4)
    """
    if compute <= 0:
        raise ValueError(f"`compute` must be positive to hide an exchange behind, got {compute:g}.")
    if from_scratch:
        advice = recommend(params, workers, compute, link, inside, in_groups=in_groups, overlap=overlap)
        sends_whole_model = advice.stream == 1 and advice.every is None
        return advice if sends_whole_model else for_diloco(params, workers, compute, link, inside)
    found = {(way.name, way.wire): way for way in ways(params, workers, compute, link, inside)}
    if not overlap:
        return _recommend_after(params, workers, max(compute, (1 - BACKWARD) * compute + inside), link)
    allreduce = found["allreduce, beside the backward pass", "float32"].step
    work = max(compute, (1 - BACKWARD) * compute + inside)
    longest = 1.05 * work  # of a step in which an exchange is hidden
    if allreduce <= longest:
        return Advice("allreduce_sgd(opt)", 1, workers, "float32", allreduce, "An all-reduce hides behind compute.")
    reason = f"An all-reduce would make a step {allreduce / work:.3g} times as long as its compute"
    for i, (gossiping, members, *_) in enumerate(groups(params, workers, compute, link, inside)):
        if members > 1 and not in_groups:
            continue
        for wire, rounds in [("int8", MULTI_GOSSIP_ROUNDS)] * (gossiping >= MANY) + [(wire, 1) for wire in BYTES]:
            step = groups(params, workers, compute, link, inside, BYTES[wire], rounds)[i].step
            if step <= longest:
                mix = _mix_code(gossiping, wire, rounds)
                why = f"with {wire} messages" if rounds == 1 else "three in int8 are more accurate than one"
                who = f"{gossiping} workers are the fewest whose exchange hides" if in_groups else "gossip hides"
                reason += f"; {who}, {why}."
                return Advice(f"mix_during(opt, {mix})", gossiping, members, wire, step, reason)
    reason += ", and no exchange of a whole model hides"
    for wire, parts in STREAMS:
        step = max(work, gossip_seconds(ALL_BYTES[wire] * params / parts, link))
        if step <= (2 * work if (wire, parts) == STREAMS[-1] else longest):
            take = f"mix_during(opt, {_mix_code(workers, wire, parts=parts)})"
            return Advice(take, workers, 1, wire, step, f"{reason}: each step sends 1/{parts} of it.")
    return _outer_steps(params, workers, work, link, reason)


def for_diloco(params: float, workers: int, compute: float, link: Link, inside: float = 0.0) -> Advice:
    """`diloco` in int2, after 20 steps (10 from 32 workers on), or so many more that it at most doubles their time.

    >>> for_diloco(25.6e6, 8, compute=0.2, link=Link(rate=1.25e6, latency=0.05)).take
    'diloco(opt, every=49)'
    """
    work = max(compute, (1 - BACKWARD) * compute + inside)
    seconds = allreduce_seconds(INT2_BYTES * params, workers, link)
    fewest_steps = DILOCO_EVERY // 2 if workers >= MANY else DILOCO_EVERY  # many workers drift apart sooner
    every = max(fewest_steps, math.ceil(seconds / work))
    step = work + seconds / every
    reason = (
        f"A mean in two bits after every {every} steps sends 1/{every * 4 / INT2_BYTES:.0f} of an all-reduce's bytes, "
        f"and makes a step {step / work:.3g} times as long as its compute."
    )
    return Advice(f"diloco(opt, every={every})", workers, 1, "int2", step, reason)


def sent_in_a_run(params: float, workers: int, advice: Advice, steps: int, evaluations: int) -> dict[str, float]:
    """The bytes that a gossiping worker, or one of an AllReduce, sends in a run of the trainer, by purpose.

    The last of the `evaluations` takes an exact mean. On a narrow wire the others take it from differences in int8.
    Those of `diloco` need none, unless the run ends between two outer steps.

    >>> sent_in_a_run(100, 4, Advice("mix_after(opt, crossover(4))", 4, 1, "float32", 1.0, ""), 10, evaluations=3)
    {'exchange': 4000.0, 'evaluations': 1200.0, 'last mean': 600.0}
    """
    peers = workers if advice.gossiping == 1 else advice.gossiping
    ring = 2 * (peers - 1) / peers * params
    if advice.is_diloco:
        num_means, steps_left = divmod(steps, advice.every or 1)
        last_mean = ring * BYTES["float32"] if steps_left else 0.0
        return {"exchange": num_means * ring * INT2_BYTES, "evaluations": 0.0, "last mean": last_mean}
    if advice.gossiping == 1:
        exchange = steps * ring * BYTES["float32"]
    else:
        exchange = steps // (advice.every or 1) * advice.rounds * ALL_BYTES[advice.wire] * params / advice.stream
    early = ring * BYTES["float32" if advice.wire == "float32" else "int8"]
    return {"exchange": exchange, "evaluations": (evaluations - 1) * early, "last mean": ring * BYTES["float32"]}


def _recommend_after(params: float, workers: int, work: float, link: Link) -> Advice:
    allreduce = work + allreduce_seconds(4 * params, workers, link)
    if allreduce <= 1.05 * work:
        return Advice("allreduce_sgd(opt)", 1, workers, "float32", allreduce, "An all-reduce adds 5 % or less.")
    reason = f"An all-reduce would make a step {allreduce / work:.3g} times as long as its compute"
    candidates = [("int8", MULTI_GOSSIP_ROUNDS, 1)] if workers >= MANY else []
    candidates += [(wire, 1, 1) for wire in BYTES] + [(wire, 1, parts) for wire, parts in STREAMS]
    for wire, rounds, parts in candidates:
        step = work + gossip_seconds(ALL_BYTES[wire] * params / parts, link, rounds)
        if step <= (2 if (wire, parts) == STREAMS[-1] else 1.05) * work:
            amount = "the model" if parts == 1 else f"1/{parts} of the model"
            reason += f"; gossip of {amount} in {wire} makes it {step / work:.3g} times as long."
            return Advice(f"mix_after(opt, {_mix_code(workers, wire, rounds, parts)})", workers, 1, wire, step, reason)
    return _outer_steps(params, workers, work, link, f"{reason}, and any exchange at each step more than twice")


def _mix_code(workers: int, wire: str, rounds: int = 1, parts: int = 1) -> str:
    if rounds > 1:
        return f"multi_gossip({workers})"
    arguments = [str(workers)]
    if wire != "float32":
        arguments.append(f'wire="{wire}"')
    if parts > 1:
        arguments.append(f"stream={parts}")
    return f"crossover({', '.join(arguments)})"


def _outer_steps(params: float, workers: int, work: float, link: Link, reason: str) -> Advice:
    seconds = gossip_seconds(BYTES["int8"] * params, link)
    every = math.ceil(seconds / work)
    take = f'outer(opt, outer_opt, crossover({workers}, wire="int8"), every={every})'
    reason += f": one after every {every} steps takes as long as they do. It costs accuracy, see docs/algorithms.md."
    return Advice(take, workers, 1, "int8", work + seconds / every, reason)
