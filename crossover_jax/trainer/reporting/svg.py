"""Pictures as SVG inside an HTML page: no scripts, and colours from the page's CSS."""

import contextlib
import html
import io
import math
import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import matplotlib.style
import numpy as np
from jaxtyping import Float
from matplotlib import ticker
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from crossover_jax.trainer.reporting.colours import COLOURS

MAX_POINTS = 1000  # per line: more would not be visible
MOST_PARTS = 30  # of a stacked bar: more colours could not be told apart
NAMESPACES = ' xmlns="http://www.w3.org/2000/svg" xmlns:xlink="http://www.w3.org/1999/xlink"'
# matplotlib knows no CSS variables. It draws in these stand-ins, which `chart` replaces, so that dark pages work too.
VARIABLES = ("quiet", "rule", *(f"c{i}" for i in range(len(COLOURS))))  # defined by the page
STAND_INS = {name: f"#fe01{i:02x}" for i, name in enumerate(VARIABLES)}


class Line(NamedTuple):
    """One run's values in a chart; `low` and `high` are the edges of a band."""

    colour: int
    x: Sequence[float]
    y: Sequence[float]
    low: Sequence[float] | None = None
    high: Sequence[float] | None = None
    is_thin: bool = False  # for noisy values from every row; drawn without points


def chart(
    lines: Sequence[Line],
    label: str,
    unit: str,
    *,
    from_zero: bool = False,
    is_log: bool = False,
    is_percent: bool = False,
) -> str:
    """Render a line chart as SVG, without values that are not finite or, on log scales, not positive."""
    lines = [clean(line, is_log) for line in lines]
    if not any(line.x for line in lines):
        return f'<p class="none">No row has {html.escape(label)}.</p>'
    with plain_style(font_size=11):
        figure = figure_of_size(360, 230)
        axes = figure.add_axes((0.155, 0.16, 0.8, 0.8))
        for line in lines:
            _draw_line(axes, line)
        _draw_axes(axes, unit, from_zero, is_log)
        if is_percent:
            limit_to_percent(axes)
        text = as_svg(figure, label).replace(NAMESPACES, "")  # inline SVG needs no namespaces
    for name, colour in STAND_INS.items():
        text = text.replace(colour, f"var(--{name})")
    return text


def clean(line: Line, is_log: bool) -> Line:
    """Drop values that cannot be drawn, and thin out long lines."""
    columns = [np.asarray(column, float) for column in (line.x, line.y, line.low, line.high) if column is not None]
    keep = np.all([np.isfinite(column) & (column > 0 if is_log and i else True) for i, column in enumerate(columns)], 0)
    every = math.ceil(max(keep.sum(), 1) / MAX_POINTS)
    x, y, *band = ([*map(float, column[keep][::every])] for column in columns)
    return line._replace(x=x, y=y, low=band[0] if band else None, high=band[1] if band else None)


def _draw_band(axes: Axes, line: Line, colour: str) -> None:
    """Shade a line's range from `low` to `high`, if it has one. At a single point it is a bar."""
    if line.low is None or line.high is None:
        return
    if len(line.x) == 1:
        axes.vlines(line.x, line.low, line.high, color=colour, alpha=0.3, linewidth=4)
    else:
        axes.fill_between(line.x, line.low, line.high, color=colour, alpha=0.16, linewidth=0)


def _draw_line(axes: Axes, line: Line) -> None:
    colour = STAND_INS[f"c{line.colour}"]
    _draw_band(axes, line, colour)
    if line.is_thin and len(line.x) > 1:  # a single value shows as a point only
        axes.plot(line.x, line.y, color=colour, linewidth=0.8, alpha=0.65)
    else:
        axes.plot(line.x, line.y, color=colour, linewidth=1.8, marker="o", markersize=3.4)


def _draw_axes(axes: Axes, unit: str, from_zero: bool, is_log: bool) -> None:
    """Set a chart's scales, ticks, x label and grid."""
    axes.set_xlim(left=0)
    axes.locator_params(nbins=6, steps=[1, 2, 2.5, 5, 10])
    if is_log:
        axes.set_yscale("log")
        axes.minorticks_off()
        low, high = axes.get_ylim()
        if high / low < 1000:  # whole decades would be too few
            axes.yaxis.set_major_locator(ticker.LogLocator(subs=(1, 2, 5)))
        if high / low < 5:
            axes.yaxis.set_major_locator(ticker.MaxNLocator(nbins=6, steps=[1, 2, 2.5, 5, 10]))
    elif from_zero:
        axes.set_ylim(0, 1.05 * axes.dataLim.ymax or 1.0)
    axes.xaxis.set_major_formatter("{x:g}")
    axes.yaxis.set_major_formatter("{x:g}")
    axes.set_xlabel(unit, color=STAND_INS["quiet"])
    axes.tick_params(labelcolor=STAND_INS["quiet"])
    axes.grid(axis="y", color=STAND_INS["rule"], linewidth=0.7)


