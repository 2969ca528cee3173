"""Draws the figure that compares runs or arms, for HTML, PDF and image output alike.

An arm is one combination of settings, trained with several seeds. Each metric has a row of three panels: its curve
against steps, its curve against bytes sent, and its final value. `unit` is the key of the quantity on the x axis.
"""

import contextlib
import io
import textwrap
import warnings
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import matplotlib.style
import numpy as np
from jaxtyping import Float
from matplotlib import ticker
from matplotlib.axes import Axes
from matplotlib.axis import Axis
from matplotlib.backends.backend_pdf import PdfPages
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from crossover_jax.trainer.files.workdir import Row
from crossover_jax.trainer.quoting import one_line
from crossover_jax.trainer.reporting import svg
from crossover_jax.trainer.reporting.colours import COLOURS, assign_colours
from crossover_jax.trainer.reporting.evaluations import EXCHANGED, label, scale
from crossover_jax.trainer.reporting.intervals import interval

# Markers and dashes tell lines apart in grey.
MARKERS = "os^DvPX*"
MAX_SERIES = len(MARKERS)
DASHES = ((), (4, 1.5), (1, 1.3), (5, 1.3, 1, 1.3), (8, 2), (2, 2), (4, 1.2, 1, 1.2, 1, 1.2), (1, 3))
UNITS = {"step": "step", EXCHANGED: "MB sent by a worker"}
NUM_MARKERS = 5  # approximate number per line
LOG_RATIO = 20  # an axis is logarithmic if its largest value exceeds its smallest by this factor
LEGEND_CHARACTERS, HANDLE_CHARACTERS = 105, 12  # the widths of a row of the legend, and of a line in it
STYLE = {
    "font.size": 8,
    "text.parse_math": False,
    "pdf.fonttype": 42,  # publishers refuse fonts of type 3
    "svg.hashsalt": "comparison",  # else names of markers are random
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.linewidth": 0.6,
    "axes.grid": True,
    "axes.grid.axis": "y",
    "axes.axisbelow": True,
    "axes.formatter.useoffset": False,
    "grid.color": "#e4e4e4",
    "grid.linewidth": 0.5,
}


class Series(NamedTuple):
    """An arm, or a single run."""

    name: str
    curves: Sequence[Sequence[Row]]  # the `evaluations` of each seed
    kept: Sequence[Row] = ()  # each seed's result, if early stopping chose it; by default its last evaluation
    algorithm: str | None = None  # which decides the colour

    @property
    def results(self) -> Sequence[Row]:
        """The evaluation that counts as the result of each seed."""
        return self.kept or [curve[-1] for curve in self.curves]


