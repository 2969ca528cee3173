"""What a race has measured, and what follows from it: contenders, forms, rows, and tables for a page."""

import functools
import itertools
import math
import pathlib
import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from benchmarks.network.contenders import tasks
from benchmarks.network.contenders.tasks import TASKS, Task, is_peer, period_of
from crossover_jax import plan
from crossover_jax.calibration import bits_per_second
from crossover_jax.trainer.files import csv_rows

STEPS = ("task", "contender", "hosts", "part", "learning_rate", "seed", "steps", "best")
SECONDS = ("task", "contender", "hosts", "link", "wait", "slowness", "count", "step_s", "frame_bytes", "steal")
WHOLE = ("task", "contender", "hosts", "link", "wait", "learning_rate", "seed", "steps", "seconds", "score", "steal")
ISLANDS = (*SECONDS[:6], "learning_rate", "seed", "steps", "seconds", "best")
COLUMNS = {"steps": STEPS, "seconds": SECONDS, "whole": WHOLE, "islands": ISLANDS}
HEADERS = 1.05  # ratio of frame bytes to message bytes: docs/performance.md
LATENCY = 1e-4  # seconds that a message takes between two idle hosts of `hosts.py`
GAP = 1e-4  # seconds per message and host, on two cores: from an all-reduce of 3 kB with the race's scheduler
MAX_STEAL = 0.05  # a timing is disturbed if the hypervisor took more of the cores' time
FIRST_SEED = 7  # of runs on test examples; earlier seeds were seen while settings were chosen
CLOSE_SEEDS, CLOSE_TURNS = 9, 3  # of contenders whose times are close to a goal; of the turns the median counts
RELATIVE = "streamed/4/int4/relative/during"
AVERAGE = "average/int4/relative/during"
STREAMED = ("streamed/4/during", "streamed/4/int4/during")
GOSSIP = ("sgp", "crossover", "rows/during", "int8/during", "int8/3", *STREAMED, RELATIVE, "outer/16/int8")
OURS, POWER = ("allreduce", AVERAGE, *GOSSIP), ("power/4/2", "power/2/2")
DECENT, LOCAL = ("decent/complete", "decent/one-peer-exp"), ("post_local/4/100", "post_local/16/0", "post_local/64/0")
DILOCO, TORCHFT = ("diloco/4", "diloco/16", "diloco/64"), ("torchft/16", "torchft/64")
OTHER_DILOCO, ACCUM = ("diloco/64/0.5", "torchft/64/32"), "decent/one-peer-exp/accum"
THEIRS = ("ddp", "ddp/fp16", *POWER, *DECENT, *LOCAL, *DILOCO, "diloco/16/0.5", *TORCHFT, *OTHER_DILOCO)
SLOWER = ("post_local/64/0", "diloco/4", *OTHER_DILOCO, ACCUM)  # not timed: other settings do better
MAIN = ("allreduce", "int8/during", "ddp", "power/4/2", "decent/one-peer-exp", "diloco/16", "diloco/64")
OF_TEXT = (*MAIN, AVERAGE, *STREAMED, "ddp/fp16", "diloco/4/0.5", "diloco/16/0.5", *LOCAL, ACCUM)
SHORT = (*MAIN, AVERAGE, RELATIVE, "rows/during", "power/2/2", "post_local/4/100")
CLOSE = {
    "images": ("allreduce", "int8/during", STREAMED[1], RELATIVE, AVERAGE, *POWER, "diloco/64"),
    "text": ("allreduce", "int8/during", AVERAGE),
}
SHOWN = {  # contenders, as pages and pictures call them
    "alone": "no exchange, JAX",
    "local": "no exchange, PyTorch",
    "allreduce": "ours, AllReduce",
    "plain": "JAX's pmean with optax",
    "sgp": "ours, SGP",
    "crossover": "ours, gossip with its defaults",
    "whole": "ours, gossip in one segment",
    "rows": "ours, gossip by rows",
    "rows/during": "ours, gossip by rows, during",
    "int8": "ours, gossip in int8",
    "int8/during": "ours, gossip in int8, during",
    "int8/3": "ours, gossip three times in int8",
    "streamed/4/during": "ours, a quarter in int8, during",
    "streamed/4/int4/during": "ours, a quarter in int4, during",
    RELATIVE: "ours, a quarter in int4, relative, during",
    AVERAGE: "ours, average in int4, during",
    "islands/1": "in int8",
    "islands/1/int4/relative": "in int4, relative",
    "outer/4/rows": "ours, outer steps every 4, float32",
    "outer/16/int8": "ours, outer steps every 16",
    "ddp": "PyTorch DDP",
    "ddp/fp16": "DDP in float16",
    **{f"power/{rank}/2": f"DDP with PowerSGD, rank {rank}" for rank in (2, 4)},
    "decent/one-peer-exp/accum": "Decent-DP, one peer, AccumAdamW",
    "torchft/64/32": "torchft's DiLoCo every 64, overlapped",
    **{f"diloco/{h}/0.5": f"DiLoCo every {h}, μ 0.5" for h in (4, 16, 64)},
    "decent/complete": "Decent-DP, complete",
    "decent/one-peer-exp": "Decent-DP, one peer",
    "post_local/4/100": "PostLocalSGD every 4",
    **{f"post_local/{h}/0": f"PostLocalSGD every {h}" for h in (16, 64)},
    **{f"diloco/{h}": f"DiLoCo every {h}" for h in (4, 16, 64)},
    **{f"torchft/{h}": f"torchft's DiLoCo every {h}" for h in (4, 16, 64)},
}
# Who takes its steps from whom. DDP in float16 gets the benefit of the doubt: its rounding costs no step.
SAME = {"ddp": "allreduce", "ddp/fp16": "allreduce", "torchft/16": "diloco/16", "torchft/64": "diloco/64"}
ON_A_MESH = {"islands/1": "int8/3", "islands/1/int4/relative": RELATIVE}  # from whom islands take their learning rate
KINDS = ("ours", "peers at every step", "DDP with PowerSGD", "peers at an interval")
BASES = {False: "alone", True: "local"}  # the contender without an exchange, by `is_peer`