def limit_to_percent(axes: Axes) -> None:
    """Limit the y axis to about 0 to 100. For a constant 100 %, matplotlib would draw ticks up to 104."""
    if 0 <= axes.dataLim.ymin <= axes.dataLim.ymax <= 100:  # a task's own accuracy may have another range
        low, high = np.clip(axes.get_ylim(), 0, 100)
        margin = 0.03 * (high - low)
        axes.set_ylim(low - margin, high + margin)


@contextlib.contextmanager
def plain_style(font_size: float) -> Iterator[None]:
    """Apply a matplotlib style without frame and ticks, whatever the user's own settings are."""
    settings = {
        "font.size": font_size,
        "font.sans-serif": ["DejaVu Sans"],  # which comes with matplotlib, so the layout is the same everywhere
        "svg.fonttype": "none",  # text stays text
        "axes.axisbelow": True,
        "axes.facecolor": "none",
        "xtick.major.size": 0,
        "ytick.major.size": 0,
    }
    settings |= {f"axes.spines.{side}": False for side in ("left", "right", "top", "bottom")}
    with matplotlib.style.context(["default", settings]):
        yield


def figure_of_size(width: float, height: float, ground: str = "none") -> Figure:
    """Create a figure whose size is given in the units of its SVG."""
    return Figure(figsize=(width / 72, height / 72), facecolor=ground)


def as_svg(figure: Figure, label: str, *, clips: bool = False) -> str:
    """Render a figure as compact, reproducible SVG that is as wide as its container."""
    for artist in [] if clips else figure.findobj():
        artist.set_clip_on(False)  # points on an axis stay whole
    file = io.StringIO()
    with matplotlib.rc_context({"svg.hashsalt": label}):  # else names of markers are random
        figure.savefig(file, format="svg")
    text = file.getvalue()
    body = text[text.index('<g id="figure_1">') :]  # without the date and a style sheet that would reach the whole page
    body = re.sub(r'<g id="\w+"', "<g", body)  # ids would repeat in a page
    body = re.sub(r"\s+", " ", body).replace("> <", "><")
    body = re.sub(r"<[^>]+>", lambda tag: re.sub(r"(\.\d\d)\d+", r"\1", tag[0]), body)  # two decimals are enough
    width, height = 72 * figure.get_size_inches()
    head = f'<svg{NAMESPACES} viewBox="0 0 {width:g} {height:g}" role="img" aria-label="{html.escape(label)}">'
    return head + body.strip()


def matrix(shares: Float[np.ndarray, "workers workers"], label: str) -> str:
    """Render a mixing matrix as an SVG heat map: row i shows how much worker i receives from each worker."""
    n = len(shares)
    cell = 120 / n
    parts = [f'<svg class="matrix" viewBox="-9 -9 130 130" role="img" aria-label="{html.escape(label)}">']
    parts.append('<rect class="frame" width="120" height="120"/>')
    for i, j in np.argwhere(shares > 5e-4).tolist():
        place = f'x="{j * cell:.2f}" y="{i * cell:.2f}" width="{cell:.2f}" height="{cell:.2f}"'
        tooltip = f"<title>worker {i} takes {shares[i, j]:.3f} of worker {j}</title>" if n <= 16 else ""
        parts.append(f'<rect {place} fill-opacity="{max(shares[i, j] ** 0.5, 0.1):.2f}">{tooltip}</rect>')
    for k in (0, n - 1):
        place = (k + 0.5) * cell
        parts.append(f'<text x="{place:.2f}" y="-2">{k}</text><text x="-5" y="{place + 3:.2f}">{k}</text>')
    return "".join([*parts, "</svg>"])


def stacked_bars(counts: Sequence[Sequence[int]], classes: Sequence[str]) -> str:
    """Render each worker's class counts as a stacked bar in SVG. Very many classes are merged into groups."""
    starts = range(0, len(classes), math.ceil(len(classes) / MOST_PARTS))
    sizes = np.add.reduceat(np.asarray(counts), starts, axis=1)
    tops = sizes.cumsum(axis=1)
    width, unit = 240 / len(sizes), 100 / max(tops.max(), 1)
    parts = ['<svg class="bars" viewBox="0 -10 240 120" role="img" aria-label="classes of each worker">']
    parts.append(f'<text y="-3">up to {tops.max():,} examples</text>')
    for i, k in np.argwhere(sizes).tolist():
        names = classes[starts[k] : starts[k] + starts.step]
        name = html.escape(names[0] if len(names) == 1 else f"{names[0]} to {names[-1]}")
        place = f'x="{i * width:.2f}" y="{100 - tops[i, k] * unit:.2f}" width="{0.9 * width:.2f}"'
        colour = f"hsl({360 * k // len(starts)} 60% {45 + 20 * (k % 2)}%)"
        tooltip = f"<title>worker {i} has {sizes[i, k]} of class {name}</title>"
        parts.append(f'<rect {place} height="{sizes[i, k] * unit:.2f}" fill="{colour}">{tooltip}</rect>')
    parts.append(f'<text y="108">worker 0</text><text x="240" y="108" text-anchor="end">{len(sizes) - 1}</text>')
    return "".join([*parts, "</svg>"])
