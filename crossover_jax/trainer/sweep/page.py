"""The report of a sweep: one HTML page, and beside it the tables as CSV and the main curves as PDF."""

import html
import io
import math
import pathlib
from collections.abc import Mapping, Sequence

import matplotlib.style
from matplotlib.backends.backend_pdf import PdfPages
from matplotlib.figure import Figure

from crossover_jax._base.text_tables import as_table
from crossover_jax.trainer.quoting import for_terminal
from crossover_jax.trainer.reporting import report_page, svg
from crossover_jax.trainer.reporting.intervals import interval
from crossover_jax.trainer.reporting.report_page import COLOURS
from crossover_jax.trainer.sweep import results as numbers
from crossover_jax.trainer.sweep.cells import Cell
from crossover_jax.trainer.sweep.plan import Sweep
from crossover_jax.trainer.sweep.results import MEGABYTES, Result

UNITS = {"step": "step", MEGABYTES: "MB sent by a worker"}
METHOD = (
    "Means over the finished seeds at their last step, ± half the width of Student's 95 % interval. A difference is "
    "paired by seed, and the intervals are not corrected for the number of comparisons. Scores are those of the "
    "averaged model on held-out data, unless they are the workers'. The MB sent include those of evaluations."
)


def write_report(sweep: Sweep, out: pathlib.Path) -> str:
    """Write the page to `out`, and return its first table and notes as text."""
    results = numbers.results_of(sweep)
    metric = [*numbers.metrics_of(results), "loss"][0]
    files = {".csv": numbers.arms_csv(results).encode(), "-curves.csv": numbers.cells_csv(results).encode()}
    if any(result.curves for result in results.values()):
        files[".pdf"] = _pdf(_groups(results), metric)
    for ending, content in files.items():
        out.with_name(out.stem + ending).write_bytes(content)
    out.write_text(_page(sweep, results, [out.stem + ending for ending in files]), encoding="utf-8")
    head, *rows = numbers.table(results, metric)
    return for_terminal("\n".join([as_table(head, rows), *numbers.notes(sweep, results)]))


def _page(sweep: Sweep, results: Mapping[str, Result], file_names: Sequence[str]) -> str:
    metrics = [metric for metric in numbers.metrics_of(results) if metric != MEGABYTES]
    first, *others = metrics or ["loss"]
    links = ", ".join(f'<a href="./{html.escape(name)}">{html.escape(name)}</a>' for name in file_names)
    body = [f"<p><b>Note:</b> {html.escape(note)}</p>" for note in numbers.notes(sweep, results)]
    body += ["<h2>Results</h2>", _table(numbers.table(results, first))]
    body.append(f'<p class="quiet">{METHOD} Beside this page: {links}.</p>')
    body += [_details(numbers.label(metric), _table(numbers.table(results, metric))) for metric in others]
    if metrics:
        body += ["<h2>Curves</h2>", *(_charts(group, metrics) for group in _groups(results))]
    # A partition depends on the seed, so the first one stands for all.
    first_cells = [result.cells[sweep.plan.seeds[0]] for result in results.values() if result.cells]
    body.append(report_page.classes({cell.name: report_page.read_partition(cell.workdir) for cell in first_cells}))
    body += [_tuning(sweep, results), _cells(sweep, results)]
    return report_page.document(sweep.workdir.resolve().name, body)


def _groups(results: Mapping[str, Result]) -> list[list[Result]]:
    """The arms that share a chart: a baseline, and as many of those that are paired with it as there are colours."""
    groups = []
    for baseline in dict.fromkeys(result.arm.baseline for result in results.values()):
        others = [result for name, result in results.items() if result.arm.baseline == baseline != name]
        starts = range(0, max(len(others), 1), COLOURS - 1)
        groups += [[results[baseline], *others[start : start + COLOURS - 1]] for start in starts]
    return [group for group in groups if any(result.curves for result in group)]


def _line(colour: int, result: Result, metric: str, x: str) -> svg.Line:
    """The mean and its interval, at the steps at which all finished seeds were evaluated."""
    seeds = [{row["step"]: row for row in curve if metric in row} for curve in result.curves.values()]
    steps = sorted(set.intersection(*map(set, seeds))) if seeds else []
    xs = [interval([rows[step][x] for rows in seeds]).mean for step in steps]
    means = [interval([numbers.scale(metric) * rows[step][metric] for rows in seeds]) for step in steps]
    line = svg.Line(colour, xs, [mean for mean, _ in means])
    if len(seeds) < 2:
        return line
    return line._replace(low=[mean - half for mean, half in means], high=[mean + half for mean, half in means])


