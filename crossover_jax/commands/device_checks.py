"""Check, on your own devices, whether exchanges are correct and how long they take.

An exchange is one step's gossip or all-reduce. `examine` measures the link between workers, and then compares each kind
of exchange with numpy's result and with the time that `plan` predicts. It returns a report, which the functions from
`findings` on turn into text.
"""

import re
import socket
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import multihost_utils
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from crossover_jax import topology
from crossover_jax._base.text_tables import as_table
from crossover_jax.commands.checks.hosts import from_each_process
from crossover_jax.commands.checks.outcome import REPORT_IT
from crossover_jax.costs import plan
from crossover_jax.exchange.cuts import Cut, by_size, whole
from crossover_jax.exchange.lowering import is_sent_as_sums
from crossover_jax.exchange.mixing import Mix, average, gossip, is_channels, make_table
from crossover_jax.topology import Pool
from crossover_jax.workers.step import per_worker

Report = dict[str, Any]  # JSON-serializable
# The HLO operations that are counted in a compiled exchange. The first three are forms of a permute.
COUNTED_OPERATIONS = (
    "collective-permute",
    "collective-permute-start",
    "send",
    "conditional",
    "all-gather",
    "all-reduce",
)
LEAST_MEGABYTES = 0.5
MAX_MESSAGE_SECONDS = 0.1  # in seconds; short, because `examine` sends over a hundred messages


class Kind(NamedTuple):
    """One kind of exchange to check: gossip over a topology, or an all-reduce if `pool` is None."""

    name: str
    pool: Pool | None = None
    cut: Cut = whole()
    table: Any = topology.cycle
    wire: str = "float32"

    def mix(self) -> Mix:
        """Build the function that performs this exchange."""
        return gossip(self.pool, self.cut, self.table, wire=self.wire) if self.pool else average()

    def permutes(self) -> int | None:
        """Return how many permutes this exchange should compile to; None if it needs other operations."""
        if self.pool and any(is_sent_as_sums(row.tolist()) for rows in self.pool.receive_from for row in rows):
            return None
        if self.pool and is_channels(make_table(self.table, self.pool, self.cut), self.cut):
            return int((self.pool.receive_from != np.arange(self.pool.num_workers)).any(-1).sum())
        return None

    def planned(self, elements: int, link: plan.Link, n: int) -> float:
        """Predict the seconds that this exchange takes among `n` workers, for a model with `elements` parameters."""
        size = elements * plan.BYTES[self.wire] * (self.pool.num_peers if self.pool else 1)
        return plan.gossip_seconds(size, link) if self.pool else plan.allreduce_seconds(size, n, link)

    @property
    def allowed(self) -> float:
        """The numerical tolerance of this exchange, for values from 0 to 1."""
        return 2e-2 if self.wire == "int8" else 1e-5

    def expected(self, x: np.ndarray, step: int, devices: int) -> np.ndarray:
        """Compute in numpy what this exchange should make of `x`, `[workers, elements]`.

        Each of a worker's `devices` splits its own shard into segments.
        """
        if not self.pool:
            return np.broadcast_to(x.mean(0), x.shape)
        table, matrix = make_table(self.table, self.pool, self.cut), self.pool.matrix
        parts = x.reshape(len(x), devices, self.cut.num_segments, -1)
        mixed = [np.tensordot(matrix(p), parts[:, :, s], 1) for s, p in enumerate(table[step % len(table)])]
        return np.stack(mixed, 2).reshape(x.shape)


def kinds(n: int) -> list[Kind]:
    """List the exchanges to check among n workers, one of each kind that the algorithms use."""
    pool = topology.latin(n, topology.advised_pool_size(n))
    crossover = Kind("crossover", pool, by_size(pool.num_rounds), topology.shuffle)
    return [
        crossover,
        crossover._replace(name="crossover in int8", wire="int8"),
        Kind("crossover_sgd_paper", topology.balanced(n, 4), by_size(4), topology.sample),
        Kind("sgp", topology.exponential(n)),
        Kind("d_psgd", topology.ring(n)),
        Kind("allreduce_sgd"),
    ]