Cell = tuple[str, str, float]  # contender, link, wait


class Form(NamedTuple):
    hosts: int
    tasks: tuple[str, ...]
    contenders: tuple[str, ...]
    links: tuple[str, ...]
    waits: tuple[float, ...]
    seeds: int
    whole: tuple[Cell, ...] = ()
    islands: tuple[Cell, ...] = ()
    slowness: float = 5.0  # with islands, host 0 waits so many times as long
    changed: dict | None = None  # changes to the task
    of_text: tuple[str, ...] = ()  # contenders of the text task, if fewer; timed with the first wait only
    untimed: tuple[str, ...] = ()
    tunes: bool = True  # learning rates; otherwise they come from the published rows
    close: Mapping[str, tuple[str, ...]] = {}  # by task, contenders with more seeds, and more turns at the first wait


LINKS = ("5mbit", "50mbit", "200mbit")
WHOLE_CELLS = (
    ("int8/during", "50mbit", 0.05),
    ("rows/during", "200mbit", 0.05),
    ("streamed/4/during", "5mbit", 0.05),
    (AVERAGE, "50mbit", 0.05),
    ("decent/one-peer-exp", "50mbit", 0.05),
)
SLOW_CELLS = (("islands/1/int4/relative", "5mbit", 0.05), ("islands/1", "50mbit", 0.05))
TINY = {"steps": 40, "level": 0.3, "held_out_level": 0.3, "rates": (0.1,)}
FORMS = {
    "tiny": Form(
        hosts=2,
        tasks=("images",),
        contenders=("allreduce", "outer/4/rows", "int8/3", "int8/during"),
        links=("50mbit",),
        waits=(0.01,),
        seeds=1,
        whole=(("outer/4/rows", "50mbit", 0.01),),
        islands=(("islands/1", "50mbit", 0.01),),
        slowness=1.0,
        changed=TINY,
    ),
    "tiny_peers": Form(
        hosts=2,
        tasks=("images",),
        contenders=("int8", "ddp", "ddp/fp16", "power/4/2", *DECENT, "diloco/4", "torchft/4"),
        links=("50mbit",),
        waits=(0.01,),
        seeds=1,
        whole=(("ddp", "50mbit", 0.01),),
        changed=TINY,
    ),
    "short": Form(8, ("images",), SHORT, LINKS, (0.05,), 1, tunes=False),
    "full": Form(
        hosts=8,
        tasks=("images", "text"),
        contenders=(*OURS, *THEIRS),
        links=LINKS,
        waits=(0.05, 0.2),
        seeds=3,
        whole=WHOLE_CELLS,
        islands=SLOW_CELLS,
        of_text=OF_TEXT,
        untimed=SLOWER,
        close=CLOSE,
    ),
}
PUBLISHED = pathlib.Path(__file__).parent / "results"


