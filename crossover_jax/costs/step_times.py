"""Predicts the step time of each algorithm on a given link.

A `Way` is the prediction for one algorithm. In all functions, `params` is the number of parameters, `compute` the
seconds of a step without communication, and `inside` the seconds to average gradients inside a worker. `work` is
`compute + inside`. "during" in an algorithm's name means that it communicates while the gradient is computed.

A message counts as hidden behind compute only if our programs, compiled for GPUs, overlap it.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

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

BACKWARD = 2 / 3  # the backward pass's fraction of the compute; only then can gradients already be sent
IDEAL_ALLREDUCE = "allreduce, beside the backward pass"  # a lower bound for any trainer, which none reaches
OVERLAPPED_ALLREDUCE = "allreduce, overlapped"  # the trainer's `allreduce.overlap`
# The fraction of AllReduce's bytes that overlap in a compiled 8B decoder: all but the embedding and the first layer.
OVERLAPPING_SHARE = 0.9
ALLREDUCE_BUCKETS = 32  # overlapped AllReduce pays the latency once per layer, and that decoder has 32
OVERLAP_PEERS = 3  # the peers to which overlapped gossip sends int8 messages at once
HIDDEN = 1.05  # an exchange counts as hidden if it slows a step down by at most this factor
RATES = np.geomspace(1e3, 1e14, 2201)  # the bandwidths that searches try, in bytes per second


class Way(NamedTuple):
    """The predicted bytes and seconds per step of one algorithm with one wire format."""

    name: str
    wire: str
    sent: float  # bytes per worker and step
    transfer: float  # seconds of the exchange by itself
    step: float  # seconds of a step


def _overlapped_gossip_step(work: float, transfer: float, workers: int, can_queue: bool = True) -> float:
    """Predict the seconds of a step whose gossip overlaps with its compute.

    With too many workers for one all-to-all, gossip uses permutes, which run one after another. Compute waits for all
    but the last of them, so the overlap is negligible.
    """
    return work + transfer if can_queue and workers > MAX_ALL_PAIRS_WORKERS else max(work, transfer)


def overlapped_allreduce_step(compute: float, transfer: float, micro_batches: int) -> float:
    """Predict the seconds of a step whose all-reduce overlaps with the backward pass of the last micro-batch.

    >>> overlapped_allreduce_step(compute=6.0, transfer=3.0, micro_batches=4)
    8.0
    """
    last_backward_pass = BACKWARD * compute / micro_batches
    return compute + transfer - min(OVERLAPPING_SHARE * transfer, last_backward_pass)


def diloco_step(params: float, workers: int, work: float, link: Link, every: int, stream: bool, overlap: bool) -> float:
    """Predict the average seconds of a DiLoCo step that computes for `work` seconds.

    Only a streamed exchange can overlap.

    Both forms send the same bytes, but the streamed one has its latencies in every step.
    """
    if not stream:
        return work + diloco_seconds(params, workers, link) / every
    seconds = diloco_seconds(params / every, workers, link)
    return max(work, seconds) if overlap else work + seconds


def ways(
    params: float,
    workers: int,
    compute: float,
    link: Link,
    inside: float = 0.0,
    *,
    can_queue: bool = True,
    micro_batches: int = 1,
) -> list[Way]:
    """Predict the bytes and seconds of each algorithm that communicates at every step, the fastest first.

    `inside` is the time to average gradients inside a worker. AllReduce is listed three times: blocking, as in
    `allreduce_sgd`; "overlapped" with the last of the `micro_batches`, as the trainer can; and "beside the backward
    pass", a lower bound in which all bytes overlap with all backward passes. "Streamed" mixes a
    part of the model per step (`stream`), if an exchange takes longer than a step: as fast, but slower to agree.
    `can_queue=False` is for workers of one device, whose compute has no collective that could wait behind a message.
    Raises `ValueError` for fewer than two workers, for no parameters or micro-batches, and for a negative time.
    """
    if workers < 2:
        raise ValueError(f"`workers` must be at least 2, got {workers}.")
    if params <= 0:
        raise ValueError(f"`params` must be positive, got {params:g}.")
    if compute < 0:
        raise ValueError(f"`compute` must not be negative, got {compute:g}.")
    if micro_batches < 1:
        raise ValueError(f"`micro_batches` must be at least 1, got {micro_batches}.")
    # Gradients can be sent only after the forward pass.
    forward = (1 - BACKWARD) * compute
    predictions, work = [], compute + inside
    for wire, bytes_per_param in BYTES.items():
        model_bytes = bytes_per_param * params
        sent, seconds = 2 * (workers - 1) / workers * model_bytes, allreduce_seconds(model_bytes, workers, link)
        predictions.append(Way("allreduce", wire, sent, seconds, work + seconds))
        if wire == "int8":  # it is sent in two collectives, and always blocks
            continue
        ideal_step = max(compute, forward + inside + seconds)
        predictions.append(Way(IDEAL_ALLREDUCE, wire, sent, seconds, ideal_step))
        seconds = ALLREDUCE_BUCKETS * allreduce_seconds(model_bytes / ALLREDUCE_BUCKETS, workers, link)
        step = inside + overlapped_allreduce_step(compute, seconds, micro_batches)
        predictions.append(Way(OVERLAPPED_ALLREDUCE, wire, sent, seconds, step))
    for wire, bytes_per_param in BYTES.items():
        model_bytes = bytes_per_param * params
        for rounds in (1, 3) if wire == "int8" else (1,):
            name = "crossover" if rounds == 1 else f"crossover, {rounds} rounds"
            sent, seconds = rounds * model_bytes, gossip_seconds(model_bytes, link, rounds)
            predictions.append(Way(name, wire, sent, seconds, work + seconds))
            first_round = seconds / rounds  # later rounds wait for the gradient
            step = _overlapped_gossip_step(work, first_round, workers, can_queue) + (seconds - first_round)
            predictions.append(Way(f"{name}, during", wire, sent, seconds, step))
        if wire == "int8" and (peers := min(OVERLAP_PEERS, workers - 1)) > 1:
            seconds = gossip_seconds(peers * model_bytes, link)
            step = _overlapped_gossip_step(work, seconds, workers, can_queue)
            predictions.append(Way(f"crossover, {peers} peers, during", wire, peers * model_bytes, seconds, step))
        # If an exchange takes longer than the work of a step, each step sends only a part of the model.
        if work and (parts := math.ceil(gossip_seconds(model_bytes, link) / work)) > 1:
            name, seconds = f"crossover, streamed over {parts} steps", gossip_seconds(model_bytes / parts, link)
            predictions.append(
                Way(
                    name, wire, model_bytes / parts, seconds, _overlapped_gossip_step(work, seconds, workers, can_queue)
                )
            )
    return sorted(predictions, key=lambda way: (way.step, way.sent))


def outer_ways(
    params: float, workers: int, compute: float, link: Link, inside: float = 0.0, every: Sequence[int] = (16, 64)
) -> list[Way]:
    """Predict the bytes and seconds per step of algorithms that communicate every `every` steps, the fastest first.

    An "overlapped" exchange overlaps with all these steps (`outer(..., overlap=True)` in a `period`). `ways` has none
    of these: they exchange less, which costs accuracy (docs/results.md). Raises `ValueError` for `every` < 1.
    """
    predictions, work = [], compute + inside
    for k in every:
        if k < 1:
            raise ValueError(f"`every` must be at least 1, got {k}.")
        sent, seconds = 2 * (workers - 1) / workers * 4 * params, allreduce_seconds(4 * params, workers, link)
        predictions.append(Way(f"DiLoCo, every {k}", "float32", sent / k, seconds, work + seconds / k))
        for name, parts in ((f"DiLoCo, every {k}", 1), (f"DiLoCo, every {k}, streamed and overlapped", k)):
            step = diloco_step(params, workers, work, link, k, stream=parts > 1, overlap=True)
            seconds = diloco_seconds(params / parts, workers, link)
            predictions.append(Way(name, "int2", sent * INT2_BYTES / 4 / k, seconds, step))
        for wire, bytes_per_param in ALL_BYTES.items():
            sent, seconds = bytes_per_param * params, gossip_seconds(bytes_per_param * params, link)
            predictions.append(Way(f"gossip outer, every {k}", wire, sent / k, seconds, work + seconds / k))
            step = _overlapped_gossip_step(work, seconds / k, workers)
            predictions.append(Way(f"gossip outer, every {k}, overlapped", wire, sent / k, seconds, step))
    return sorted(predictions, key=lambda way: (way.step, way.sent))


def where_it_pays(
    params: float, workers: int, compute: float, link: Link, inside: float = 0.0, *, micro_batches: int = 1
) -> tuple[float, float] | None:
    """Find the range of bandwidths in which overlapped gossip saves at least 5 % of AllReduce's step time.

    Returns `(lowest, highest)` in bytes per second, or None if gossip never saves that much. A bound at an end of
    `RATES` means that the range is open on that side.
    Both send float32, and AllReduce takes the faster of its blocking and overlapped forms. With two workers both
    send the same, so neither pays off on slow links.
    """

    def saves(rate: float) -> bool:
        """Return whether gossip saves 5 % of AllReduce's step time at this bandwidth."""
        predictions = ways(params, workers, compute, link._replace(rate=rate), inside, micro_batches=micro_batches)
        by_name = {way.name: way.step for way in predictions if way.wire == "float32"}
        return by_name["crossover, during"] < 0.95 * min(by_name["allreduce"], by_name[OVERLAPPED_ALLREDUCE])

    # Search a grid. Step times are maxima of sums, so a closed formula would need many cases.
    rates = [rate for rate in RATES.tolist() if saves(rate)]
    return (rates[0], rates[-1]) if rates else None