def draw(group: Sequence[Series], metrics: Sequence[str]) -> Figure:
    """Draw the figure that compares the metrics of up to `MAX_SERIES` arms or runs."""
    has_sent = any(row[EXCHANGED] for series in group for curve in series.curves for row in curve)
    units = list(UNITS) if has_sent else ["step"]
    with _style():
        figure = Figure(figsize=(7, 0.9 + 1.8 * len(metrics)), layout="constrained", facecolor="white")
        widths = [1] * len(units) + [0.25 + 0.05 * len(group)]
        rows = figure.subplots(len(metrics), len(widths), squeeze=False, sharex="col", width_ratios=widths)
        for (*panels, last_panel), metric in zip(rows, metrics, strict=True):
            for axes, unit in zip(panels, units, strict=True):
                _draw_curves(axes, group, metric, unit)
            _draw_last_step(last_panel, group, metric)
            panels[0].set_ylabel(one_line(label(metric)))
        *panels, last_panel = rows[-1]
        for axes, unit in zip(panels, units, strict=True):
            _fit_x_axis(axes, group, unit)
            axes.set_xlabel(UNITS[unit])
        last_panel.set_xlabel(_kept_step(group))
        names = [textwrap.fill(one_line(series.name), LEGEND_CHARACTERS - HANDLE_CHARACTERS) for series in group]
        handles = [Line2D([], [], **_line_style(group, index)) for index in range(len(group))]
        lengths = [HANDLE_CHARACTERS + len(name) for name in names]
        num_columns = len(names) if sum(lengths) <= LEGEND_CHARACTERS else max(1, LEGEND_CHARACTERS // max(lengths))
        figure.legend(handles, names, loc="outside upper center", ncols=num_columns, frameon=False, handlelength=3.5)
        figure.supxlabel(_caption(group), fontsize=7, color="#444444")
    return figure


def as_pdf(figures: Sequence[Figure]) -> bytes:
    """Render figures as a PDF with a page for each."""
    file = io.BytesIO()
    with _style(), PdfPages(file, metadata={"CreationDate": None}) as pages:
        for figure in figures:
            pages.savefig(figure)
    return file.getvalue()


def as_image(figure: Figure, suffix: str) -> bytes:
    """Render a figure as SVG or PNG."""
    file = io.BytesIO()
    with _style():
        metadata = {"Date": None} if suffix == ".svg" else None
        figure.savefig(file, format=suffix[1:], dpi=300, metadata=metadata)
    return file.getvalue()


def as_html(figure: Figure, name: str) -> str:
    """Render a figure as inline SVG for an HTML page, in which `name` must be unique."""
    with _style(), matplotlib.rc_context({"svg.fonttype": "none"}):
        return f'<figure class="paper">{svg.as_svg(figure, name, clips=True).replace(svg.NAMESPACES, "")}</figure>'


@contextlib.contextmanager
def _style() -> Iterator[None]:
    """Apply the figure's matplotlib style, and silence warnings about missing glyphs and non-finite values."""
    with matplotlib.style.context(["default", STYLE]), np.errstate(invalid="ignore"), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing from")
        yield


def _line_style(group: Sequence[Series], index: int) -> dict[str, Any]:
    """Return the colour, dashes and marker of a series. Markers are open, so that none hides another."""
    return {
        "color": COLOURS[assign_colours([series.algorithm for series in group])[index]],
        "linestyle": (0, DASHES[index]) if DASHES[index] else "-",
        "linewidth": 1.1,
        "marker": MARKERS[index],
        "markersize": 4,
        "markerfacecolor": "none",
        "markeredgewidth": 0.9,
    }


def _caption(group: Sequence[Series]) -> str:
    """Write the caption that explains the figure's lines, bands and intervals."""
    counts = sorted({len(series.curves) for series in group if series.curves})
    data = "Held-out data; the MB leave out evaluations."
    if counts[-1] == 1:
        return f"One run each. {data}"
    seeds = f"{counts[0]} to {counts[-1]}" if len(counts) > 1 else counts[0]
    return (
        f"Lines: means of {seeds} seeds. Bands: from the lowest to the highest seed. {data}\n"
        f"{_kept_step(group).capitalize()}: each seed (dots), and the mean with Student's 95 % interval, which may run "
        "off the axis."
    )


def _kept_step(group: Sequence[Series]) -> str:
    """Return the label "last step", or "kept step" if early stopping has kept an earlier model."""
    pairs = [pair for series in group for pair in zip(series.results, series.curves, strict=True)]
    return "last step" if all(row["step"] == curve[-1]["step"] for row, curve in pairs) else "kept step"


def _draw_curves(axes: Axes, group: Sequence[Series], metric: str, unit: str) -> None:
    """Plot each series' mean over its seeds, with a band from the lowest to the highest seed."""
    all_means = []
    for index, series in enumerate(group):
        xs, values = _columns(series, metric, unit)
        if not xs.size:
            continue
        style = _line_style(group, index)
        stride = max(1, len(xs) // NUM_MARKERS)
        first_marker = index * stride // len(group)  # lines that coincide get their markers at different places
        axes.plot(xs, values.mean(0), markevery=(first_marker, stride), **style)
        if len(values) > 1:
            axes.fill_between(xs, values.min(0), values.max(0), color=style["color"], alpha=0.14, linewidth=0)
        all_means += list(values.mean(0))
    _fit_axis(axes, all_means, metric)


def _fit_x_axis(axes: Axes, group: Sequence[Series], unit: str) -> None:
    ends = [curve[-1][unit] for series in group for curve in series.curves]
    if unit == EXCHANGED and 0 < LOG_RATIO * min(ends) < max(ends):
        axes.set_xscale("log")
        _label_plainly(axes.xaxis)
    else:
        axes.locator_params("x", nbins=5)
        axes.set_xlim(0, 1.04 * max(ends))


def _draw_last_step(axes: Axes, group: Sequence[Series], metric: str) -> None:
    """Plot the final scores in a panel of their own, which shows differences that the curves hide."""
    all_values = []
    for index, series in enumerate(group):
        values = [scale(metric) * row[metric] for row in series.results if metric in row]
        if not values:
            continue
        style = _line_style(group, index)
        mean, half = interval(values)
        if len(values) > 1:
            axes.vlines(index, mean - half, mean + half, color=style["color"], linewidth=0.9)
            axes.plot([index + 0.28] * len(values), values, ".", color=style["color"], markersize=2.5)
        axes.plot(index, mean, **style | {"markerfacecolor": "white", "markersize": 5})
        all_values += values
    axes.set(xticks=[], xlim=(-0.6, len(group) - 0.3))
    _fit_axis(axes, all_values, metric, margin=0.2)


def _columns(
    series: Series, metric: str, unit: str
) -> tuple[Float[np.ndarray, " steps"], Float[np.ndarray, "seeds steps"]]:
    """Return the x values and each seed's metric, at the steps at which all seeds were evaluated."""
    seeds = [{row["step"]: row for row in curve if metric in row} for curve in series.curves]
    steps = sorted(set.intersection(*map(set, seeds))) if seeds else []
    xs = [np.mean([rows[step][unit] for rows in seeds]) for step in steps]
    return np.array(xs), scale(metric) * np.array([[rows[step][metric] for step in steps] for rows in seeds])


def _fit_axis(axes: Axes, values: Sequence[float], metric: str, margin: float = 0.06) -> None:
    """Set the y axis's scale and limits to fit these values, ignoring the bands around them."""
    finite = [value for value in values if np.isfinite(value)]
    if not finite:
        return
    low, high = min(finite), max(finite)
    if scale(metric) == 1 and 0 < LOG_RATIO * low < high:
        axes.set_yscale("log")
        _label_plainly(axes.yaxis)
        factor = (high / low) ** margin
        axes.set_ylim(low / factor, high * factor)
        return
    space = margin * (high - low or abs(high) or 1)
    bottom = max(low - space, 0) if low >= 0 else low - space
    top = min(high + space, 100) if scale(metric) == 100 and high <= 100 else high + space
    axes.set_ylim(bottom, top)
    axes.locator_params("y", nbins=5, steps=[1, 2, 5, 10])


def _label_plainly(axis: Axis) -> None:
    """Label a logarithmic axis with plain numbers. Math text is turned off, since it would garble run names."""
    axis.set_major_formatter("{x:g}")
    axis.set_minor_formatter(ticker.NullFormatter())