class Results:
    """The existing rows of a form, in a folder."""

    def __init__(self, form: Form, out: pathlib.Path):
        self.form, self.out = form, out

    def rows(self, kind: str, **like: object) -> list[dict[str, str]]:
        """The rows that have these values."""
        path = self.out / f"race_{kind}.csv"
        found = _read(path, path.read_bytes()) if path.exists() else []
        like = {"hosts": self.form.hosts, **like}
        return [row for row in found if all(_same(row[name], value) for name, value in like.items())]

    def quiet_rows(self, kind: str, **like: object) -> list[dict[str, str]]:
        """The timings that were not disturbed. Their times play no part in this choice."""
        return [row for row in self.rows(kind, **like) if float(row.get("steal") or 0) <= MAX_STEAL]

    def counted_rows(self, kind: str, **like: object) -> list[dict[str, str]]:
        """The quiet timings; without any, the least disturbed one."""
        return self.quiet_rows(kind, **like) or sorted(self.rows(kind, **like), key=lambda r: float(r["steal"]))[:1]

    def task(self, name: str) -> Task:
        return TASKS[name]._replace(**self.form.changed or {})

    def contenders(self, name: str) -> tuple[str, ...]:
        return self.form.of_text or self.form.contenders if name == "text" else self.form.contenders

    def best_rate(self, name: str, contender: str) -> float:
        """The learning rate with fewest steps on held-out examples; of equals, the best score, then the highest."""
        if not self.form.tunes:
            return Results(FORMS["full"], PUBLISHED).best_rate(name, contender)
        sign = -1 if not TASKS[name].is_loss else 1
        rows = self.rows("steps", task=name, contender=self.as_trained(contender), part="validation")
        ranks = {float(row["learning_rate"]): (float(row["steps"] or "inf"), sign * float(row["best"])) for row in rows}
        return min(sorted(ranks, reverse=True), key=ranks.__getitem__)

    def as_trained(self, contender: str) -> str:
        """The contender whose steps are counted: if the same algorithm runs twice, one is enough."""
        same = SAME.get(contender, contender)
        return same if same in self.form.contenders else contender

    def step_seconds(self, name: str, contender: str, link: str, wait: float, slowness: float = 1.0) -> float | None:
        """The median of the timings that count; None if nothing was measured."""
        same = {"task": name, "link": link, "wait": wait, "slowness": slowness}
        rows = self.counted_rows("seconds", contender=without_warmup(contender), **same)
        return statistics.median([float(row["step_s"]) for row in rows]) if rows else None

    def tested(self, name: str, contender: str, **like: object) -> list[dict[str, str]]:
        """Runs on test examples with the best learning rate; others are of an earlier tuning."""
        rows = self.rows("steps", task=name, contender=self.as_trained(contender), part="test", **like)
        return [row for row in rows if float(row["learning_rate"]) == self.best_rate(name, contender)]

    def steps_to_level(self, name: str, contender: str) -> list[float]:
        """Steps of each seed; infinite if it did not reach the level."""
        return [float(row["steps"] or "inf") for row in self.tested(name, contender)]

    def seconds_to_level(self, name: str, contender: str, link: str, wait: float, slowness: float = 1.0) -> list[float]:
        """Seconds of each seed, infinite if it did not reach the level; none at all if a part was not measured."""
        each, ddp = (self.step_seconds(name, c, link, wait, slowness) for c in (contender, "ddp"))
        if each is None or (warmup_of(contender) and ddp is None):
            return []
        return self._costs_to_level(name, contender, each, ddp)

    def _costs_to_level(self, name: str, contender: str, each: float, ddp: float | None) -> list[float]:
        """Each seed's sum over its steps: one of the warmup costs `ddp`, any other `each`."""
        first, steps = warmup_of(contender), self.steps_to_level(name, contender)
        return [(min(s, first) * ddp if first else 0.0) + max(s - first, 0) * each for s in steps]

    def megabytes_to_level(self, name: str, contender: str) -> float:
        """What left a host until the median seed was at the level, with headers, as counted on the first link."""

        def each(contender: str) -> float:
            rows = self.rows("seconds", task=name, contender=without_warmup(contender), link=self.form.links[0])
            return statistics.median([float(row["frame_bytes"]) for row in rows] or [math.nan]) / 1e6

        return statistics.median(self._costs_to_level(name, contender, each(contender), each("ddp")))

    def fastest(self, name: str, contenders: Iterable[str], link: str, wait: float) -> float:
        """The least median of seconds to the level; infinite if none got there."""
        times = (statistics.median(self.seconds_to_level(name, c, link, wait) or [math.inf]) for c in contenders)
        return min(times, default=math.inf)

    def compute_alone(self, name: str, link: str, wait: float) -> float:
        """Seconds of AllReduce's steps if sending took no time; infinite if a part was not measured."""
        steps = statistics.median(self.steps_to_level(name, "allreduce") or [math.inf])
        return steps * (self.step_seconds(name, "alone", link, wait) or math.inf)

    # Tables

    def as_text(self) -> str:
        """Tables in Markdown, as they stand on the page."""
        parts = [self._table_of_ratios(), self._table_of_hidden()]
        for name in self.form.tasks:
            for wait in self.form.waits:
                parts += [self._table_of_levels(name, wait), self._table_of_steps(name, wait)]
            parts.append(self._table_of_others(name))
        return "\n\n".join([part for part in [*parts, self._table_of_islands(), self._table_of_whole()] if part])

    def _table_of_ratios(self) -> str:
        """Our fastest contender beside the fastest peer of each kind."""
        lines = []
        for name, wait, link in itertools.product(self.form.tasks, self.form.waits, self.form.links):
            kinds = ([c for c in self.contenders(name) if kind_of(c) == kind] for kind in KINDS)
            ours, *peers = (self.fastest(name, contenders, link, wait) for contenders in kinds)
            if math.isfinite(ours):
                others = *peers, self.compute_alone(name, link, wait)
                cells = [f"{each:.0f} s ({ours / each:.2f})" if math.isfinite(each) else "" for each in others]
                lines.append((f"{name}, {1e3 * wait:g} ms", shown_rate(link), f"{ours:.0f} s", *cells))
        return markdown_table(("task, wait", "link", *KINDS, "compute alone"), lines)

    def _table_of_hidden(self) -> str:
        """What an exchange adds to a step on images, wherever its transfer is shorter than the wait."""
        lines, cells = [], list(itertools.product(self.form.waits, self.form.links))

        def extra(contender: str, wait: float, link: str) -> str:
            each, alone = (self.step_seconds("images", c, link, wait) for c in (contender, BASES[is_peer(contender)]))
            hides = predict(contender, self.task("images"), self.form.hosts, link, wait) == wait
            return f"{1e3 * (each - alone):+.1f} ms ({each / alone:.2f})" if hides and each and alone else ""

        for contender in self.form.contenders:
            if any(shown := [extra(contender, *cell) for cell in cells]):
                lines.append((SHOWN[contender], *shown))
        return markdown_table(("hidden", *(f"{1e3 * wait:g} ms, {shown_rate(link)}" for wait, link in cells)), lines)

    def _table_of_levels(self, name: str, wait: float) -> str:
        links, lines = self.form.links, []
        for contender in self.contenders(name):
            times = [self.seconds_to_level(name, contender, link, wait) for link in links]
            if any(times):
                steps = self.steps_to_level(name, contender)
                shown = [_as_seconds(each) if each else "" for each in times]
                rate, sent = self.best_rate(name, contender), self.megabytes_to_level(name, contender)
                shown.append(f"{sent:.0f} MB" if math.isfinite(sent) else "")
                cells = SHOWN[contender], f"{rate:g}", _with_range(steps, "g"), *shown
                lines.append((statistics.median(times[0] or [math.inf]), cells))
        header = f"{name}, a wait of {1e3 * wait:g} ms", "learning rate", "steps", *map(shown_rate, links), "sent"
        return markdown_table(header, [cells for _, cells in sorted(lines, key=lambda line: line[0])])

    def _table_of_others(self, name: str) -> str:
        """Contenders whose steps were counted but not timed."""
        lines = []
        for contender in self.contenders(name):
            rows = self.tested(name, contender)
            if rows and not self.rows("seconds", task=name, contender=without_warmup(contender)):
                best = _with_range([float(row["best"]) for row in rows], ".4f")
                steps = _with_range(self.steps_to_level(name, contender), "g")
                lines.append((SHOWN[contender], f"{self.best_rate(name, contender):g}", steps, best))
        return markdown_table((f"{name}, not timed", "learning rate", "steps", "best score"), lines)

    def _table_of_steps(self, name: str, wait: float) -> str:
        lines = []
        for contender in (BASES[False], BASES[True], *self.contenders(name)):
            cells = []
            for link in self.form.links:
                each = self.step_seconds(name, contender, link, wait)
                alone = self.step_seconds(name, BASES[is_peer(contender)], link, wait)
                if each is None:
                    cells.append("")
                    continue
                predicted = predict(without_warmup(contender), self.task(name), self.form.hosts, link, alone or wait)
                is_base = contender in BASES.values()
                cells.append(f"{1e3 * each:.0f} ms" + ("" if is_base else f" ({predicted / each:.2f})"))
            if any(cells):
                lines.append((SHOWN[contender], *cells))
        return markdown_table((f"{name}, a wait of {1e3 * wait:g} ms", *map(shown_rate, self.form.links)), lines)

    def _table_of_whole(self) -> str:
        lines = []
        for contender, link, wait in self.form.whole:
            rows = self.counted_rows("whole", contender=contender, link=link, wait=wait)
            each = self.step_seconds("images", contender, link, wait)
            if rows and each is not None:
                steps, took = int(rows[0]["steps"]), statistics.median(float(row["seconds"]) for row in rows)
                shown = f"{took:.0f} s", f"{each * steps:.0f} s", f"{each * steps / took:.2f}", rows[0]["score"]
                lines.append((SHOWN[contender], shown_rate(link), str(steps), *shown))
        return markdown_table(("end to end", "link", "steps", "took", "product", "ratio", "score"), lines)

    def _table_of_islands(self) -> str:
        """Islands beside DDP, whose steps a slow host makes longer, but not more numerous."""
        lines = []
        found = self.rows("islands")
        for run in sorted({(row["contender"], row["link"], row["wait"], row["slowness"]) for row in found}):
            contender, link, wait, slowness = run[0], run[1], float(run[2]), float(run[3])
            rows = self.rows("islands", contender=contender, link=link, wait=wait, slowness=slowness)
            steps, seconds = ([float(row[key] or "inf") for row in rows] for key in ("steps", "seconds"))
            ddp, ratio = self.seconds_to_level(rows[0]["task"], "ddp", link, wait, slowness), ""
            if ddp and math.isfinite(statistics.median(seconds)):
                ratio = f"{statistics.median(seconds) / statistics.median(ddp):.2f}"
            shown = _as_seconds(seconds), f"{statistics.median(ddp):.0f} s" if ddp else "", ratio
            slow = f"{slowness:g} times" if slowness != 1 else "no"
            lines.append((SHOWN[contender], shown_rate(link), slow, _with_range(steps, "g"), *shown))
        return markdown_table(("islands", "link", "a slow host", "steps", "islands", "DDP", "ratio"), lines)