def _charts(group: Sequence[Result], metrics: Sequence[str]) -> str:
    items = (f'<li class="c{i}"><span>{html.escape(result.arm.name)}</span></li>' for i, result in enumerate(group))
    first, *others = (metric for metric in metrics if metric not in numbers.OF_TRAFFIC)
    figures = []
    for metric, x in [(first, "step"), (first, MEGABYTES), *((metric, "step") for metric in others)]:
        lines = [_line(colour, result, metric, x) for colour, result in enumerate(group)]
        caption = "mean over seeds, with its 95 % interval"
        is_percent = numbers.scale(metric) == 100
        figures.append(report_page.figure(numbers.label(metric), caption, lines, UNITS[x], is_percent=is_percent))
    return f'<ul class="runs">{"".join(items)}</ul><div class="charts">{"".join(figures)}</div>'


def _pdf(groups: Sequence[Sequence[Result]], metric: str) -> bytes:
    file = io.BytesIO()
    style = {"font.size": 9, "text.parse_math": False, "pdf.fonttype": 42}  # publishers refuse fonts of type 3
    with matplotlib.style.context(["default", style]), PdfPages(file, metadata={"CreationDate": None}) as pages:
        for group in groups:
            figure = Figure(figsize=(7, 2.9), layout="constrained")
            for axes, x in zip(figure.subplots(1, 2, sharey=True), UNITS, strict=True):
                for colour, result in enumerate(group):
                    line = _line(colour, result, metric, x)
                    axes.plot(line.x, line.y, f"C{colour}o-", markersize=3)
                    svg.draw_band(axes, line, f"C{colour}")
                axes.set_xlabel(UNITS[x])
            figure.axes[0].set_ylabel(numbers.label(metric))
            names = [result.arm.name for result in group]
            figure.legend(figure.axes[0].lines, names, loc="outside upper center", ncols=4, frameon=False)
            pages.savefig(figure, bbox_inches="tight")
    return file.getvalue()


def _tuning(sweep: Sweep, results: Mapping[str, Result]) -> str:
    def score(cells: Sequence[Cell]) -> str:
        if unfinished := [cell for cell in cells if not cell.is_finished()]:
            return numbers.state_of(unfinished[0])
        name = cells[0].status()["best"].removeprefix("-")
        values = [numbers.figures(cell)[-1].get(name, math.nan) for cell in cells]
        return numbers.shown(interval(values), name)

    rows = [
        [name, *map(score, sweep.tuning_cells(result.arm).values()), "" if result.rate is None else f"{result.rate:g}"]
        for name, result in results.items()
        if result.arm.is_tuned
    ]
    if not rows:
        return ""
    head = ["arm", *(f"{rate:g}" for rate in sweep.plan.rates), "chosen"]
    about = "The score by which the task chooses its best model, at each learning rate, with seeds of their own."
    return f'<h2>Tuning</h2><p class="quiet">{about}</p>{_table([head, *rows])}'


def _cells(sweep: Sweep, results: Mapping[str, Result]) -> str:
    parts = ['<h2>Cells</h2><p class="quiet">On the same machine, each command repeats its cell bit for bit.</p>']
    for name, result in results.items():
        tuning = [cell for cells in sweep.tuning_cells(result.arm).values() for cell in cells]
        items = []
        for cell in [*result.cells.values(), *tuning]:
            state = numbers.state_of(cell)
            warnings = (cell.status().get("history") or {}).get("warnings", [])
            remarks = " ".join([f"{state}, in {cell.workdir}.", *([cell.error()] if state != "finished" else warnings)])
            command = f"<br><code>{html.escape(cell.command())}</code>"
            items.append(f"<li><b>{html.escape(cell.name)}:</b> {html.escape(remarks)}{command}</li>")
        parts.append(_details(name, f"<ul>{''.join(items)}</ul>"))
    return "".join(parts)


def _table(rows: Sequence[Sequence[str]]) -> str:
    return report_page.table(rows[0], rows[1:])


def _details(summary: str, content: str) -> str:
    return f"<details><summary>{html.escape(summary)}</summary>{content}</details>"
