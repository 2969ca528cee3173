"""Predicts how long a collective takes on a link, from its latency and bandwidth.

An exchange costs the latency α for each message that waits for another, and its bytes over the link's bandwidth (the
α–β model). The model ignores slow workers, congested switches, and the time of packing and coding.
"""

import math
from typing import NamedTuple

BYTES = {"float32": 4.0, "bfloat16": 2.0, "int8": 65 / 64}  # per parameter; int8 adds a scale per 256 values
ALL_BYTES = {**BYTES, "int4": 33 / 64}  # outer steps and streamed gossip may also send int4
CODE_BYTES = {"float32": 4.0, "bfloat16": 2.0, "float16": 2.0, "int8": 1.0, "int4": 0.5}  # of the default gossip
INT2_BYTES = 17 / 64  # only `diloco` sends int2


class Link(NamedTuple):
    """The bandwidth and latency of each worker's network link, the same in both directions."""

    rate: float  # bandwidth in bytes per second
    latency: float  # seconds
    gap: float = 0.0  # seconds that a host needs for a message, however small: the g of the LogP model

    def __str__(self) -> str:
        return f"{8 * self.rate / 1e9:g} Gbit/s, {1e6 * self.latency:g} µs"


def allreduce_seconds(num_bytes: float, workers: int, link: Link) -> float:
    """Return a lower bound for the seconds of an all-reduce of `num_bytes`.

    It counts the bytes of a ring, 2 (n − 1) / n, and log2 n latencies.

    >>> allreduce_seconds(100.0, 4, Link(rate=100.0, latency=0.25))
    2.0
    """
    # No all-reduce reaches both: a tree waits log2 n times but sends more, a ring sends less but waits 2 (n − 1) times.
    sending = 2 * (workers - 1) * max(num_bytes / workers / link.rate, link.gap)
    return math.ceil(math.log2(workers)) * link.latency + sending


def gossip_seconds(num_bytes: float, link: Link, rounds: int = 1, swaps: float = 0.0) -> float:
    """Predict the seconds of gossip that sends `num_bytes` in each of its rounds.

    Rounds run one after the other, each with all segments together: the number of workers does not matter.

    `swaps` is the share of the bytes that two CPU hosts send each other by a bare permute, which takes twice as long.

    >>> gossip_seconds(100.0, Link(rate=100.0, latency=0.25), rounds=2)
    2.5
    """
    return rounds * (link.latency + max((1 + swaps) * num_bytes / link.rate, link.gap))


def diloco_seconds(params: float, workers: int, link: Link) -> float:
    """Predict the seconds that DiLoCo takes to average `params` parameters in int2.

    That is an all-to-all, whose messages wait for no other, and an all-gather.

    >>> diloco_seconds(64.0, 2, Link(rate=17.0, latency=0.25))
    1.5
    """
    return link.latency + allreduce_seconds(INT2_BYTES * params, workers, link)
