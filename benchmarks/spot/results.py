"""The figures and the picture, from the files that the hosts have written."""

import json
import pathlib
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from benchmarks.spot.settings import HOSTS, Settings
from crossover_jax._base.text_tables import as_table
from crossover_jax.trainer.reporting import svg

RING_BYTES = 2 * (HOSTS - 1) / HOSTS * 4 * 1_016_960  # of each host in each step, in float32
WINDOW = 400  # steps of single hosts, over which the training loss is averaged
STYLES = {
    "diloco": {"color": "#0b5cad", "label": "islands with diloco"},
    "gossip": {"color": "#2a9d6f", "label": "islands with gossip", "linestyle": "-."},
    "torchft": {"color": "#d9532b", "label": "torchft", "linestyle": "--"},
    "torchft_streamed": {"color": "#e0a020", "label": "torchft, streamed", "linestyle": ":"},
}


class Run(NamedTuple):
    """Times are seconds since the first step began."""

    settings: Settings
    seconds: np.ndarray  # at which `losses` were reached
    losses: np.ndarray
    kills: list[float]
    figures: dict[str, float]

    def time_to(self, loss: float) -> float:
        return float(self.seconds[np.argmax(self.losses <= loss)])


def held_out_loss(workdir: pathlib.Path) -> float:
    path = workdir / "metrics.jsonl"
    return json.loads(path.read_text().splitlines()[-1])["eval/mean/loss"] if path.exists() else np.nan


def read(folder: pathlib.Path) -> Run:
    settings = Settings.load(folder)
    steps = [_numbers(folder / f"{host}.steps", 5) for host in range(HOSTS)]
    kills = [_numbers(folder / f"{host}.kills", 2)[:, 0] for host in range(HOSTS)]
    counts = [_numbers(folder / f"{host}.bytes", 2) for host in range(HOSTS)]
    began = min(own[0, 0] - own[0, 2] for own in steps)
    ended = max(own[-1, 0] for own in steps)
    stepped = paced = lived = 0.0
    away = []
    for host, (own, times) in enumerate(zip(steps, kills, strict=True)):
        lives = [life for life in np.split(own, np.searchsorted(own[:, 0], times)) if len(life)]
        stepped += sum((life[1:, 2] - life[1:, 3]).sum() for life in lives)
        paced += sum(len(life) - 1 for life in lives) * settings.pace_of(host)
        lived += sum(life[-1, 0] - life[0, 0] for life in lives)
        away += [life[0, 0] - time for life, time in zip(lives[1:], times, strict=False)]
    in_order = np.concatenate(steps)
    in_order = in_order[np.argsort(in_order[:, 0])]
    window = min(WINDOW, len(in_order) // 2)
    losses = np.convolve(in_order[:, 4], np.ones(window) / window, "valid")
    while_training = np.mean([np.diff(np.interp([began, ended], *count.T)) for count in counts])
    figures = {
        "seconds": ended - began,
        "share of time in steps": stepped / lived,
        "share of the paced speed": paced / lived,
        "seconds away": float(np.mean(away)) if away else np.nan,
        "1/bytes": RING_BYTES * settings.steps / np.mean([count[-1, 1] for count in counts]),
        "1/bytes while training": RING_BYTES * settings.steps / while_training,
        "training loss": losses[-1],
        "held-out loss": held_out_loss(folder / "d"),
    }
    return Run(settings, in_order[window - 1 :, 0] - began, losses, [*(np.concatenate(kills) - began)], figures)


def rows(runs: Sequence[Run]) -> list[dict[str, Any]]:
    """With the time to the loss that the worst run in the same weather has reached."""

    def row(run: Run) -> dict[str, Any]:
        loss = max(other.losses.min() for other in runs if other.settings.weather == run.settings.weather)
        figures = run.figures | {"seconds to the same loss": run.time_to(loss)}
        return {"arm": run.settings.arm, "weather": run.settings.weather} | {k: f"{v:.5g}" for k, v in figures.items()}

    return list(map(row, runs))


def table(runs: Sequence[Run]) -> str:
    columns = rows(runs)
    return as_table(
        ["", *(row["arm"] for row in columns)], [[key, *(row[key] for row in columns)] for key in [*columns[0]][1:]]
    )


def draw(runs: Sequence[Run], path: pathlib.Path) -> None:
    """Write an SVG and a PNG file, named like `path`."""
    title = f"{HOSTS} hosts, one at half speed; a cross marks a kill"
    with svg.plain_style(font_size=13):
        figure = svg.figure_of_size(900, 390, ground="white")
        axes = figure.add_axes((0.075, 0.14, 0.9, 0.74))
        for run in runs:
            style = STYLES[run.settings.arm]
            axes.plot(run.seconds[::10], run.losses[::10], linewidth=2, **style)
            at_kills = np.interp(run.kills, run.seconds, run.losses)
            axes.plot(run.kills, at_kills, linestyle="none", marker="x", markersize=10, mew=2, color=style["color"])
        axes.set(xlabel="seconds", ylabel="training loss", xlim=(0, None))
        axes.grid(color="#e4e4e4", linewidth=0.7)
        axes.legend(frameon=False)
        figure.text(0.02, 0.93, title, fontsize=15, fontweight="bold")
        figure.savefig(path.with_suffix(".png"), dpi=144)
        path.with_suffix(".svg").write_text(svg.as_svg(figure, title))


def _numbers(path: pathlib.Path, columns: int) -> np.ndarray:
    lines = [line.split() for line in path.read_text().splitlines()] if path.exists() else []
    return np.array([words for words in lines if len(words) == columns], float).reshape(-1, columns)
