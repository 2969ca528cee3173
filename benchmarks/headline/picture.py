"""The picture, from the rows of the CSV file alone: held-out loss against seconds and against bytes."""

import pathlib
from collections.abc import Sequence

from matplotlib.axes import Axes

from benchmarks.headline.results import LABELS, Row, by_seed
from benchmarks.headline.settings import HOSTS
from crossover_jax.costs.calibration import bits_per_second
from crossover_jax.trainer.reporting import svg

STYLES = {
    "islands": {"color": "#0b5cad", "marker": "o"},
    "mesh": {"color": "#2a9d6f", "marker": "o"},
    "ddp": {"color": "#d9532b", "marker": "D"},
    "powersgd": {"color": "#e0a020", "marker": "^"},
    "alone": {"color": "#888888", "marker": "s"},
}
QUIET = "#555555"
RULE = "#e4e4e4"


def draw(rows: Sequence[Row], path: pathlib.Path) -> None:
    """Write an SVG and a PNG file, named like `path`, with one mark for each arm and seed."""
    model = pathlib.PurePath(rows[0]["model"]).name
    megabits = bits_per_second(rows[0]["rate"]) / 1e6
    title = f"LoRA on {model}: {HOSTS} hosts with {megabits:g} Mbit/s, each with a text of its own"
    with svg.plain_style(font_size=13):
        figure = svg.figure_of_size(900, 390, ground="white")
        by_time = figure.add_axes((0.075, 0.13, 0.55, 0.66))
        by_bytes = figure.add_axes((0.665, 0.13, 0.315, 0.66), sharey=by_time)
        for arm, style in STYLES.items():
            if losses := list(by_seed(rows, arm, "loss").values()):
                marks = {"linestyle": "none", "markersize": 10, **style}
                by_time.plot(list(by_seed(rows, arm, "seconds").values()), losses, label=LABELS[arm], **marks)
                by_bytes.plot(list(by_seed(rows, arm, "megabytes").values()), losses, **marks)
        _draw_axes(by_time, by_bytes)
        figure.text(0.02, 0.94, title, fontsize=15, fontweight="bold")
        figure.legend(loc="upper left", bbox_to_anchor=(0.01, 0.925), ncols=len(STYLES), frameon=False)
        figure.savefig(path.with_suffix(".png"), dpi=144)
        path.with_suffix(".svg").write_text(svg.as_svg(figure, title))


def _draw_axes(by_time: Axes, by_bytes: Axes) -> None:
    by_time.set_xlim(left=0)
    by_time.set_xlabel("seconds until one model", color=QUIET)
    by_time.set_ylabel("held-out loss", color=QUIET)
    by_bytes.set_xscale("log")
    by_bytes.minorticks_off()
    by_bytes.xaxis.set_major_formatter("{x:g}")
    by_bytes.set_xlabel("megabytes that a host has sent", color=QUIET)
    by_bytes.tick_params(labelleft=False)
    for axes in (by_time, by_bytes):
        axes.margins(y=0.09)
        axes.grid(color=RULE, linewidth=0.7)
        axes.tick_params(labelcolor=QUIET)
