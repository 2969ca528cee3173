"""A long link between two network namespaces. It relays IP packets, so the kernel's own TCP sees delay and loss."""

import collections
import fcntl
import os
import random
import select
import struct
import time
from collections.abc import Callable, Sequence

from benchmarks.network import hosts

TUNSETIFF = 0x400454CA
BARE_TUN = 0x1001  # IFF_TUN | IFF_NO_PI
TICK = 0.001  # seconds: packets are relayed in batches


def plug(index: int, pid: int, congestion: str, mtu: int) -> int:
    """Give the namespace of a process its interface; returns the file descriptor of its far end."""
    hosts.wait_for_namespace(pid)
    name = f"far{index}"
    end = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(end, TUNSETIFF, struct.pack("16sH22x", name.encode(), BARE_TUN))
    hosts.ip(f"link set {name} netns {pid}")
    hosts.ip(
        f"addr add {hosts.address(index)}/24 dev {name}",
        f"link set {name} mtu {mtu} txqueuelen 10000 up",
        f"route change {hosts.NETWORK} dev {name} congctl {congestion}",
        inside=["nsenter", f"--net=/proc/{pid}/ns/net"],
    )
    return end


def relay(ends: Sequence[int], rate: float, round_trip: float, loss: float, is_over: Callable[[], bool]) -> None:
    """Carry `rate` bytes per second each way. The queue holds one round trip, or 20 ms; the rest is dropped."""
    rng = random.Random(0)
    flying = [collections.deque(), collections.deque()]
    free_at = [0.0, 0.0]
    while not is_over():
        if any(flying):
            time.sleep(TICK)
        else:
            select.select(ends, [], [], 0.1)
        now = time.monotonic()
        for way, packets in enumerate(flying):
            for packet in _waiting(ends[way]):
                if free_at[way] - now < max(round_trip, 0.02) and rng.random() >= loss:
                    free_at[way] = max(free_at[way], now) + len(packet) / rate
                    packets.append((free_at[way] + round_trip / 2, packet))
            while packets and packets[0][0] <= now:
                os.write(ends[1 - way], packets.popleft()[1])


def _waiting(end: int) -> list[bytes]:
    packets = []
    try:
        while True:
            packets.append(os.read(end, 1 << 16))
    except BlockingIOError:
        return packets
