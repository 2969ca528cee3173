"""The picture, from the rows of the CSV file alone: held-out loss against seconds and against bytes."""

import pathlib
from collections.abc import Sequence

from matplotlib.axes import Axes

from benchmarks.headline.recording import AVERAGED, BACK, KILLED, POINT
from benchmarks.headline.results import LABELS, Row, compute_seconds, select
from benchmarks.headline.settings import HOSTS
from crossover_jax.calibration import bits_per_second
from crossover_jax.trainer.reporting import svg

STYLES = {
    "islands": {"color": "#0b5cad", "linewidth": 2.8, "zorder": 5},
    "mesh": {"color": "#2a9d6f", "linewidth": 2.0, "zorder": 4},
    "ddp": {"color": "#d9532b", "linewidth": 2.0},
    "powersgd": {"color": "#e0a020", "linewidth": 2.0},
    "alone": {"color": "#888888", "linewidth": 1.5, "linestyle": (0, (3, 1.5))},
}
QUIET = "#555555"
RULE = "#e4e4e4"
SMALL = 11  # size of the notes' font


def draw(rows: Sequence[Row], path: pathlib.Path) -> None:
    """Write an SVG and a PNG file, named like `path`."""
    model = pathlib.PurePath(rows[0]["model"]).name
    megabits = bits_per_second(rows[0]["rate"]) / 1e6
    title = f"LoRA on {model}: {HOSTS} hosts with {megabits:g} Mbit/s, each with a text of its own"
    with svg.plain_style(font_size=13):
        figure = svg.figure_of_size(900, 390, ground="white")
        by_time = figure.add_axes((0.075, 0.13, 0.55, 0.66))
        by_bytes = figure.add_axes((0.665, 0.13, 0.315, 0.66), sharey=by_time)
        for arm in STYLES:
            if curve := select(rows, arm, POINT, AVERAGED):
                _draw_arm(by_time, by_bytes, arm, curve)
        _draw_axes(by_time, by_bytes)
        _draw_notes(by_time, by_bytes, rows)
        figure.text(0.02, 0.94, title, fontsize=15, fontweight="bold")
        figure.legend(loc="upper left", bbox_to_anchor=(0.01, 0.925), ncols=len(STYLES), frameon=False)
        figure.savefig(path.with_suffix(".png"), dpi=144)
        path.with_suffix(".svg").write_text(svg.as_svg(figure, title))


def _draw_arm(by_time: Axes, by_bytes: Axes, arm: str, curve: Sequence[Row]) -> None:
    """The large dot is where all hosts hold one model."""
    style = STYLES[arm]
    sending = curve[-1:] if arm == "alone" else curve[1:]  # a logarithmic axis has no place for nothing
    for axes, column, points in ((by_time, "seconds", curve), (by_bytes, "megabytes", sending)):
        x = [point[column] for point in points]
        y = [point["loss"] for point in points]
        label = LABELS[arm] if axes is by_time else None
        axes.plot(x, y, marker="o", markersize=3.5, label=label, **style)
        axes.plot(x[-1:], y[-1:], marker="o", markersize=8, **style)


def _draw_axes(by_time: Axes, by_bytes: Axes) -> None:
    by_time.set_xlim(left=0)
    by_time.set_xlabel("seconds", color=QUIET)
    by_time.set_ylabel("held-out loss of the mean model", color=QUIET)
    by_bytes.set_xscale("log")
    by_bytes.minorticks_off()
    by_bytes.xaxis.set_major_formatter("{x:g}")
    by_bytes.set_xlabel("megabytes that a host has sent", color=QUIET)
    by_bytes.tick_params(labelleft=False)
    for axes in (by_time, by_bytes):
        axes.margins(y=0.09)
        axes.grid(color=RULE, linewidth=0.7)
        axes.tick_params(labelcolor=QUIET)


def _draw_notes(by_time: Axes, by_bytes: Axes, rows: Sequence[Row]) -> None:
    dotted = {"color": QUIET, "linewidth": 1, "linestyle": ":"}
    note = {"textcoords": "offset points", "fontsize": SMALL, "verticalalignment": "top"}
    top = by_time.get_xaxis_transform()
    if ddp := select(rows, "ddp", POINT):
        final = ddp[-1]["loss"]
        by_time.axhline(final, **dotted)
        by_bytes.axhline(final, **dotted)
        across = by_time.get_yaxis_transform()
        by_time.annotate("DDP's final loss", (0, final), (4, -4), xycoords=across, color=QUIET, **note)
    if (compute := compute_seconds(rows)) is not None:
        by_time.axvline(compute, **dotted)
        by_time.annotate("time of compute alone", (compute, 1), (4, -3), xycoords=top, color=QUIET, **note)
    for killed in select(rows, "islands", KILLED):
        colour = STYLES["islands"]["color"]
        back = select(rows, "islands", BACK)
        until = (back or select(rows, "islands", POINT))[-1]["seconds"]
        by_time.axvspan(killed["seconds"], until, color=colour, alpha=0.1, linewidth=0)
        text = "one island is killed, and comes back" if back else "one island is killed"
        by_time.annotate(text, (killed["seconds"], 1), (0, 15), xycoords=top, color=colour, **note)
