"""An island's period and the time to join, on a given link. They are lower bounds: its peers are as fast as it is."""

import math
from typing import Any

from crossover_jax.costs.plan import Link
from crossover_jax.islands.transfer.handover import CONNECTIONS
from crossover_jax.trainer.planning.island_sizes import IslandSizes

WINDOW_BYTES = 2.65e6  # that one connection carries per round trip, with Linux's default buffers


def on_link(island: IslandSizes, num_islands: int, link: Link, step_time: float | None) -> dict[str, Any]:
    """The findings for a link whose `latency` is one way. Without `step_time`, they are those of very short steps."""
    found = {"bytes_per_second": link.rate, "round_trip_seconds": 2 * link.latency, "islands": num_islands}
    period = _of_outer_steps if island.outer else _of_gossip
    found |= period(island, num_islands, link, step_time)
    num_batches = math.ceil(island.state_bytes / (2 * island.buffer_bytes))
    found["join_seconds"] = _fetch_seconds(island.state_bytes, num_batches, link, step_time)
    if outer := island.outer:
        found["outer_state_seconds"] = _fetch_seconds(outer.fetched_bytes, outer.fetch_steps, link, step_time)
    return found


def _of_outer_steps(island: IslandSizes, num_islands: int, link: Link, step_time: float | None) -> dict[str, Any]:
    """Each island owns an n-th of a segment. Changes go to each owner on one connection, and its mean comes back."""
    assert island.outer is not None
    every, under_way = island.outer.settings.every, island.outer.most_under_way
    part_bytes = island.outer.message_bytes / num_islands
    sending = 2 * (num_islands - 1) * part_bytes / link.rate
    delay = 2 * link.latency + max(sending, 2 * part_bytes / _rate_of(1, link))
    found = {"least_period_steps": every, "period_seconds": every * max(sending, delay / under_way)}
    if step_time is None:
        return found
    steps = every * max(1, sending / step_time, math.ceil(delay / step_time) / under_way)
    return found | {"period_steps": steps, "period_seconds": steps * step_time}


def _of_gossip(island: IslandSizes, num_islands: int, link: Link, step_time: float | None) -> dict[str, Any]:
    """The period is the time in which each segment has had its rounds. Each host offers at most a buffer at a time."""
    del num_islands
    num_offers = math.ceil(island.encoded_bytes / island.cluster.num_hosts / island.buffer_bytes)
    least_steps = island.exchange["every"] * num_offers
    seconds = island.exchange["rounds"] * (2 * link.latency + island.encoded_bytes / link.rate)
    found = {"least_period_steps": least_steps, "period_seconds": seconds}
    if step_time is None:
        return found
    steps = max(least_steps, seconds / step_time)
    return found | {"period_steps": steps, "period_seconds": steps * step_time}


def _fetch_seconds(num_bytes: int, num_steps: int, link: Link, step_time: float | None) -> float:
    """From one donor, whose loop takes `num_steps` to copy them."""
    return 2 * link.latency + max(num_bytes / _rate_of(CONNECTIONS, link), num_steps * (step_time or 0))


def _rate_of(num_connections: int, link: Link) -> float:
    return min(link.rate, num_connections * WINDOW_BYTES / (2 * link.latency))
