"""The picture: for each link, the final loss of runs against their seconds, and below it the time to the target."""

import pathlib
from collections.abc import Sequence

import numpy as np
from matplotlib.axes import Axes

from benchmarks.race.results import Row, list_values, read_runs, seconds_to_target, select, target_loss
from benchmarks.race.runs import ARMS
from crossover_jax.trainer.reporting import svg

COLOURS = {"default": "#0b5cad", "auto": "#7b3fb5", "int8": "#5aa7e0", "allreduce": "#b3d3ee"}
COLOURS |= {"ddp": "#d9532b", "powersgd": "#e0a020", "decent": "#2a9d6f", "local_sgd": "#7a6a5a"}


def draw(rows: Sequence[Row], path: pathlib.Path) -> None:
    title = f"A small decoder on {rows[0]['hosts']} emulated CPU hosts"
    if any(row["arm"].endswith("_muon") for row in rows):
        title += "; dashed lines have Muon"
    links = list_values(rows, "link")
    with svg.plain_style(font_size=13):
        figure = svg.figure_of_size(900, 640, ground="white")
        figure.set_layout_engine("constrained")
        figure.suptitle(title, fontweight="bold")
        panels = figure.subplots(2, len(links), sharex="col", sharey="row", squeeze=False, height_ratios=(1, 1.3))
        for link, (curves, bars) in zip(links, panels.T, strict=True):
            _draw_link(rows, link, curves, bars)
        panels[0, 0].set_ylabel("final held-out loss")
        panels[1, 0].invert_yaxis()
        path.write_text(svg.as_svg(figure, title))


def _draw_link(rows: Sequence[Row], link: float, curves: Axes, bars: Axes) -> None:
    """Draw means over seeds. A curve joins an arm's two runs, and its bar ends where it crosses the target."""
    seeds = list_values(rows, "seed")
    curves.axhline(np.mean([target_loss(rows, seed) for seed in seeds]), color="black", linestyle=":", linewidth=1)
    for name, arm in ARMS.items():
        if select(rows, arm=name, link=link):
            _, seconds, losses = np.mean([read_runs(rows, name, link, seed) for seed in seeds], axis=0).T
            colour, has_muon = COLOURS[name.removesuffix("_muon")], name.endswith("_muon")
            line = "s--" if has_muon else "o-"
            curves.plot(np.geomspace(*seconds, 20), np.linspace(*losses, 20), line, color=colour, markevery=19)
            needed = seconds_to_target(rows, name, link).mean()
            bars.bar_label(bars.barh(arm.label, needed, color=colour), [f"{needed:.0f} s"], padding=4)
    curves.set_title(f"{select(rows, link=link)[0]['mbit']:g} Mbit/s, like {link:g} Gbit/s for Llama 8B")
    curves.grid(color="#e4e4e4", linewidth=0.7)
    bars.set_xlabel("seconds of training; bars: to the dotted loss")
