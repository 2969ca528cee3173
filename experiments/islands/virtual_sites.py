"""Sites with their own data and speeds in virtual time: the trainer's step and decisions, on a simulated network."""

import asyncio
import contextlib
import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from crossover_jax import islands
from crossover_jax.islands.simulated import Network, SimulatedIsland, VirtualTime
from crossover_jax.islands.trainer.program import IslandProgram, site_label
from crossover_jax.islands.trainer.sites import Sites
from crossover_jax.trainer.core.step import TrainState

JITTER = 0.05  # of the logarithm of a step's time
POLL = 0.5  # seconds


class Site(NamedTuple):
    made: IslandProgram
    step_seconds: float
    weight: float = 1.0
    starts_at: float = 0.0
    away: tuple[float, ...] = ()  # by turns, when it is stopped and when it starts again from its checkpoint
    pauses: Mapping[int, float] = {}  # seconds of other work, such as an evaluation, after these of its steps


class Result(NamedTuple):
    state: TrainState
    seconds: float  # until its last step
    steps: int
    share: float
    epochs: float
    lines: list[str]  # that it has printed


def train(
    sites: Mapping[str, Site],
    network: Network,
    *,
    kind: type[Sites] = Sites,
    wait: float = 300.0,
    partition: tuple[float, float] | None = None,
    **exchange: Any,
) -> dict[str, Result]:
    """Train to the end; the first site founds. `kind` may have a `rate_factor`, which scales its learning rate.

    Between the two times of `partition`, no site reaches another.
    """
    roster = islands.static({name: f"{name}:1" for name in sites})

    async def live(name: str, site: Site) -> Result:
        now = asyncio.get_running_loop().time
        made = site.made
        rng = np.random.default_rng([made.config.seed, *name.encode()])
        state = made.init()
        record: dict[str, Any] = {}
        saved: dict[str, Any] = {}  # what else its checkpoint has for `joined`
        lines: list[str] = []
        steps = 0
        results = []  # of each life
        for begin, end in zip((site.starts_at, *site.away[1::2]), (*site.away[::2], math.inf), strict=True):
            if begin == math.inf:
                break
            await asyncio.sleep(begin - now())
            keys = made.exchange | {"label": site_label(made), "seed": made.config.seed, "patience": 20.0} | exchange
            island = SimulatedIsland(network, roster, name, like=state.params, **keys)
            island._node.life.incarnation += len(results)  # as the wall clock would have it
            view = kind(made, island, weight=site.weight, wait=wait, record=record, now=now, say=lines.append)
            state = await island.joined(state, record.get("clock"), found=name == next(iter(sites)), **saved)
            view.begin()
            with contextlib.closing(made.batches(island.life, view.turn.site_trained, view.rows)) as batches:
                while island.clock < view.turn.total and now() < end:
                    turn = view.turn
                    if turn.is_waiting:
                        await asyncio.sleep(POLL)
                    else:
                        rate = view.rate(island.clock) * getattr(view, "rate_factor", 1.0)
                        state, metrics = made.step(state, next(batches), steps, rate, island.life)
                        steps += 1
                        await asyncio.sleep(site.step_seconds * rng.lognormal(sigma=JITTER) + turn.pause)
                        view.after_step(state, metrics)
                    state = await _exchanged(island, state, 0 if turn.is_waiting else turn.delivered)
                    view.refresh()
                    if not turn.is_waiting and steps in site.pauses:
                        with island.working():
                            await asyncio.sleep(site.pauses[steps])
            seconds = now()
            record = view.record() | {"clock": island.counts}
            saved = {"outer_state": island.outer_state()}
            if seconds < end:
                state = state._replace(params=(await island.finished(state.params)).params)
            await island.left()
            results.append(Result(state, seconds, steps, view.share, view.epochs, lines))
        return results[-1]

    async def run() -> dict[str, Result]:
        if partition:
            loop = asyncio.get_running_loop()
            loop.call_at(partition[0], network.parts.extend, [{name} for name in sites])
            loop.call_at(partition[1], network.parts.clear)
        return dict(zip(sites, await asyncio.gather(*map(live, sites, sites.values())), strict=True))

    with asyncio.Runner(loop_factory=VirtualTime) as runner:
        return runner.run(run())


async def _exchanged(island: SimulatedIsland, state: TrainState, delivered: float) -> TrainState:
    try:
        return state._replace(params=island.exchange(state.params, state, delivered=delivered))
    except islands.LongAway:
        return await island.joined(state, island.counts)
