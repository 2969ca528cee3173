"""The pictures of the README and the pages, as SVG files in docs: `python -m docs.pictures`.

The library's own pools and tables determine who hears whom. What sending less costs comes from experiments/results.
"""

import math
import pathlib

from crossover_jax.topology import Pool, latin, shuffle
from crossover_jax.topology.tables import Table
from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.reporting import svg
from crossover_jax.trainer.reporting.colours import ALGORITHM_COLOURS
from crossover_jax.trainer.reporting.intervals import Interval, paired

WORKERS, SEGMENTS = 4, 3
COLOURS = ("#4477aa", "#ee8866", "#44aa77", "#aa4488", "#bbaa33", "#66bbdd", "#994433", "#777777")  # by worker
WIDTH, HEIGHT, LEFT, TOP, ROW = 900, 170, 96, 44, 31  # size of the exchange; where bars begin; height of a worker's row
BAR, GAP, COLUMN, THICK = 76, 84, 268, 20  # a bar's width, gap between two, distance of segments; a bar's thickness
STYLE = 'font-family="sans-serif" font-size="13"'
POOL_OF, ROUNDS, STEPS = 8, 7, 6  # of pool and table
RESULTS = pathlib.Path(__file__).parents[1] / "experiments" / "results"
BASELINE = "AllReduce, Muon"
RING_MEGABYTES = 1.063104  # per step, of AllReduce with eight workers
ARMS = {  # of language models: its study, the end of its name that is at the point, and how far above that is
    BASELINE: ("lm_bytes", "right", 8),
    "AllReduce, AdamW": ("lm_bytes", "right", 4),
    "outer, Muon": ("lm_blocking", "left", 6),
    "diloco every 10, Muon": ("lm_blocking", "left", 16),
    "diloco, Muon": ("lm_bytes", "right", -4),
}


def drawn() -> tuple[Pool, Table]:
    return latin(WORKERS, SEGMENTS, seed=1), shuffle(SEGMENTS, SEGMENTS, seed=1)


def exchange() -> str:
    """Four workers, three segments, a pool of three shifts, and the first row of its table."""
    pool, table = drawn()
    parts = []
    for i in range(WORKERS):
        parts.append(_text(LEFT - 12, TOP + ROW * i + 15, f"worker {i}", anchor="end", colour=COLOURS[i]))
    for s in range(SEGMENTS):
        x, heard = LEFT + s * COLUMN, pool.receive_from[table[0, s], 0].tolist()
        middle = x + BAR + GAP / 2
        parts.append(_text(middle, 24, f"segment {s}"))
        for i, j in enumerate(heard):
            here, there = (TOP + ROW * k + THICK / 2 for k in (j, i))
            curve = f"M{x + BAR} {here:g}C{middle:g} {here:g} {middle:g} {there:g} {x + BAR + GAP} {there:g}"
            parts.append(f'<path d="{curve}" fill="none" stroke="{COLOURS[j]}" stroke-width="3"/>')
            parts.append(_bar(x, TOP + ROW * i, BAR, COLOURS[i]))
            parts.append(_bar(x + BAR + GAP, TOP + ROW * i, BAR / 2, COLOURS[i]))
            parts.append(_bar(x + BAR + GAP + BAR / 2, TOP + ROW * i, BAR / 2, COLOURS[j]))
    title = "An exchange: each segment of a model goes to another worker, and becomes half of the two"
    return _picture(title, WIDTH, HEIGHT, parts)


def pool() -> str:
    """The first three rounds of a pool of eight workers: arrows go from speakers to listeners."""
    rounds, parts = latin(POOL_OF, ROUNDS), []
    for p in range(3):
        centre = 150 + 300 * p
        spots = [
            (centre + 88 * math.sin(2 * math.pi * i / POOL_OF), 138 - 88 * math.cos(2 * math.pi * i / POOL_OF))
            for i in range(POOL_OF)
        ]
        parts.append(_text(centre, 24, f"round {p}"))
        for i, j in enumerate(rounds.receive_from[p, 0].tolist()):
            (x0, y0), (x1, y1) = spots[j], spots[i]
            part = 1 - 17 / math.hypot(x1 - x0, y1 - y0)  # the arrow ends where the circle begins
            line = f'x1="{x0:.1f}" y1="{y0:.1f}" x2="{x0 + part * (x1 - x0):.1f}" y2="{y0 + part * (y1 - y0):.1f}"'
            parts.append(f'<line {line} stroke="{COLOURS[j]}" stroke-width="2" marker-end="url(#a{j})"/>')
        for i, (x, y) in enumerate(spots):
            parts.append(f'<circle cx="{x:.1f}" cy="{y:.1f}" r="13" fill="{COLOURS[i]}"/>')
            parts.append(_text(x, y + 4.5, str(i), colour="#ffffff"))
    heads = "".join(
        f'<marker id="a{i}" markerWidth="9" markerHeight="8" refX="8" refY="4" orient="auto" '
        f'markerUnits="userSpaceOnUse"><path d="M0 0L9 4L0 8z" fill="{colour}"/></marker>'
        for i, colour in enumerate(COLOURS)
    )
    title = "Three rounds of a pool: in each every worker sends to one other and receives from one other"
    return _picture(title, WIDTH, 250, [f"<defs>{heads}</defs>", *parts])


