"""A run's curves.png: accuracy, loss and consensus distance; for text, bits per byte and that distance."""

import math
import pathlib
from typing import Any

import numpy as np
from matplotlib.figure import Figure
from matplotlib.ticker import FixedLocator, NullLocator

from crossover_jax.trainer.files.workdir import Row


def draw_curves(rows: list[Row], path: str | pathlib.Path, title: str) -> None:
    """Accuracy, loss and consensus distance against epochs, as a PNG. For text, draws `text_curves`."""
    of_text = "wire_bytes_per_token" in rows[-1]
    (text_curves if of_text else image_curves)(rows, title).savefig(path, dpi=110)


def image_curves(rows: list[Row], title: str) -> Figure:
    """Accuracy, loss and consensus distance against epochs."""
    figure = Figure(figsize=(13, 3.8), layout="constrained")
    accuracy, loss, distance = figure.subplots(1, 3)
    epoch, low = _column(rows, "eval/workers/accuracy_min")
    _, high = _column(rows, "eval/workers/accuracy_max")
    accuracy.fill_between(epoch, 100 * low, 100 * high, color="tab:orange", alpha=0.3, label="workers, min to max")
    _plot(accuracy, rows, "eval/workers/accuracy", "workers, mean", scale=100, color="tab:orange")
    _plot(accuracy, rows, "eval/mean/accuracy", "averaged model", scale=100, color="tab:blue", marker="o")
    accuracy.set(title="test accuracy, %", xlabel="epoch")
    _plot(loss, rows, "train/loss", "training, workers' batches", color="tab:gray", linewidth=1)
    _plot(loss, rows, "eval/mean/loss", "test, averaged model", color="tab:blue", marker="o")
    loss.set(title="loss", xlabel="epoch", yscale="log")
    _plot(distance, rows, "consensus_distance", "", color="tab:green", marker="o")
    distance.set(title="consensus distance Ξ", xlabel="epoch", ylim=(0, None))
    for axes in (accuracy, loss, distance):
        axes.grid(alpha=0.3)
    accuracy.legend(loc="lower right")
    loss.legend(loc="upper right")
    figure.suptitle(title)
    return figure


def text_curves(rows: list[Row], title: str) -> Figure:
    """Bits per byte and consensus distance against steps; the title gives the bytes sent per token.

    If workers send anything, an axis above the first panel shows how much each has sent by then.
    """
    figure = Figure(figsize=(12, 5), layout="constrained")
    bits, distance = figure.subplots(1, 2, sharex=True)
    _plot(bits, rows, "train/loss", "training, workers' batches", x="step", scale=1 / math.log(2), color="tab:gray")
    found = [row["bits_per_byte"] for row in rows if "bits_per_byte" in row]
    label = "held-out text, averaged model" + (f": {found[-1]:.3f}" if found else "")
    _plot(bits, rows, "bits_per_byte", label, x="step", color="tab:blue", marker="o")
    bits.set(ylabel="bits per byte", xlabel="step", xlim=(0, rows[-1]["step"] * 1.02), yscale="log")
    bits.yaxis.set_major_locator(FixedLocator([1, 1.25, 1.5, 1.75, 2, 2.25, 2.5, 3, 3.5, 4, 5, 6, 8, 10]))
    bits.yaxis.set_major_formatter("{x:g}")
    bits.yaxis.set_minor_locator(NullLocator())
    if sent := rows[-1]["wire_bytes_per_step"] / 1e6:
        above = bits.secondary_xaxis("top", functions=(lambda step: step * sent, lambda megabytes: megabytes / sent))
        above.set_xlabel("MB sent by each worker")
    _plot(distance, rows, "consensus_distance", "", x="step", color="tab:green", marker="o")
    distances = [row["consensus_distance"] for row in rows if "consensus_distance" in row]
    distance.set(ylabel="consensus distance Ξ", xlabel="step", ylim=(0, 1.1 * max(distances, default=0.0) or None))
    for axes in (bits, distance):
        axes.grid(alpha=0.3)
    bits.legend(loc="upper right")
    figure.suptitle(f"{title}: {rows[-1]['wire_bytes_per_token']:.1f} bytes sent per token")
    return figure


def _plot(
    axes: Any, rows: list[Row], name: str, label: str, *, x: str = "epoch", scale: float = 1.0, **style: Any
) -> None:
    places, value = _column(rows, name, x)
    axes.plot(places, scale * value, label=label, **style)


def _column(rows: list[Row], name: str, x: str = "epoch") -> tuple[np.ndarray, np.ndarray]:
    """Epochs, or another `x`, and the values of `name`, from the rows that have it."""
    rows = [row for row in rows if name in row]
    return np.array([row[x] for row in rows]), np.array([row[name] for row in rows])