def seconds_per_call(run: Callable[[Any], Any], state: Any, turns: int) -> float:
    """Time `state = run(state)`, and return the seconds per call of the fastest repetition.

    Each repetition makes four calls in a row. Other load on the machine can only make one slower.
    """
    times = []
    for _ in range(turns + 1):
        began = time.perf_counter()
        for _ in range(4):
            state = run(state)
        jax.block_until_ready(state)
        times.append((time.perf_counter() - began) / 4)
    return float(multihost_utils.broadcast_one_to_all(np.float32(min(times[1:]))))


class Trial(NamedTuple):
    """Compiles, checks and times exchanges on a mesh. All processes must run the same ones in the same order."""

    mesh: Mesh
    turns: int  # repetitions of each timing

    @property
    def num_workers(self) -> int:
        return self.mesh.shape["worker"]

    def size(self, kind: Kind, megabytes: float) -> int:
        """Return the number of elements in a model of about `megabytes`, divisible by all devices and segments."""
        unit = 1024 * self.mesh.size // self.num_workers * kind.cut.num_segments
        return unit * max(1, round(megabytes * 1e6 / 4 / unit))

    def place(self, x: Any) -> jax.Array:
        """Put an array on the mesh, split over the workers, or replicated if it is a scalar."""
        sharding = NamedSharding(self.mesh, P("worker") if np.ndim(x) else P())
        return jax.make_array_from_callback(np.shape(x), sharding, lambda at: np.asarray(x)[at])

    def compile_step(self, step: Callable, *shapes: tuple[int, ...]) -> tuple[jax.stages.Compiled, list[jax.Array]]:
        """Compile a step for all workers, and return it with inputs of these shapes."""
        sharding = NamedSharding(self.mesh, P("worker"))
        state = jax.jit(lambda: [jnp.ones((self.num_workers, *shape)) for shape in shapes], out_shardings=sharding)()
        run = per_worker(step, self.mesh, replicated=(1,))
        return run.lower(state, self.place(np.int32(0))).compile(), state

    def time_call(self, run: jax.stages.Compiled, state: Any) -> float:
        """Measure the seconds of one call of a compiled exchange."""
        t = self.place(np.int32(0))
        return seconds_per_call(lambda state: run(state, t), state, self.turns)

    def link(self, megabytes: float, num_hosts: int) -> plan.Link:
        """Measure the bandwidth and latency between workers by timing a small and a large message."""
        # Send to a worker on the next host, if there are several hosts.
        shift = max(1, self.num_workers // num_hosts) % self.num_workers or 1
        kind = Kind(
            "permute", Pool.from_peers((np.arange(self.num_workers)[None, None] - shift) % self.num_workers, 0.5)
        )
        # The cumulative sum makes the two sizes differ even after rounding.
        sizes = np.cumsum([self.size(kind, size) for size in (megabytes / 64, megabytes)]).tolist()
        small, large = (self.time_call(*self.compile_step(kind.mix(), (size,))) for size in sizes)
        rate = 4 * (sizes[1] - sizes[0]) / max(large - small, 1e-9)
        return plan.Link(rate, max(0.0, small - 4 * sizes[0] / rate))

    def examine(self, kind: Kind, megabytes: float, link: plan.Link) -> Report:
        """Check one exchange against numpy, time it, and count the collectives in its compiled program."""
        small, large = self.size(kind, 0.0), self.size(kind, megabytes)
        x, errors = np.random.default_rng(0).random((self.num_workers, small), np.float32), np.zeros(self.num_workers)
        distance = jax.jit(_largest_errors, out_shardings=NamedSharding(self.mesh, P()))
        run, _ = self.compile_step(kind.mix(), (small,))
        for step in (0, 1):
            expected = kind.expected(x, step, self.mesh.size // self.num_workers).astype(np.float32)
            actual = run([self.place(x)], self.place(np.int32(step)))
            errors = np.maximum(errors, distance(*actual, self.place(expected)))
        run, state = self.compile_step(kind.mix(), (large,))
        text = run.as_text() or ""
        return {
            "name": kind.name,
            "error": errors.max().item(),  # NaN if any error is NaN
            "worker": errors.argmax().item(),
            "allowed": kind.allowed,
            "seconds": self.time_call(run, state),
            "planned": kind.planned(large, link, self.num_workers),
            "permutes": kind.permutes(),
            "compiled": {name: len(re.findall(rf"[\])}}] {name}\(", text)) for name in COUNTED_OPERATIONS},
        }


def choose_megabytes(mesh: Mesh, most: float, num_hosts: int) -> float:
    """Probe the link with a small message, and choose a size for `examine` that does not take long on it."""
    link = Trial(mesh, turns=1).link(LEAST_MEGABYTES, num_hosts)
    return min(most, max(LEAST_MEGABYTES, MAX_MESSAGE_SECONDS * link.rate / 1e6))


def examine(
    mesh: Mesh,
    *,
    megabytes: float = 32.0,
    turns: int = 3,
    begin_stage: Callable[[str], None] = lambda stage: None,
) -> Report:
    """Check and time each kind of exchange on a mesh, and report the results with its layout and link.

    The larger messages have `megabytes` MB.
    `begin_stage` is called with the name of each stage. All processes must call `examine` with the same arguments.
    Raises `ValueError` for only one worker.

    >>> report = examine(jax.make_mesh((2,), ("worker",)), megabytes=0.1, turns=1)
    >>> max(found["error"] for found in report["exchanges"]) < 0.02
    True
    """
    trial = Trial(mesh, turns)
    if trial.num_workers < 2:
        raise ValueError(f"`mesh` must have at least 2 workers, got {trial.num_workers}: on a CPU pass `--devices 8`.")
    report = _describe_layout(mesh.devices.reshape(trial.num_workers, -1).tolist())
    begin_stage("the link")
    link = trial.link(megabytes, len(set(report["hosts"])))
    exchanges = []
    for kind in kinds(trial.num_workers):
        begin_stage(f"`{kind.name}`")
        exchanges.append(trial.examine(kind, megabytes, link))
    return report | {"link": link._asdict(), "exchanges": exchanges}


def examine_simulated(device: jax.Device, num_workers: int) -> Report:
    """Check each kind of exchange among workers that one device simulates.

    The report has the keys of `examine`. These workers have no link, so all times and programs are None.
    """
    exchanges = []
    for kind in kinds(num_workers):
        x = np.random.default_rng(0).random((num_workers, 1024 * kind.cut.num_segments), np.float32)
        run = per_worker(kind.mix(), num_workers, replicated=(1,))
        actual = [np.asarray(run(jax.device_put(x, device), np.int32(step))) for step in (0, 1)]
        errors = np.abs([actual[step] - kind.expected(x, step, 1) for step in (0, 1)]).max((0, 2))
        result = {
            "name": kind.name,
            "error": errors.max().item(),
            "worker": errors.argmax().item(),
            "allowed": kind.allowed,
        }
        exchanges.append(result | dict.fromkeys(("seconds", "planned", "permutes", "compiled")))
    return _describe_layout([[device]] * num_workers) | {"link": None, "exchanges": exchanges}


def _describe_layout(rows: list[list[jax.Device]]) -> Report:
    """Describe the platform, the hosts and each worker's devices for the report."""
    device = rows[0][0]
    return {
        "title": f"{len(rows)} workers of {len(rows[0])} device(s), {device.device_kind}, JAX {jax.__version__}",
        "platform": device.platform,
        "hosts": from_each_process(socket.gethostname()),
        "workers": [[[d.id, d.process_index, getattr(d, "slice_index", 0) or 0] for d in row] for row in rows],
    }


def findings(report: Report) -> Iterator[str]:
    """Yield each problem in a report, as a sentence that says what to do."""
    yield from (f"{fault}: {REPORT_IT}" for fault in faults(report))
    yield from advice(report)


def faults(report: Report) -> Iterator[str]:
    """Yield a sentence for each exchange whose result differs from numpy's."""
    for exchange in report["exchanges"]:
        if not exchange["error"] <= exchange["allowed"]:  # NaN is wrong too
            _, process, _ = report["workers"][exchange["worker"]][0]
            where = f"worker {exchange['worker']}, process {process} on {report['hosts'][process]}"
            yield f"`{exchange['name']}` is {exchange['error']:.2g} off its matrices at {where}"


def advice(report: Report) -> Iterator[str]:
    """Yield a hint for each finding that would slow training down."""
    hosts, workers, exchanges = report["hosts"], report["workers"], report["exchanges"]
    if len(hosts) > len(set(hosts)) == 1:
        yield f"all {len(hosts)} processes are on {hosts[0]}, and no link is between them: start some on another host"
    is_tpu = report["platform"] == "tpu"  # links are fast inside a TPU slice, and otherwise inside a host
    locations = [{slice_ if is_tpu else hosts[process] for _, process, slice_ in worker} for worker in workers]
    if split := [i for i, location in enumerate(locations) if len(location) > 1]:
        yield f"workers {split} span slow links, which carry their gradients too: pass more `--workers`"
    for x in exchanges:
        name, counts, slowdown = f"`{x['name']}`", x["compiled"], x["seconds"] / x["planned"]
        gathers = counts["all-gather"] + counts["all-reduce"] if len(workers[0]) == 1 else 0
        if x["permutes"] is not None and (_count_permutes(x) < x["permutes"] or counts["conditional"] or gathers):
            yield f"{name} should be {x['permutes']} permutes alone, but is {counts}: put this into a bug report"
        if "int8" in x["name"]:
            if (slowdown := x["seconds"] / exchanges[0]["seconds"]) > 1:
                yield f"{name} takes {slowdown:.1f} times as long as float32 on this link: leave `wire` out"
        elif slowdown > 1.5:
            advice = "try `in_flight=1`" if x["name"] == "crossover" else "plan with what was measured"
            yield f"{name} takes {slowdown:.1f} times what `plan` expects: {advice}"


def _count_permutes(x: Report) -> int:
    """Count the permutes and sends in an exchange's compiled program."""
    return sum(x["compiled"][name] for name in COUNTED_OPERATIONS[:3])


def as_text(report: Report) -> str:
    """Format the report's measurements, problems and next command as text."""
    problems = "\n".join(f"* {text}." for text in findings(report)) or "All is well."
    return f"{measurements(report)}\n\n{problems}\n\n{what_to_take(report)}"


def measurements(report: Report) -> str:
    """Format the measured link, and a table of each exchange's error and time."""
    rows = [
        (
            exchange["name"],
            f"{exchange['error']:.1g}",
            f"{1e3 * exchange['seconds']:.3g} ms",
            f"{1e3 * exchange['planned']:.3g} ms",
            _count_permutes(exchange),
        )
        for exchange in report["exchanges"]
    ]
    gbps, us = _format_link(report)
    table = as_table(("exchange", "error", "measured", "plan", "permutes"), rows)
    return f"""{report["title"]}
link of a worker: {gbps} Gbit/s, {us} µs

{table}"""


def what_to_take(report: Report) -> str:
    """Format the `plan` command that recommends an algorithm for the measured link."""
    gbps, us = _format_link(report)
    flags = f"--workers {len(report['workers'])} --link {gbps}gbit --link-us {us}"
    if report.get("verdict") and report["verdict"]["overlap"] == "not hidden":
        flags += " --after"
    return f"What to take: python -m crossover_jax plan {flags} --params P --compute-ms T"


def _format_link(report: Report) -> list[str]:
    """Format the measured bandwidth in Gbit/s and the latency in µs."""
    return [f"{scale * report['link'][key]:.4g}" for scale, key in ((8e-9, "rate"), (1e6, "latency"))]


def _largest_errors(actual: jax.Array, expected: jax.Array) -> jax.Array:
    """Return each worker's largest absolute error, or NaN if it has one.

    XLA:CPU's maximum of a large array may skip a NaN.
    """
    return jnp.where(jnp.isnan(actual).any(1), jnp.nan, jnp.abs(actual - expected).max(1))
