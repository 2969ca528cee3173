"""Seeded histories of unlike sites in virtual time, with the trainer's step, weights and summary.

One model poses two problems with known answers. `w` is least squares, where each site's optimum is 1 or −1. And each
site moves a table of its own by its samples, so the tables show whose work the model holds.
"""

import asyncio
import contextlib
import dataclasses
import functools
import io
import itertools
import logging
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from crossover_jax import islands, trainer
from crossover_jax.islands.protocol.clock import Clock
from crossover_jax.islands.simulated import Network, SimulatedIsland
from crossover_jax.islands.trainer.program import make_island_program, site_label
from crossover_jax.islands.trainer.sites import Sites
from crossover_jax.trainer.settings.optimizer import without_unread
from crossover_jax.trainer.settings.request import make_request
from tests.islands.helpers import run

NAMES = "abcd"
WIDTH = 40
BATCH = 32
STEPS = 160  # of the site that needs longest
EVERY = 8  # so a run has 20 periods; the defaults would take three times as long
UNIT = 1e-7  # of a table for a sample; so little that tables do not decide what is an outlier
# The last third must be able to undo an error of 1, whatever came before. Adam's memory is short as the run is.
SHORT_RUN = {
    "adamw": {"schedule.learning_rate": 0.07, "adamw.b1": 0.7, "adamw.b2": 0.99},
    "sgd": {"schedule.learning_rate": 5.0, "sgd.momentum": 0.0},
}
LENGTHS = {"adamw": 2.5, "sgd": 1.0}  # under Adam, weights are right only while a period moves a site little
DIALLING = 3.0  # seconds after a link or an island is back, until it counts as connected
MESSAGE_BYTES = 64  # of one segment


class Site(NamedTuple):
    rows: int
    optimum: float
    seconds: float = 0.5  # of a step
    listens: bool = True
    pauses: tuple[tuple[float, float], ...] = ()  # at a share of the run's clock, for so many seconds
    breaks: tuple[float, float] | None = None  # from a share of the clock on, each step adds so much to `w`


class Fault(NamedTuple):
    kind: str  # "kill", "stop", which saves first, "partition", or "stall" of all messages
    names: str  # those that end, or one side
    at: float  # a share of the run's clock
    seconds: float


class History(NamedTuple):
    sites: dict[str, Site]
    faults: tuple[Fault, ...] = ()
    optimizer: str = "adamw"
    rate: float = np.inf  # bytes per second
    round_trip: float = 0.02
    cut: str = ""  # two islands that never reach each other
    seed: int = 0
    steps: int = STEPS
    settings: tuple | None = None  # keys of the config and their values, in place of those of a short run
    pretrained: float | None = None  # the first `w`. Data then have no noise, so some sites have nothing to learn.

    @property
    def is_calm(self):
        return not self.faults and not any(site.pauses or site.breaks for site in self.sites.values())

    @property
    def optimum(self):
        return _optimum_of([site for site in self.sites.values() if not site.breaks])

    def error_of(self, slope):
        """A site that breaks in the last third has done right work until then, which the model may still hold."""
        sites = [site for site in self.sites.values() if not site.breaks or site.breaks[0] > 2 / 3]
        return slope - np.clip(slope, *sorted([self.optimum, _optimum_of(sites)]))


def _optimum_of(sites):
    return np.average([site.optimum for site in sites], weights=[site.rows for site in sites])


def _slowest(sites):
    return max(sites.values(), key=lambda site: site.rows * site.seconds)


