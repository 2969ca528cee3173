"""Draws a run's curves.png from the rows of its metrics.jsonl.

It shows metrics, loss and consensus distance. For a byte-level language model, bits per byte replace metrics and loss.
"""

import math
import pathlib
import warnings
from typing import Any

import matplotlib
import numpy as np
from matplotlib.figure import Figure
from matplotlib.ticker import FixedLocator, NullLocator

from crossover_jax.trainer.files.workdir import Row
from crossover_jax.trainer.quoting import one_line
from crossover_jax.trainer.reporting.report import eval_metric_names
from crossover_jax.trainer.reporting.svg import limit_to_percent

MOST_METRICS = 2  # `crossover-jax report` draws all


def draw_curves(rows: list[Row], path: str | pathlib.Path, title: str, has_peers: bool = True) -> None:
    """Plot a run's metrics, loss and consensus distance, and save them as a PNG."""
    is_byte_level = any("bits_per_byte" in row for row in rows)
    # A user's matplotlibrc may ask for TeX, to which an underscore in a name is an error.
    with matplotlib.rc_context({"text.usetex": False}), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing from")
        (text_curves if is_byte_level else image_curves)(rows, title, has_peers).savefig(path, dpi=110)


def image_curves(rows: list[Row], title: str, has_peers: bool = True) -> Figure:
    """Plot the first metrics, the loss and, with several workers, the consensus distance against epochs."""
    names = [name for name in eval_metric_names({key: 0.0 for row in rows for key in row}) if name != "loss"][
        :MOST_METRICS
    ]
    figure = Figure(figsize=(13 * max(3, len(names) + 2) / 3, 3.8), layout="constrained")
    (panels,) = figure.subplots(1, len(names) + 1 + has_peers, squeeze=False)
    for axes, name in zip(panels, names, strict=False):
        _plot_metric(axes, rows, name, has_peers)
    loss = panels[len(names)]
    training, held_out = _labels(has_peers)
    _plot(loss, rows, "train/loss", training, color="tab:gray", linewidth=1)
    _plot(loss, rows, "eval/mean/loss", held_out, color="tab:blue", marker="o")
    is_positive = all(row[key] > 0 for row in rows for key in ("train/loss", "eval/mean/loss") if key in row)
    loss.set(title="loss", xlabel="epoch", yscale="log" if is_positive else "linear")
    if has_peers:
        _plot(panels[-1], rows, "consensus_distance", "", color="tab:green", marker="o")
        panels[-1].set(title="consensus distance Ξ", xlabel="epoch", ylim=(0, None))
    for axes in figure.axes:
        axes.grid(alpha=0.3)
    loss.legend(loc="upper right")
    figure.suptitle(one_line(title), parse_math=False)
    return figure


def _labels(has_peers: bool) -> tuple[str, str]:
    """Return the legend's labels for the training and the held-out curve."""
    return ("training, workers' batches", "held out, averaged model") if has_peers else ("training", "held out")


def _plot_metric(axes: Any, rows: list[Row], name: str, has_peers: bool) -> None:
    """Plot a held-out metric of the averaged model, with the workers' mean and range."""
    scale, unit = (100, ", %") if name == "accuracy" else (1, "")
    epoch, low = _column(rows, f"eval/workers/{name}_min")
    _, high = _column(rows, f"eval/workers/{name}_max")
    if has_peers and epoch.size:
        axes.fill_between(epoch, scale * low, scale * high, color="tab:orange", alpha=0.3, label="workers, min to max")
        _plot(axes, rows, f"eval/workers/{name}", "workers, mean", scale=scale, color="tab:orange")
    _plot(axes, rows, f"eval/mean/{name}", "averaged model", scale=scale, color="tab:blue", marker="o")
    if name == "accuracy":
        limit_to_percent(axes)
    axes.set_title(f"held-out {one_line(name)}{unit}", parse_math=False)
    axes.set_xlabel("epoch")
    if has_peers:
        axes.legend(loc="best")


def text_curves(rows: list[Row], title: str, has_peers: bool = True) -> Figure:
    """Plot bits per byte and consensus distance against steps; the title gives the bytes sent per token.

    If workers send anything, an axis above the first panel shows how much each has sent by then.
    """
    figure = Figure(figsize=(12, 5), layout="constrained")
    (panels,) = figure.subplots(1, 1 + has_peers, sharex=True, squeeze=False)
    bits = panels[0]
    training, held_out = _labels(has_peers)
    _plot(bits, rows, "train/loss", training, x="step", scale=1 / math.log(2), color="tab:gray")
    scores = [row["bits_per_byte"] for row in rows if "bits_per_byte" in row]
    label = held_out + (f": {scores[-1]:.3f}" if scores else "")
    _plot(bits, rows, "bits_per_byte", label, x="step", color="tab:blue", marker="o")
    bits.set(ylabel="bits per byte", xlabel="step", xlim=(0, rows[-1]["step"] * 1.02), yscale="log")
    bits.yaxis.set_major_locator(FixedLocator([1, 1.25, 1.5, 1.75, 2, 2.25, 2.5, 3, 3.5, 4, 5, 6, 8, 10]))
    bits.yaxis.set_major_formatter("{x:g}")
    bits.yaxis.set_minor_locator(NullLocator())
    if sent := rows[-1]["wire_bytes_per_step"] / 1e6:
        above = bits.secondary_xaxis("top", functions=(lambda step: step * sent, lambda megabytes: megabytes / sent))
        above.set_xlabel("MB sent by each worker")
    if has_peers:
        _plot(panels[1], rows, "consensus_distance", "", x="step", color="tab:green", marker="o")
        distances = [row["consensus_distance"] for row in rows if "consensus_distance" in row]
        panels[1].set(ylabel="consensus distance Ξ", xlabel="step", ylim=(0, 1.1 * max(distances, default=0.0) or None))
        title += f": {rows[-1]['wire_bytes_per_token']:.1f} bytes sent per token"
    for axes in panels:
        axes.grid(alpha=0.3)
    bits.legend(loc="upper right")
    figure.suptitle(one_line(title), parse_math=False)
    return figure


def _plot(
    axes: Any, rows: list[Row], name: str, label: str, *, x: str = "epoch", scale: float = 1.0, **style: Any
) -> None:
    """Plot one logged metric against epochs or steps."""
    xs, values = _column(rows, name, x)
    axes.plot(xs, scale * values, label=label, **style)


def _column(rows: list[Row], name: str, x: str = "epoch") -> tuple[np.ndarray, np.ndarray]:
    """Return the x values and the values of a metric, from the records that have it."""
    rows = [row for row in rows if name in row]
    return np.array([row[x] for row in rows]), np.array([row[name] for row in rows])
