"""Predicts how long islands take to synchronize and to join on a given network link.

The times are lower bounds: they assume that all islands are equally fast.
"""

import math
from typing import Any

from crossover_jax.costs.plan import Link
from crossover_jax.islands.trainer.planning.sizes import IslandSizes
from crossover_jax.islands.transfer.handover import CONNECTIONS

WINDOW_BYTES = 2.65e6  # bytes that one TCP connection carries per round trip, with Linux's default buffers


def predict_times(island: IslandSizes, num_islands: int, link: Link, step_time: float | None) -> dict[str, Any]:
    """Predict an island's synchronization period and its time to join on a network link.

    The link's `latency` is one way. Without `step_time`, steps count as very short.
    """
    times = {"bytes_per_second": link.rate, "round_trip_seconds": 2 * link.latency, "islands": num_islands}
    predict_period = _predict_diloco_period if island.outer else _predict_gossip_period
    times |= predict_period(island, num_islands, link, step_time)
    num_batches = math.ceil(island.state_bytes / (2 * island.buffer_bytes))
    times["join_seconds"] = _fetch_seconds(island.state_bytes, num_batches, link, step_time)
    if outer := island.outer:
        times["outer_state_seconds"] = _fetch_seconds(outer.fetched_bytes, outer.fetch_steps, link, step_time)
    return times


def _predict_diloco_period(
    island: IslandSizes, num_islands: int, link: Link, step_time: float | None
) -> dict[str, Any]:
    """Predict the time between two of DiLoCo's outer steps on a network link.

    Each of the n islands averages 1/n of a segment. Every other island sends it that part of its pseudo-gradient over
    one connection, and gets the mean back.
    """
    assert island.outer is not None
    every, max_in_flight = island.outer.settings.every, island.outer.most_under_way
    part_bytes = island.outer.message_bytes / num_islands
    sending = 2 * (num_islands - 1) * part_bytes / link.rate
    delay = 2 * link.latency + max(sending, 2 * part_bytes / _tcp_throughput(1, link))
    times = {"least_period_steps": every, "period_seconds": every * max(sending, delay / max_in_flight)}
    if step_time is None:
        return times
    steps = every * max(1, sending / step_time, math.ceil(delay / step_time) / max_in_flight)
    return times | {"period_steps": steps, "period_seconds": steps * step_time}


def _predict_gossip_period(
    island: IslandSizes, num_islands: int, link: Link, step_time: float | None
) -> dict[str, Any]:
    """Predict the time in which gossip exchanges the whole model, in all its rounds.

    A host prepares at most one buffer of messages at a time, so a larger model needs several exchanges.
    """
    del num_islands
    num_offers = math.ceil(island.encoded_bytes / island.cluster.num_hosts / island.buffer_bytes)
    least_steps = island.exchange["every"] * num_offers
    seconds = island.exchange["rounds"] * (2 * link.latency + island.encoded_bytes / link.rate)
    times = {"least_period_steps": least_steps, "period_seconds": seconds}
    if step_time is None:
        return times
    steps = max(least_steps, seconds / step_time)
    return times | {"period_steps": steps, "period_seconds": steps * step_time}


def _fetch_seconds(num_bytes: int, num_steps: int, link: Link, step_time: float | None) -> float:
    """Predict the time to download state from one peer, whose loop takes `num_steps` to copy it."""
    return 2 * link.latency + max(num_bytes / _tcp_throughput(CONNECTIONS, link), num_steps * (step_time or 0))


def _tcp_throughput(num_connections: int, link: Link) -> float:
    """Return the bytes per second of parallel TCP connections, limited by the link and their windows."""
    return min(link.rate, num_connections * WINDOW_BYTES / (2 * link.latency))
