"""The health of the link to each peer: throughput, round-trip time, packet loss, last error and retry backoff."""

import collections
import contextlib
import logging
import re
import statistics
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from crossover_jax.islands.protocol.heads import MAX_UNKNOWN_NAMES

log = logging.getLogger("crossover_jax.islands")
TRIAL_EXCHANGES = 64  # exchanges before a link is judged, and the time constant of its decaying sums
MIN_DECAYED_COUNT = 0.63 * TRIAL_EXCHANGES  # the decayed count after `TRIAL_EXCHANGES` exchanges: 0.63 is 1 − 1/e
# Three pairs of thresholds follow. A link becomes impaired at the first of a pair, and recovers only at the second, so
# that its status does not flicker.
SLOW_THRESHOLD = 0.55  # throughput, as a fraction of the other links' median
FAST_THRESHOLD = 0.75
COSTLY_SECONDS = 0.015  # extra seconds per exchange; without this floor, CPU time would decide for small messages
CHEAP_SECONDS = 0.0075
LOSSY_SHARE = 0.005  # the share of packets that are sent again
CLEAN_SHARE = 0.0025
MAX_CALLERS = 256  # the maximum number of peers that only dial out
RATE_WINDOW = 16  # exchanges over which a rate is measured
ACHIEVED_RATE_WINDOW = 64  # exchanges over which the rate that includes pauses is measured
ROUND_TRIP_SAMPLES = 256  # round-trip samples per peer; their minimum is taken to be free of queueing delay
NUMBER = re.compile(r"\d[\d.e+-]*")


class _Record(NamedTuple):
    """Exponentially decaying sums over a link's exchanges, and whether the link was last judged slow or lossy."""

    exchanges: float = 0.0
    num_bytes: float = 0.0
    seconds: float = 0.0
    packets: float = 0.0
    resent: float = 0.0  # packets that were sent again
    is_slow: bool = False
    is_lossy: bool = False

    @property
    def pace(self) -> float:
        """The link's throughput, in bytes per second."""
        return self.num_bytes / self.seconds

    def with_exchange(self, num_bytes: int, seconds: float, packets: int, resent: int) -> "_Record":
        """Return the decayed sums plus one more exchange."""
        keep = 1 - 1 / TRIAL_EXCHANGES
        return self._replace(
            exchanges=keep * self.exchanges + 1,
            num_bytes=keep * self.num_bytes + num_bytes,
            seconds=keep * self.seconds + max(seconds, 1e-9),
            packets=keep * self.packets + packets,
            resent=keep * self.resent + resent,
        )


class Meter:
    """Measures throughput per direction while any transfer is active. Overlapping time counts once."""

    def __init__(self) -> None:
        self._num_bytes = 0.0
        self._seconds = 0.0
        self._open = 0  # the number of active transfers
        self._since = 0.0
        self._transfers: list[tuple[float, int]] = []  # the last ones: when each ended, and its bytes

    def achieved(self, now: float) -> float:
        """Return bytes per second over the last transfers and all pauses, up to now. Any thread may ask."""
        transfers = self._transfers
        if not transfers:
            return 0.0
        return sum(num_bytes for _, num_bytes in transfers[1:]) / max(now - transfers[0][0], 1e-9)

    @property
    def rate(self) -> float:
        """The recent throughput during transfers, in bytes per second."""
        return self._num_bytes / max(self._seconds, 1e-9)

    @contextlib.contextmanager
    def time_transfer(self, num_bytes: int, now: Callable[[], float]) -> Iterator[None]:
        """Time the transfer inside the `with` block. The bytes of one that fails do not count."""
        if not self._open:
            self._since = now()
        self._open += 1
        self._transfers = self._transfers or [(now(), 0)]
        try:
            yield
            keep = 1 - 1 / RATE_WINDOW
            self._num_bytes = keep * self._num_bytes + num_bytes
            self._seconds = keep * self._seconds + now() - self._since
            self._since = now()
            self._transfers = [*self._transfers[-ACHIEVED_RATE_WINDOW:], (now(), num_bytes)]
        finally:
            self._open -= 1


