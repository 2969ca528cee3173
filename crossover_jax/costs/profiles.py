"""Reads from a JAX profile how long devices only wait for gossip messages."""

import collections
import pathlib
import re
from collections.abc import Iterable
from typing import Any

import jax

# Events have the name of their HLO operation, or on GPUs of their kernel. NCCL's kernel for permutes and all-to-alls is
# SendRecv.
MESSAGE = re.compile(r"%?(ppermute|collective-permute|all[-_]to[-_]all|send|recv|nccl\w*SendRecv)")
SUM = re.compile(r"%?psum\b")
# Other collectives, such as FSDP's gathers or a barrier, count neither as gossip nor as compute.
COLLECTIVE = re.compile(r"%?(all[-_]|psum|reduce[-_]scatter|nccl)")
CONTROL_FLOW = re.compile(r"%?(while|conditional)\b")  # ignored: such an event spans its body, including waits
Span = tuple[float, float]  # start and end


def read_newest(folder: str) -> Any:
    """Read the profile that `jax.profiler.trace(folder)` wrote last."""
    newest = max(pathlib.Path(folder).rglob("*.xplane.pb"), key=lambda path: path.stat().st_mtime)
    return jax.profiler.ProfileData.from_file(str(newest))


def waiting_share(profile: Any, *, sums_are_messages: bool = False) -> float | None:
    """Return the share of the devices' busy time in which a gossip message travels and nothing computes.

    Returns None if the profile has no message. Messages are permutes and all-to-alls, and with `sums_are_messages` all
    `psum`s too: that is how CPU hosts swap their messages.
    """
    messages, compute = collections.defaultdict(list), collections.defaultdict(list)  # spans, by device
    for plane in profile.planes:
        events = [(line.name, event, dict(event.stats)) for line in plane.lines for event in line.events]
        # On CPUs, an operation may finish in another thread. Its end is then a separate event, whose consumer ID "_c"
        # equals the operation's producer ID "_p".
        ends = {stats.get("_c"): event.end_ns for _, event, stats in events if event.name.startswith("end: ")}
        for line, event, stats in events:
            if "hlo_op" not in stats and line != "XLA Ops":
                continue
            device = plane.name, stats.get("device_ordinal")
            span = event.start_ns, max(event.end_ns, ends.get(stats.get("_p", ""), 0))
            if MESSAGE.match(event.name) or (sums_are_messages and SUM.match(event.name)):
                messages[device].append(span)
            elif not (COLLECTIVE.match(event.name) or CONTROL_FLOW.match(event.name)):
                compute[device].append(span)
    busy = sum(_measure_union(spans + compute[device]) for device, spans in messages.items())
    return 1 - sum(_measure_union(compute[device]) for device in messages) / busy if busy else None


def _measure_union(spans: Iterable[Span]) -> float:
    """Return the length of the union of time intervals."""
    total = latest_end = 0.0
    for start, end in sorted(spans):
        total, latest_end = total + max(0.0, end - max(start, latest_end)), max(latest_end, end)
    return total
