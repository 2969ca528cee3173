"""Decomposes a permutation of workers into permutations of the devices that hold several workers each."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np


class Route(NamedTuple):
    """One `ppermute` between devices, in which every device sends the same number of its workers' messages."""

    receive_from: np.ndarray  # [devices]: each device's source device
    senders: np.ndarray  # [devices, messages]: the index of each message's sender among its device's workers
    receivers: np.ndarray  # [devices, messages]: the index of each message's receiver among its device's workers

    @property
    def is_local(self) -> bool:
        """Whether every device sends only to itself, so that no collective is needed."""
        return bool((self.receive_from == np.arange(len(self.receive_from))).all())


def plan_routes(sources: Sequence[int], num_devices: int) -> list[Route]:
    """Decompose a permutation of workers into permutes between devices that each hold consecutive workers.

    Worker i gets the message of `sources[i]`.

    Every message travels once, and none is padding. Each device sends as many messages as it receives, so they always
    fall into permutations (König's theorem): two for a shift, and at most as many as a device has workers.

    >>> [(route.receive_from.tolist(), route.senders[0].tolist()) for route in plan_routes([5, 0, 1, 2, 3, 4], 2)]
    [([1, 0], [2]), ([0, 1], [0, 1])]
    """
    per_device = len(sources) // num_devices
    devices = np.arange(num_devices)
    # Indexed by [receiving device][sending device]: the local indices (receiver, sender) of each message.
    waiting: list[list[list[tuple[int, int]]]] = [[[] for _ in devices] for _ in devices]
    for receiver, sender in enumerate(sources):
        waiting[receiver // per_device][sender // per_device].append((receiver % per_device, sender % per_device))
    counts = np.array([list(map(len, row)) for row in waiting])

    routes = []
    while counts.any():
        receive_from = _match_devices(counts)
        num_messages = counts[devices, receive_from].min()
        counts[devices, receive_from] -= num_messages
        local_indices = np.array(
            [
                [waiting[target][source].pop(0) for _ in range(num_messages)]
                for target, source in enumerate(receive_from)
            ]
        )
        routes.append(Route(receive_from, local_indices[np.argsort(receive_from), :, 1], local_indices[:, :, 0]))
    return sorted(routes, key=lambda route: route.receivers[0, 0])


def _match_devices(counts: np.ndarray) -> np.ndarray:
    """Match each device to a distinct source from which it awaits a message.

    The result is a shift if one fits, and is otherwise found by augmenting paths.
    """
    devices = np.arange(len(counts))
    for distance in devices:  # the shift by 0 sends nothing
        if counts[devices, shift := (devices - distance) % len(counts)].all():
            return shift
    receiver_of: dict[int, int] = {}

    def assign(receiver: int, tried: set[int]) -> bool:
        for source in np.flatnonzero(counts[receiver]).tolist():
            if source not in tried:
                tried.add(source)
                if source not in receiver_of or assign(receiver_of[source], tried):
                    receiver_of[source] = receiver
                    return True
        return False

    for receiver in range(len(counts)):
        assign(receiver, set())
    return np.argsort([receiver_of[source] for source in range(len(counts))])