def draw(seed):
    rng = np.random.default_rng(seed)
    names = NAMES[: rng.choice([2, 3, 4], p=[0.5, 0.4, 0.1])]
    is_calm = rng.random() < 0.15
    optima = rng.permutation([1.0, -1.0, *rng.choice([1.0, -1.0], len(names) - 2)])
    topology = rng.choice(["all", "all", "one listens", "one cut"])
    sites = {}
    for name, optimum in zip(names, optima, strict=True):
        pauses = sorted((rng.random(), rng.choice([4.0, 12.0, 20.0])) for _ in range(rng.integers(3) * (not is_calm)))
        rows, seconds = int(rng.choice([160, 1000, 4000, 8000])), rng.choice([0.25, 0.5, 0.5, 1.0])
        sites[name] = Site(rows, optimum, seconds, topology != "one listens" or name == "a", tuple(pauses))
    smallest = min(sites, key=lambda name: sites[name].rows)
    if not is_calm and len(names) > 2 and rng.random() < 0.25:
        sites[smallest] = sites[smallest]._replace(breaks=(rng.uniform(0.1, 1.0), rng.choice([1e3, 1e8, np.nan])))
    faults = []
    for at in sorted(rng.uniform(0.05, 0.9, rng.integers(3) * (not is_calm)) ** 1.5):
        kind = rng.choice(["kill", "stop", "partition"])
        side = "".join(rng.permutation(list(names))[: rng.integers(1, len(names))])
        if kind != "partition":
            side = names if rng.random() < 0.3 else side[0]
        faults.append(Fault(kind, side, at, rng.choice([2.0, 10.0, 30.0])))
    rate, round_trip = (
        rng.choice([np.inf, np.inf, 16 * MESSAGE_BYTES, 4 * MESSAGE_BYTES]),
        rng.choice([0.02, 0.15, 0.6], p=[0.4, 0.4, 0.2]),
    )
    # Slow links and slow islands lengthen the period, and a run of only a few outer steps cannot converge.
    delay = round_trip + len(sites) / 2 * MESSAGE_BYTES / rate + 0.75 * max(site.seconds for site in sites.values())
    optimizer = rng.choice(list(SHORT_RUN), p=[0.15, 0.85])
    steps = round(STEPS * LENGTHS[optimizer] * max(1.0, delay / (EVERY / 4) / _slowest(sites).seconds))
    return History(
        sites,
        tuple(faults),
        optimizer=optimizer,
        rate=rate,
        round_trip=round_trip,
        steps=steps,
        cut=names[-2:] if topology == "one cut" and len(names) > 2 else "",
        seed=seed,
    )


def draw_with_ends(seed):
    """Also unusual beginnings and ends. They are drawn apart, so that the seeds which once failed keep their inputs."""
    history, rng = draw(seed), np.random.default_rng([seed, 1])
    match rng.choice(["as it is", "new site", "early end", "late means"], p=[0.55, 0.15, 0.15, 0.15]):
        case "new site":
            return history._replace(pretrained=np.copysign(1.0, history.optimum))
        case "early end":
            end = Fault("stop", max(history.sites), rng.uniform(0.3, 0.8), np.inf)
            return history._replace(faults=(*(fault for fault in history.faults if fault.at < end.at), end))
        case "late means":  # Adam's decaying rate cannot repair what they spoil
            sites = {name: Site(1000, 1.0, 0.1) for name in history.sites}
            stall = Fault("stall", "", rng.uniform(0.0, 0.2), rng.uniform(3.0, 8.0))
            return History(sites, (stall,), seed=seed, steps=200, settings=(("schedule.learning_rate", 0.02),))
    return history


@functools.cache
def _data(name, rows, optimum, has_noise=True):
    rng = np.random.default_rng([rows, *name.encode()])
    x, noise = rng.normal(size=(2, rows, WIDTH))
    x /= np.sqrt((x**2).mean(0))
    noise -= x * (noise * x).mean(0)  # so the optimum is exact
    return {"x": x.astype("f4"), "y": (optimum * x + 0.5 * has_noise * noise).astype("f4")}


def _task(data):
    return trainer.Task(
        init=lambda key: {"w": jnp.full(WIDTH, 0.1)} | {name: jnp.zeros(WIDTH) for name in NAMES},
        loss=lambda variables, batch, **_: ((variables.params["w"][None] * batch["x"] - batch["y"]) ** 2).mean(1),
        train_data=data,
        eval_data={key: values[:16] for key, values in data.items()},
    )


@functools.cache
def _program(algorithm, optimizer, count, settings):
    keys = {f"{optimizer}.weight_decay": 0.0} | dict(SHORT_RUN[optimizer] if settings is None else settings)
    if algorithm == "crossover":
        keys["crossover.segments"] = 2
    elif settings is None:
        keys |= {"diloco.every": EVERY, "diloco.delay": 1}
    task = _task(_data("a", 160, 1.0))
    with contextlib.redirect_stdout(io.StringIO()):
        config = trainer.load_config(
            task=task, algorithm=algorithm, optimizer=optimizer, num_workers=count, batch_size=BATCH * count, **keys
        )
        return make_island_program(without_unread(make_request(config)))


@dataclasses.dataclass
class _Rows:
    """What `Sites` reads of a site's data."""

    count: int
    digest: str

    def __len__(self):
        return self.count


def _site_program(history, name, algorithm):
    """All sites share one compiled step."""
    made, site = _program(algorithm, history.optimizer, len(history.sites), history.settings), history.sites[name]
    task = dataclasses.replace(made.program.task, train_data=_Rows(site.rows, digest=name))
    pooled = sum(site.rows for site in history.sites.values())
    steps = round(history.steps * pooled / _slowest(history.sites).rows / len(history.sites))
    return made._replace(program=made.program._replace(task=task), fixed_steps=steps)


class Result(NamedTuple):
    slope: float
    tables: dict[str, float]  # the samples of each site that the model holds
    status: dict
    lines: list[str]  # what the trainer has said, and at last its summary
    total: float  # samples of the run


