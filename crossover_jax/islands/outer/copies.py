"""Requests to the training loop to copy parts of the global parameters for peers. Only it may read the devices."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from crossover_jax.islands.outer.replica import Part, State


class Copy(NamedTuple):
    """A part as the devices hold it, which may be a few outer steps behind the newest known version."""

    state: State
    body: Callable[[], np.ndarray]  # waits for the devices, and returns the serialized values


class Copies:
    """The queue of parts that peers have requested, and that the training loop must copy from the devices.

    The network thread owns the queue. The training loop reads `wanted`, and schedules `deliver` in the network thread.
    """

    def __init__(self) -> None:
        self.wanted: list[Part] = []  # never changed in place, because the training loop reads it
        self.offered_at = -float("inf")  # when the training loop last checked for requests
        self._orders: list[tuple[Part, asyncio.Future[Copy | None]]] = []

    @contextlib.contextmanager
    def ordered(self, parts: Sequence[Part]) -> Iterator[dict[Part, asyncio.Future[Copy | None]]]:
        """Ask the training loop for copies of parts, and yield their futures. One that the devices lack gives None."""
        futures = {part: asyncio.get_running_loop().create_future() for part in parts}
        self._orders += futures.items()
        self._drop_finished_orders()
        try:
            yield futures
        finally:
            for future in futures.values():
                future.cancel()
            self._drop_finished_orders()

    def deliver(self, copies: Mapping[Part, Copy | None], now: float) -> None:
        """Resolve the waiting futures with the parts that the training loop has copied."""
        self.offered_at = now
        for part, future in self._orders:
            if part in copies and not future.done():
                future.set_result(copies[part])
        self._drop_finished_orders()

    def _drop_finished_orders(self) -> None:
        self._orders = [(part, future) for part, future in self._orders if not future.done()]
        self.wanted = list(dict.fromkeys(part for part, _ in self._orders))
