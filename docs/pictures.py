"""The pictures of the README and the pages, as SVG files in docs: `python -m docs.pictures`.

The library's own pools and tables determine who hears whom. What gossip costs comes from experiments/results.
"""

import math
import pathlib

from crossover_jax.topology import Pool, latin, shuffle
from crossover_jax.topology.tables import Table
from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.reporting import svg
from crossover_jax.trainer.reporting.intervals import paired
from experiments.frontier import final_bits

WORKERS, SEGMENTS = 4, 3
COLOURS = ("#4477aa", "#ee8866", "#44aa77", "#aa4488", "#bbaa33", "#66bbdd", "#994433", "#777777")  # by worker
WIDTH, HEIGHT, LEFT, TOP, ROW = 900, 170, 96, 44, 31  # size of the exchange; where bars begin; height of a worker's row
BAR, GAP, COLUMN, THICK = 76, 84, 268, 20  # a bar's width, gap between two, distance of segments; a bar's thickness
STYLE = 'font-family="sans-serif" font-size="13"'
POOL_OF, ROUNDS, STEPS = 8, 7, 6  # of pool and table
RESULTS = pathlib.Path(__file__).parents[1] / "experiments" / "results"
MODEL = 4 * 151_872  # bytes of the language model of the studies
ARMS = {  # of the studies, as shown: name, the end of it that is at the point, and how far above it is
    "three rounds in int8 corrected": ("gossip at every step", "right", 8),
    "gossip outer 8 three rounds in int8": ("gossip every 8", "right", -18),
    "gossip outer 16 three rounds in int8": ("gossip every 16", "right", 8),
    "DiLoCo 16": ("DiLoCo every 16", "left", -18),
    "NoLoCo 16": ("NoLoCo every 16", "left", 8),
    "allreduce": ("AllReduce", "right", 8),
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
    """What gossip costs a language model: bits per byte above AllReduce, against what a worker sends."""
    rows = [row for name in ("lm_frontier", "lm_others") for row in csv_rows.read(RESULTS / f"{name}.csv")]
    bits, sent = final_bits(rows), {row["arm"]: row["wire_bytes_per_step"] / MODEL for row in rows}
    with svg.plain_style(font_size=13):
        figure = svg.figure_of_size(WIDTH, 300, "white")
        axes = figure.add_axes((0.1, 0.17, 0.87, 0.73), xscale="log", xlim=(0.025, 3), ylim=(-0.015, 0.095))
        for arm, (name, side, above) in ARMS.items():
            loss = paired(bits[arm], bits["allreduce"])
            colour = COLOURS[1] if "LoCo" in arm else "#000000" if arm == "allreduce" else COLOURS[0]
            axes.errorbar(sent[arm], loss.mean, loss.half, color=colour, marker="o", markersize=9, linewidth=2)
            offset = (10 if side == "left" else -10, above)
            axes.annotate(name, (sent[arm], loss.mean), offset, textcoords="offset points", ha=side, color=colour)
        axes.minorticks_off()
        axes.set_xticks([0.03, 0.1, 0.3, 1, 3])
        axes.xaxis.set_major_formatter("{x:g}")
        axes.set_xlabel("models that a worker sends per step")
        axes.set_title("bits per byte above AllReduce", loc="left", fontsize=13)
        axes.grid(axis="y", color="#dddddd")
        return (
            svg.as_svg(
                figure, "Gossip loses nothing at every step, and with outer steps less than DiLoCo for fewer bytes"
            )
            + "\n"
        )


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