def kind_of(contender: str) -> str:
    """
    >>> [kind_of(text) for text in ("outer/16/int8", "ddp/fp16", "power/1/2", "diloco/16")] == list(KINDS)
    True
    """
    ours, dense, low_rank, rare = KINDS
    if not is_peer(contender):
        return ours
    return rare if period_of(contender) > 1 else low_rank if contender.startswith("power/") else dense


def is_reached(score: float, task: Task) -> bool:
    return score <= task.level if task.is_loss else score >= task.level


def best_of(scores: Sequence[float], task: Task) -> float:
    return (min if task.is_loss else max)(scores)


def warmup_of(contender: str) -> int:
    """How many steps of DDP come first."""
    return int(contender.split("/")[2]) if contender.startswith(("post_local/", "power/")) else 0


def without_warmup(contender: str) -> str:
    """
    >>> without_warmup("post_local/4/100")
    'post_local/4/0'
    """
    name, *options = contender.split("/")
    return f"{name}/{options[0]}/0" if warmup_of(contender) else contender


def predict(contender: str, task: Task, n: int, link: str, compute: float) -> float:
    """Seconds of a step that `crossover_jax.plan` predicts; `compute` is the step's time without an exchange."""
    on = plan.Link(bits_per_second(link) / 8 / HEADERS, LATENCY, n * GAP)
    name, *options = contender.split("/")
    model, every = 4.0 * tasks.num_params(task), period_of(contender)
    if name in ("alone", "local"):
        return compute
    if name in ("allreduce", "ddp", "post_local", "diloco", "torchft") or options == ["complete"]:
        exchange = plan.allreduce_seconds(model / 2 if "fp16" in options else model, n, on)
    elif name == "power":
        exchange = sum(plan.allreduce_seconds(4.0 * size, n, on) for size in low_rank_sizes(task, int(options[0])))
    elif name == "streamed":
        each = plan.ALL_BYTES["int4" if "int4" in options else "int8"]
        exchange = plan.gossip_seconds(each * model / 4 / int(options[0]), on)
    elif name == "average":
        exchange = plan.allreduce_seconds(plan.ALL_BYTES["int4"] * model / 4, n, on)
    elif "int8" in (name, *options):
        exchange = plan.gossip_seconds(plan.BYTES["int8"] * model / 4, on, rounds=3 if "3" in options else 1)
    else:
        # One of these pools' rounds is the shift by n / 2. PyTorch's swaps are as fast as its other messages.
        # The published rows are of version 0.2, whose swaps took twice as long on CPU hosts.
        swaps = {"sgp": 1 / math.log2(n), "crossover": 1 / (n - 1)}.get(name, 0.0)
        exchange = plan.gossip_seconds(model, on, swaps=swaps)
    if name == "torchft" and options[1:]:
        exchange = max(0.0, exchange - int(options[1]) * compute)
    hides = "during" in options or name == "decent"
    return max(compute, exchange / every) if hides else compute + exchange / every


