"""Whole parts of φ for peers. Only the training loop reaches the devices, so they are ordered from it."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from crossover_jax.islands.outer.replica import Part, State


class Copy(NamedTuple):
    """A part as the devices hold it, which may be some means behind the replica."""

    state: State
    body: Callable[[], np.ndarray]  # waits for the devices


class Copies:
    """The queue of parts that peers have requested, and that the training loop must copy from the devices.

    The network's thread owns the orders. The loop reads `wanted`, and has `deliver` run in that thread.
    """

    def __init__(self) -> None:
        self.wanted: list[Part] = []  # replaced, not changed
        self.offered_at = -float("inf")  # when the loop last looked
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