class Play:
    """Plays a history. Afterwards `results` has those of each island, and `healed_at` the end of the last fault."""

    def __init__(self, history, algorithm="diloco"):
        self.history, self.algorithm = history, algorithm
        self.results, self.shortfalls, self.logged = {}, {}, []
        self._islands, self._views, self._checkpoints, self._tasks = {}, {}, {}, {}
        self._lives, self._stopping, self._paused = itertools.count(1), set(), set()
        self.healed_at = max(site.breaks[0] if site.breaks else 0.0 for site in history.sites.values())
        self._lines = {name: [] for name in history.sites}
        handler, logger = logging.Handler(), logging.getLogger("crossover_jax.islands")
        handler.emit = lambda record: self.logged.append(record.getMessage())
        with contextlib.ExitStack() as stack, np.errstate(all="ignore"):
            stack.callback(setattr, logger, "propagate", logger.propagate)
            stack.callback(logger.removeHandler, handler)
            logger.propagate = False
            logger.addHandler(handler)
            run(asyncio.wait_for(self._play(), 20 * history.steps))

    @property
    def progress(self):
        clock = Clock()
        for island in self._islands.values():
            clock.merge(island.known_counts)
        return clock.total / max((view.turn.total for view in self._views.values()), default=1)

    async def _play(self):
        history = self.history
        keys = {"rate": history.rate, "packet": MESSAGE_BYTES, "round_trip": history.round_trip, "seed": history.seed}
        self._network = Network(latency=0.005, timeout=3.0 + 1000 / history.rate, **keys)
        self._connect()
        for name in history.sites:
            self._start(name)
        faults = asyncio.create_task(self._inflict())
        while len(self.results) < len(history.sites):
            await asyncio.sleep(1.0)
            for task in (faults, *self._tasks.values()):
                if task.done() and not task.cancelled():
                    task.result()
        if self._network.parts != self._usual_parts() or self._network.dead - self.results.keys():
            self.healed_at = 1.0

    def _usual_parts(self):
        return [set(self.history.sites) - {name} for name in self.history.cut]

    def _connect(self, side=None):
        parts = self._usual_parts()
        if side is not None:
            parts = [x for part in parts or [set(self.history.sites)] for x in (part & set(side), part - set(side))]
        self._network.parts = parts

    def _stall(self, seconds):
        delay, now = self._network.delay, asyncio.get_running_loop().time
        end = now() + seconds
        self._network.delay = lambda *message: delay(*message) + max(end - now(), 0)

    def _heal(self):
        def note():
            self.healed_at = max(self.healed_at, self.progress)

        note()
        asyncio.get_running_loop().call_later(DIALLING, note)

    def _start(self, name):
        self._network.dead.discard(name)
        self._tasks[name] = asyncio.create_task(self._live(name))

    async def _inflict(self):
        for fault in self.history.faults:
            while self.progress < fault.at:
                await asyncio.sleep(1.0)
            names = [name for name in fault.names if name not in self.results]
            if fault.kind == "partition":
                self._connect(fault.names)
            elif fault.kind == "stall":
                self._stall(fault.seconds)
            elif fault.kind == "stop":
                self._stopping.update(names)
                await asyncio.gather(*(self._tasks[name] for name in names))
            else:
                for name in names:
                    self._islands[name].kill()
                    self._tasks[name].cancel()
                    self._network.dead.add(name)
            if fault.seconds == np.inf:
                self.results = dict.fromkeys(names) | self.results
                self.healed_at = 1.0
                return
            await asyncio.sleep(fault.seconds)
            self._connect()
            self._stopping.clear()
            self._heal()
            for name in names if fault.kind != "partition" else ():
                if name not in self.results:
                    self._start(name)

    async def _live(self, name):
        """The trainer's loop."""
        history, site, now = self.history, self.history.sites[name], asyncio.get_running_loop().time
        made, life = _site_program(history, name, self.algorithm), next(self._lives)
        state, record, saved = self._checkpoints.get(name) or (made.init(), {}, {})
        if history.pretrained is not None and not record:
            state = state._replace(params=state.params | {"w": jnp.full_like(state.params["w"], history.pretrained)})
        state = _copied(state)
        listening = {each: f"{each}:1" for each, other in history.sites.items() if other.listens}
        keys = made.exchange | {
            "patience": 20.0,
            "label": site_label(made),
            "bind": f"{name}:1" if site.listens else None,
        }
        island = SimulatedIsland(self._network, islands.static(listening), name, like=state.params, **keys)
        island._node.life.incarnation = life  # as the wall clock would have it
        view = Sites(made, island, wait=100.0, record=record, now=now, say=self._lines[name].append)
        self._islands[name], self._views[name] = island, view
        while True:
            with contextlib.suppress(islands.NoState):  # its command is given again
                state = await island.joined(state, record.get("clock"), found=name == "a", **saved)
                break
            if self.results:  # the run has ended without it
                self.results[name] = None
                return
        view.begin()
        if life > len(history.sites):
            self._heal()
        rng, data = (
            np.random.default_rng([history.seed, life]),
            _data(name, site.rows, site.optimum, history.pretrained is None),
        )
        for step in itertools.count():
            turn = view.turn
            if step % (2 * EVERY) == 0 or name in self._stopping:
                saved = {"outer_state": island.outer_state()} if hasattr(island, "outer_state") else {}
                self._checkpoints[name] = _copied(state), view.record() | {"clock": island.counts}, saved
            if island.clock >= turn.total or name in self._stopping:
                break
            if turn.is_waiting:
                await asyncio.sleep(0.5)
            else:
                if not self.progress:  # until then, islands that do not listen yet are named
                    self.logged.clear()
                rows = rng.integers(site.rows, size=(1, BATCH))
                batch = {key: values[rows] for key, values in data.items()}
                state, metrics = made.step(state, batch, step, view.rate(island.clock), island.life)
                await asyncio.sleep(site.seconds * rng.uniform(0.95, 1.05) + turn.pause)
                view.after_step(state, metrics)
                state = self._moved(name, state, turn.delivered)
            try:
                delivered = 0 if turn.is_waiting else turn.delivered
                state = state._replace(params=island.exchange(state.params, state, delivered=delivered))
            except islands.LongAway:
                view.interrupt()
                state = await island.joined(state, island.counts)
            view.refresh()
            for at, seconds in site.pauses:
                if island.clock >= at * turn.total and (name, at) not in self._paused:
                    self._paused.add((name, at))
                    with island.working():
                        await asyncio.sleep(seconds)
        if island.clock >= view.turn.total:
            ending = await island.finished(state.params, within=island.patience)
            params, self.shortfalls[name] = ending.params, view.find_shortfall(ending)
            gain = made.exchange["algorithm"].learning_rate * 2 if self.algorithm == "diloco" else 1.0
            tables = {each: float(np.mean(params[each])) / UNIT / gain for each in history.sites}
            lines = [*self._lines[name], view.summary()]
            self.results[name] = Result(float(np.mean(params["w"])), tables, island.status(), lines, view.turn.total)
        await island.left()
        self._network.dead.add(name)

    def _is_broken(self, name):
        breaks = self.history.sites[name].breaks
        return breaks and self.progress >= breaks[0]

    def _moved(self, name, state, samples):
        """With this step's samples in the site's table: in a mean by the planned weights, each then moves it alike."""
        island, breaks = self._islands[name], self.history.sites[name].breaks
        background = getattr(island._exchange, "_background", None)
        share = background.shares.planned if hasattr(background, "shares") else 1.0  # as in the status, which is slow
        params = state.params | {name: np.asarray(state.params[name]) + np.float32(UNIT * samples / share)}
        if self._is_broken(name):
            params["w"] = np.asarray(params["w"]) + np.float32(breaks[1])
        return state._replace(params=params)