class Links:
    """The links of the island `name`, by peer. Timeouts reveal broken links, and low throughput impaired ones.

    `impaired` has the reason for each link that loses packets or is slower than this island's other links. A link's
    pace is the total bytes of its recent exchanges divided by their total seconds. A median would hide the few
    exchanges that wait for a lost packet. The network's thread owns it.

    >>> links = Links("a")
    >>> links.members = {"b": "host:1", "c": "host:2", "d": "host:3"}
    >>> for _ in range(TRIAL_EXCHANGES):
    ...     for peer, seconds in ("b", 0.1), ("c", 0.11), ("d", 0.2):
    ...         links.count(peer, 1000, seconds, packets=(4, 0))
    >>> links.impaired
    {'d': '0.04 Mbit/s, 52% of the other links'}
    """

    def __init__(self, name: str):
        self.name = name
        self.members: dict[str, str] = {}  # addresses of other islands, by name or, if that is unknown, by address
        self.callers: dict[str, float] = {}  # when each peer that this island cannot dial last connected
        self.one_way: set[str] = set()  # members that cannot dial this island
        self.meter = Meter()  # of all links together
        self._meters: dict[str, Meter] = {}
        self._trips: dict[str, list[float]] = {}  # seconds until each of a peer's last answers
        self.errors: dict[str, str] = {}  # the last error of each link, until it works again
        self.impaired: dict[str, str] = {}
        self.counts: collections.Counter[str] = collections.Counter()
        self._not_before: dict[str, tuple[float, float]] = {}  # by failed peer: time of the next try, next backoff
        self._records: dict[str, _Record] = {}

    @property
    def peers(self) -> list[str]:
        """The names of all peers, also of those that only dial out. Any thread may ask."""
        return sorted({*self.members, *self.callers})

    def record_call(self, peer: str, now: float) -> None:
        """Record when a peer last connected, if this island has no address for it."""
        if peer not in self.members and (peer in self.callers or len(self.callers) < MAX_CALLERS):
            self.callers = self.callers | {peer: now}

    def prune_callers(self, since: float) -> None:
        """Forget the peers that only dial out if they have been silent, or can now be dialled."""
        self.callers = {peer: at for peer, at in self.callers.items() if at >= since and peer not in self.members}
        self.one_way &= self.members.keys()

    def record_reachability(self, peer: str, does: bool) -> None:
        """Note whether a peer can dial this island."""
        if does:
            self.one_way.discard(peer)
        else:
            self.one_way.add(peer)

    @contextlib.contextmanager
    def time_transfer(self, peer: str, num_bytes: int, now: Callable[[], float]) -> Iterator[None]:
        """Time the `with` block as a transfer of `num_bytes` in each direction, to measure the link's throughput."""
        meter = self._meters[peer] = self._meters.pop(peer, None) or Meter()
        self.evict_oldest(self._meters)
        with self.meter.time_transfer(num_bytes, now), meter.time_transfer(num_bytes, now):
            yield

    def rates(self) -> dict[str, float]:
        """Return the measured rate to each peer, in Mbit/s each way. Any thread may ask."""
        meters = self._meters.copy()
        return {peer: 8e-6 * meters[peer].rate for peer in self.peers if peer in meters and meters[peer].rate}

    def achieved_rates(self, now: float) -> dict[str, float]:
        """Return the Mbit/s to each peer, averaged over transfers and the pauses between them."""
        meters = self._meters.copy()
        return {peer: 8e-6 * meters[peer].achieved(now) for peer in self.peers if peer in meters}

    def record_round_trip(self, peer: str, seconds: float) -> None:
        """Note how long a peer took to answer on an open connection."""
        self._trips[peer] = [*self._trips.pop(peer, [])[-ROUND_TRIP_SAMPLES:], seconds]
        self.evict_oldest(self._trips)

    def round_trip(self, peer: str) -> float:
        """Return the seconds to a peer and back; 0 until they are known. Any thread may ask."""
        return min(self._trips.get(peer, [0.0]))

    def bytes_in_flight(self, peer: str) -> float:
        """Return the bandwidth-delay product of a link."""
        return self._meters[peer].rate * self.round_trip(peer) if peer in self._meters else 0.0

    def living(self, now: float) -> list[str]:
        """Return the peers that can be dialled, without those that have failed recently."""
        return [peer for peer in self.members if self._not_before.get(peer, (0.0, 0.0))[0] <= now]

    def record_success(self, peer: str) -> None:
        """Clear a peer's last error and its backoff, after a successful exchange."""
        self._not_before.pop(peer, None)
        self.errors.pop(peer, None)

    def reset_backoff(self, peer: str) -> None:
        """End the backoff of a peer that has restarted: the failures were those of its last process."""
        self._not_before.pop(peer, None)

    def back_off(self, peer: str, now: float) -> None:
        """Suspend requests to a peer, with exponential backoff. Exchanges that fail together count once."""
        until, wait = self._not_before.get(peer, (now, 1.0))
        if until <= now:
            self._not_before[peer] = now + wait, min(2 * wait, 30.0)

    def record_error(self, peer: str, why: str, count: str) -> None:
        """Store a link's last error and increment the counter named `count`.

        The error is logged only if it differs from the previous one in more than its numbers.
        """
        self.counts[count] += 1
        if NUMBER.sub("", self.errors.pop(peer, "")) != NUMBER.sub("", why):
            log.warning("%s, exchange with %s: %s", self.name, peer, why)
        self.errors[peer] = why
        self.evict_oldest(self.errors)

    def count(self, peer: str, num_bytes: int, seconds: float, packets: tuple[int, int]) -> None:
        """Record an exchange's bytes, seconds and packets (sent, resent), and log if the link turns slow or lossy."""
        record = self._records.pop(peer, _Record()).with_exchange(num_bytes, seconds, *packets)
        median = self._median_pace(without=peer)
        is_judged = record.exchanges > MIN_DECAYED_COUNT and peer in self.members
        record = record._replace(
            is_slow=is_judged and _is_slow(record, median),
            is_lossy=is_judged and _is_lossy(record),
        )
        self._records[peer] = record
        self.evict_oldest(self._records)
        why = _describe_impairment(record, median)
        was_impaired = self.impaired.pop(peer, None) is not None
        if why:
            self.impaired[peer] = why
        if bool(why) != was_impaired:
            log.warning("%s, link to %s: %s", self.name, peer, why or "it is as good as others again")

    def count_packets(self, peer: str, packets: tuple[int, int]) -> None:
        """Record only the packet loss of an exchange that has waited for others, and so says nothing about speed."""
        self.count(peer, 1, 1.0, packets)

    def evict_oldest(self, by_peer: dict[str, Any]) -> None:
        """Drop the oldest entry of an oversized per-peer table, so that invented names cannot fill the memory."""
        if len(by_peer) > MAX_UNKNOWN_NAMES + len(self.members) + len(self.callers):
            del by_peer[next(iter(by_peer))]

    def _median_pace(self, without: str) -> float:
        """Return the median throughput of the other links that have enough measurements, or 0."""
        others = [self._records[peer] for peer in self.members if peer != without and peer in self._records]
        return statistics.median([record.pace for record in others if record.exchanges > MIN_DECAYED_COUNT] or [0.0])


def _is_slow(record: _Record, median: float) -> bool:
    """Return whether a link's throughput is far below the `median` of the others, with hysteresis."""
    if not median:
        return False
    extra_seconds = (record.seconds - record.num_bytes / median) / record.exchanges
    if record.is_slow:
        return record.pace < FAST_THRESHOLD * median and extra_seconds > CHEAP_SECONDS
    return record.pace < SLOW_THRESHOLD * median and extra_seconds > COSTLY_SECONDS


def _is_lossy(record: _Record) -> bool:
    """Return whether a link retransmits too many packets, with hysteresis."""
    limit = CLEAN_SHARE if record.is_lossy else LOSSY_SHARE
    return record.packets > 0 and record.resent / record.packets > limit


def _describe_impairment(record: _Record, median: float) -> str:
    """Describe how slow or lossy a link is; empty if it is neither."""
    problems = []
    if record.is_slow:
        problems.append(f"{8e-6 * record.pace:.3g} Mbit/s, {record.pace / median:.0%} of the other links")
    if record.is_lossy:
        problems.append(f"{record.resent / record.packets:.1%} of packets are sent again")
    return "; ".join(problems)
