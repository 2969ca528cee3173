"""Long links in virtual time. Segments and link are scaled down: each takes 0.16 s, as 2 MB at 100 Mbit/s."""

import asyncio

import jax.numpy as jnp
import numpy as np
import pytest

from crossover_jax import whole
from crossover_jax.islands import through, view
from crossover_jax.islands.simulated import Network, SimulatedIsland
from crossover_jax.islands.transfer import boxes
from tests.islands.helpers import run

MESSAGE = 1024
RATE = 4 * MESSAGE / 0.16


async def filled(segments, round_trip, bind, step=0.5):
    """The share of the link that exchanges use, and the islands' status."""
    network = Network(rate=RATE, round_trip=round_trip, packet=256, timeout=10.0)
    like = jnp.ones((segments, MESSAGE))
    keys = {"like": like, "cut": whole(), "buffer": 32 * 4 * MESSAGE}
    a = SimulatedIsland(network, through(), "a", **keys)
    b = SimulatedIsland(network, through("a:1"), "b", bind=bind, **keys)

    async def loop(island):
        rng = np.random.default_rng(ord(island.name))
        value = await island.joined(like, {})
        while True:
            value = island.exchange(value, value, delivered=0)
            await asyncio.sleep(step * rng.uniform(0.95, 1.05))

    loops = [asyncio.create_task(loop(island)) for island in (a, b)]
    await asyncio.sleep(15)
    before = a.status()["exchanged"]
    await asyncio.sleep(25)
    assert not any(task.done() for task in loops)
    return (a.status()["exchanged"] - before) * 0.16 / 25, {"a": a.status(), "b": b.status()}


@pytest.mark.parametrize(("segments", "bind"), [(7, "b:1"), (67, None)])
def test_a_long_link_is_filled_and_the_view_says_what_is_achieved(segments, bind, monkeypatch):
    monkeypatch.setattr(boxes, "LARGEST_MESSAGE", MESSAGE)
    share, said = run(filled(segments, 0.15, bind))
    assert share > 0.85
    for name, peer in "ab", "ba":
        assert said[name]["achieved_rates"][peer] == pytest.approx(8e-6 * RATE * share, rel=0.1)
        assert said[name]["round_trips"][peer] == pytest.approx(0.15)
    assert "b to a: 0.2 Mbit/s achieved, 0.2 while sending, round trip 150 ms" in view.as_text(view.overview(said))


def test_a_link_that_waits_for_steps_is_not_reported_as_full(monkeypatch):
    monkeypatch.setattr(boxes, "LARGEST_MESSAGE", MESSAGE)
    share, said = run(filled(7, 0.15, None, step=4.0))
    assert share < 0.35
    assert said["b"]["achieved_rates"]["a"] < 0.35 * 8e-6 * RATE < said["b"]["rates"]["a"]
