"""The picture: for each link, training loss against seconds, and the time to the same held-out loss."""

import pathlib
from collections.abc import Sequence

import numpy as np
from matplotlib.axes import Axes

from benchmarks.race.results import Row, seconds_to_target, select
from benchmarks.race.runs import ARMS, CURVE_POINTS, NUM_HOSTS, STEPS_BY_LINK
from crossover_jax.trainer.reporting import svg

COLOURS = {"default": "#0b5cad", "allreduce": "#7fb2e0", "ddp": "#d9532b", "powersgd": "#e0a020", "decent": "#2a9d6f"}


def draw(rows: Sequence[Row], path: pathlib.Path) -> None:
    title = f"A small decoder on {NUM_HOSTS} emulated CPU hosts"
    with svg.plain_style(font_size=13):
        figure = svg.figure_of_size(900, 500, ground="white")
        figure.set_layout_engine("constrained")
        figure.suptitle(title, fontweight="bold")
        panels = figure.subplots(2, len(STEPS_BY_LINK), sharey="row", height_ratios=(3, 2))
        for link, (curves, bars) in zip(STEPS_BY_LINK, panels.T, strict=True):
            _draw_link(rows, link, curves, bars)
        panels[0, 0].set_ylabel("training loss")
        panels[1, 0].invert_yaxis()
        path.write_text(svg.as_svg(figure, title))


def _draw_link(rows: Sequence[Row], link: float, curves: Axes, bars: Axes) -> None:
    """Curves and bars are means over seeds, and dots are single seeds."""
    for name, arm in ARMS.items():
        if runs := select(rows, arm=name, link=link):
            losses = np.mean([np.array(row["curve"].split(), float) for row in runs], axis=0)
            duration = np.mean([row["steps"] * row["step_seconds"] for row in runs])
            middles = duration * (np.arange(CURVE_POINTS) + 0.5) / CURVE_POINTS
            curves.plot(middles[1:], losses[1:], color=COLOURS[name], linewidth=2)  # the first would dwarf the others
            seconds = seconds_to_target(rows, name, link)
            bars.barh(arm.label, seconds.mean(), color=COLOURS[name])
            bars.plot(seconds, [arm.label] * len(seconds), "k.", markersize=3)
            bars.text(seconds.max(), arm.label, f"  {seconds.mean():.0f} s", va="center")
    mbit = select(rows, link=link)[0]["mbit"]
    curves.set_title(f"{mbit:.0f} Mbit/s, like {link:g} Gbit/s for Llama 8B")
    curves.set(xlabel=f"seconds of a run of {STEPS_BY_LINK[link]} steps", xlim=(0, None))
    curves.grid(color="#e4e4e4", linewidth=0.7)
    bars.set_xlabel("seconds to the same held-out loss")
    bars.margins(x=0.12)