def low_rank_sizes(task: Task, rank: int) -> tuple[int, int, int]:
    """Elements in PowerSGD's three all-reduces: what it cannot halve, the left factors, and the right ones.

    >>> low_rank_sizes(TASKS["images"], 1) == (256 + 10, 784 + 256, 256 + 10)
    True
    """
    matrices = [shape for shape in tasks.shapes(task).values() if 2 * rank * sum(shape) < math.prod(shape)]
    rows, columns = zip(*matrices, strict=True)
    return tasks.num_params(task) - sum(map(math.prod, matrices)), rank * sum(rows), rank * sum(columns)


@functools.lru_cache(maxsize=len(COLUMNS))
def _read(path: pathlib.Path, content: bytes) -> list[dict[str, str]]:
    """The rows of a file, parsed again only when its `content` has changed: the tables ask thousands of times."""
    return csv_rows.read(path, str)


def _same(text: str, value: object) -> bool:
    return text == value if isinstance(value, str) else float(text) == float(value)


def _with_range(values: Sequence[float], form: str) -> str:
    median, least, most = (
        f"{x:{form}}" if math.isfinite(x) else "never" for x in (statistics.median(values), min(values), max(values))
    )
    return f"{median} ({least} to {most})" if len(set(values)) > 1 else median


def _as_seconds(values: Sequence[float]) -> str:
    """
    >>> _as_seconds([1, 2, math.inf]), _as_seconds([math.inf])
    ('2 (1 to never) s', 'never')
    """
    return _with_range(values, ".0f") + (" s" if math.isfinite(min(values)) else "")


def shown_rate(link: str) -> str:
    """
    >>> shown_rate("50mbit")
    '50 Mbit/s'
    """
    return f"{link.removesuffix('mbit')} Mbit/s"


def markdown_table(header: Sequence[str], lines: Sequence[Sequence[str]]) -> str:
    rows = (header, ["---"] * len(header), *lines) if lines else ()
    return "\n".join("".join(f"| {cell} " if cell else "| " for cell in row) + "|" for row in rows)