def table() -> str:
    """Whom worker 0 hears: a row for each step, a column for each segment."""
    rounds, chosen = latin(POOL_OF, ROUNDS), shuffle(ROUNDS, ROUNDS)
    parts = [_text(LEFT + 100 * s + 50, 24, f"segment {s}") for s in range(ROUNDS)]
    for step in range(STEPS):
        y = 36 + ROW * step
        parts.append(_text(LEFT - 12, y + 15, f"step {step}", anchor="end"))
        for s in range(ROUNDS):
            j = int(rounds.receive_from[chosen[step, s], 0, 0])
            parts.append(_bar(LEFT + 100 * s + 2, y, 96, COLOURS[j]))
            parts.append(_text(LEFT + 100 * s + 50, y + 15, f"from {j}", colour="#ffffff"))
    title = "A table: at each step each segment of worker 0 receives from another worker"
    return _picture(title, LEFT + 100 * ROUNDS + 20, 36 + ROW * STEPS, parts)


def orders() -> str:
    """When an exchange happens: a row for each algorithm, time from left to right."""
    gradient, update, sent = "#4477aa", "#44aa77", "#ee8866"
    rows: dict[str, list[tuple[float, float, int, str]]] = {  # beginning and length in steps, lane, colour
        "mix_after": [(1.6 * k + d, w, 0, c) for k in range(3) for d, w, c in _step(gradient, update, sent)],
        "mix_during": [
            *((1.2 * k + d, w, 0, c) for k in range(4) for d, w, c in _step(gradient, update)),
            *((1.2 * k, 0.4, 1, sent) for k in range(4)),
        ],
        "outer, every=4": [
            *((1.2 * k + d, w, 0, c) for k in range(4) for d, w, c in _step(gradient, update)),
            (4.8, 0.4, 0, sent),
        ],
        "the same, overlap": [
            *((1.2 * k + d, w, 0, c) for k in range(4) for d, w, c in _step(gradient, update)),
            (0, 4.7, 1, sent),
        ],
    }
    unit, left, parts = 140, 150, []
    for row, (name, bars) in enumerate(rows.items()):
        y = 42 + 56 * row
        parts.append(_text(left - 12, y + 15, name, anchor="end"))
        parts += [_bar(left + unit * x, y + 22 * lane, unit * w - 3, colour, 18) for x, w, lane, colour in bars]
    for k, (name, colour) in enumerate((("gradient", gradient), ("update", update), ("exchange", sent))):
        parts.append(_bar(left + 130 * k, 10, 18, colour, 14))
        parts.append(_text(left + 130 * k + 26, 22, name, anchor="start"))
    title = "When an exchange happens: after the update, during the gradient, or beside several steps"
    return _picture(title, WIDTH, 264, parts)


def frontier() -> str:
    """What sending less costs a language model: bits per byte above AllReduce, against the share of its bytes."""
    with svg.plain_style(font_size=13):
        figure = svg.figure_of_size(WIDTH, 300, "white")
        axes = figure.add_axes((0.1, 0.17, 0.87, 0.73), xscale="log", xlim=(1 / 900, 1.4))
        axes.axhline(0, color="#000000", linewidth=0.8, linestyle=":")
        for arm, (study, side, above) in ARMS.items():
            share, loss = _beside_allreduce(study, arm)
            colour = ALGORITHM_COLOURS[arm.split()[0].rstrip(",").lower()]  # an arm's name begins with its algorithm
            axes.errorbar(share, loss.mean, loss.half, color=colour, marker="o", markersize=9, linewidth=2)
            offset = (10 if side == "left" else -10, above)
            axes.annotate(arm, (share, loss.mean), offset, textcoords="offset points", ha=side, color=colour)
        axes.minorticks_off()
        axes.set_xticks([1 / 300, 1 / 100, 1 / 30, 1 / 10, 1 / 3, 1], ["1/300", "1/100", "1/30", "1/10", "1/3", "1"])
        axes.set_xlabel("bytes of the whole run, as a share of AllReduce's in float32")
        axes.set_title("bits per byte above AllReduce with Muon; lower is better", loc="left", fontsize=13)
        axes.grid(axis="y", color="#dddddd")
        return svg.as_svg(figure, "Bits per byte above AllReduce with Muon, against the share of its bytes") + "\n"


def _beside_allreduce(study: str, arm: str) -> tuple[float, Interval]:
    """An arm's share of a whole run's bytes, and its bits per byte above the baseline with the same seeds."""
    rows = csv_rows.read(RESULTS / f"{study}.csv")
    bits = [{row["seed"]: row["bits_per_byte"] for row in rows if row["arm"] == name} for name in (arm, BASELINE)]
    sent = next(row["megabytes_sent"] / row["step"] for row in rows if row["arm"] == arm)
    return 1.0 if arm.startswith("AllReduce") else sent / RING_MEGABYTES, paired(*bits)


def _step(gradient: str, update: str, sent: str = "") -> list[tuple[float, float, str]]:
    """A step's bars: beginning, length and colour of each."""
    return [(0, 1, gradient), (1, 0.2, update), *([(1.2, 0.4, sent)] if sent else [])]


def _picture(title: str, width: float, height: float, parts: list[str]) -> str:
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" role="img">'
    ground = f'<rect width="{width}" height="{height}" fill="#ffffff"/>'
    return "\n".join([head, f"<title>{title}</title>", ground, *parts, "</svg>", ""])


def _text(x: float, y: float, text: str, *, anchor: str = "middle", colour: str = "") -> str:
    fill = f' fill="{colour}"' if colour else ""
    return f'<text x="{x:g}" y="{y:g}" text-anchor="{anchor}"{fill} {STYLE}>{text}</text>'


def _bar(x: float, y: float, width: float, colour: str, thick: float = THICK) -> str:
    return f'<rect x="{x:g}" y="{y:g}" width="{width:g}" height="{thick:g}" fill="{colour}"/>'


PICTURES = (exchange, pool, table, orders, frontier)

if __name__ == "__main__":
    for picture in PICTURES:
        pathlib.Path(__file__).with_name(f"{picture.__name__}.svg").write_text(picture())