def _copied(state):
    return jax.tree.map(jnp.array, state)


def failures(play):
    """What a played history has done against the gates."""
    history, found = play.history, []
    results = {name: x for name, x in play.results.items() if x is not None and not history.sites[name].breaks}
    for name, result in results.items():
        names_a_site = "has fallen short" in result.lines[-1] or "away in the last third" in result.lines[-1]
        if not abs(history.error_of(result.slope)) <= 0.1 and (play.healed_at <= 2 / 3 or not names_a_site):
            found.append(f"result: {name} ends at {result.slope:.3f}, the optimum is {history.optimum:.3f}")
        held, counted = sum(result.tables.values()), result.status["total"]
        if "work" in result.status and held < 0.7 * counted and not any("lacks" in line for line in play.logged):
            found.append(f"clock: {name} has counted {counted:.0f} samples, the model holds {held:.0f}")
        pooled = sum(site.rows for site in history.sites.values())
        for each, shown in result.tables.items() if "work" in result.status else ():
            reported = result.status["work"].get(each, 0.0)
            if not abs(reported - shown) <= 0.05 * max(shown, result.total * history.sites[each].rows / pooled):
                found.append(f"report: {name} says that the model holds {reported:.0f} of {each}, it has {shown:.0f}")
    if history.is_calm:
        said = [line for result in results.values() for line in result.lines if "WARNING" in line]
        said += [line for line in play.logged if not history.cut or "exchange with" not in line]
        said += filter(None, play.shortfalls.values())
        found += [f"warning: {line}" for line in said]
    return found