def slowest_link_for_diloco(
    params: float, workers: int, compute: float, link: Link, inside: float = 0.0, *, every: int, stream: bool
) -> float | None:
    """Find the lowest bandwidth, in bytes per second, at which DiLoCo adds at most 5 % to a step.

    Returns None if its latency alone adds more.

    The streamed form overlaps with compute. Of `link`, only the rate is varied.
    """
    work = compute + inside
    for rate in RATES.tolist():
        if diloco_step(params, workers, work, link._replace(rate=rate), every, stream, overlap=True) <= HIDDEN * work:
            return rate
    return None


class Groups(NamedTuple):
    """The predicted times of groups that average gradients among their members and gossip with other groups."""

    gossiping: int  # the number of groups
    members: int  # workers per group
    averaging: float  # seconds, among members
    step: float  # seconds


def groups(
    params: float, workers: int, compute: float, link: Link, inside: float = 0.0, each: float = 4.0, rounds: int = 1
) -> list[Groups]:
    """Predict step times for groups of workers that average gradients inside and gossip with each other.

    Averaging and gossip use the same links.

    One entry for each number of members that divides `workers`. Each member sends its part of the group's model, `each`
    bytes per parameter in each of the `rounds`; then the members gather the whole. Only the first round overlaps
    with compute.
    """
    predictions = []
    for members in (m for m in range(workers // 2, 0, -1) if workers % m == 0):
        averaging = allreduce_seconds(4 * params, members, link)  # 0 for a single member
        gathering = averaging / 2
        one_round = gossip_seconds(each * params / members, link)
        step = _overlapped_gossip_step(compute + inside, one_round, workers // members)
        step = step + (rounds - 1) * one_round + averaging + gathering
        predictions.append(Groups(workers // members, members, averaging, step))
    return predictions
