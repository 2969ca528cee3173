"""Writes a sweep's report: an HTML page with CSV and PDF files beside it, or a single table or figure.

An arm is one combination of settings, and a cell is one run of an arm.
"""

import html
import math
import pathlib
from collections.abc import Mapping, Sequence

from matplotlib.figure import Figure

from crossover_jax._base.text_tables import as_table
from crossover_jax.sweeps import results as numbers
from crossover_jax.sweeps.cells import Cell
from crossover_jax.sweeps.plan import Sweep
from crossover_jax.sweeps.results import Result
from crossover_jax.trainer.quoting import for_terminal
from crossover_jax.trainer.reporting import comparison, formats, report_page
from crossover_jax.trainer.reporting.comparison import Series
from crossover_jax.trainer.reporting.evaluations import EXCHANGED, MEGABYTES, TRAFFIC_METRICS, label
from crossover_jax.trainer.reporting.intervals import interval

METHOD = (
    "Means over the finished seeds at their last step, or with early stopping their best, ± half the width of "
    "Student's 95 % interval. A difference is paired by seed, and the intervals are not corrected for the number of "
    "comparisons. Scores are those of the averaged model on held-out data, unless they are the workers'. The MB sent "
    "are those of the whole run, without those of evaluations."
)
REPEATING = (
    "On the same CPU, each command repeats its cell bit for bit. On GPUs that is not assured without the flags in "
    "docs/gpus.md, such as --xla_gpu_deterministic_ops=true."
)


def write_report(sweep: Sweep, out: pathlib.Path) -> str:
    """Write a sweep's report in the format of `out`'s suffix, and return its main table and notes as text."""
    suffix = formats.choose_format(out.name)
    results = numbers.collect_results(sweep)
    notes = numbers.notes(sweep, results)
    metric = [*numbers.list_metrics(results), "loss"][0]
    head, *rows = numbers.table(results, metric)
    if suffix == formats.CSV:
        files = {out.name: numbers.arms_csv(results).encode()}
    elif suffix == formats.LATEX:
        files = {out.name: formats.as_latex([head, *rows], [METHOD, *notes]).encode()}
    elif suffix == formats.HTML:
        files = {f"{out.stem}.csv": numbers.arms_csv(results).encode()}
        files[f"{out.stem}-curves.csv"] = numbers.cells_csv(results).encode()
        if figures := _figures(results, [metric, "loss"]):
            files |= formats.figure_files(f"{out.stem}.pdf", figures)
        files[out.name] = _page(sweep, results, notes, figures, list(files)).encode()
    else:
        files = formats.figure_files(out.name, _figures(results, [metric, "loss"]))
        if len(files) > 1:
            notes.append(f"The arms take {len(files)} figures: {', '.join(files)}.")
    for name, content in files.items():
        out.with_name(name).write_bytes(content)
    return for_terminal("\n".join([as_table(head, rows), *notes]))


def _page(
    sweep: Sweep,
    results: Mapping[str, Result],
    notes: Sequence[str],
    figures: Sequence[Figure],
    file_names: Sequence[str],
) -> str:
    """Render the HTML page of a sweep."""
    metrics = [metric for metric in numbers.list_metrics(results) if metric not in (MEGABYTES, EXCHANGED)]
    first, *others = metrics or ["loss"]
    links = ", ".join(f'<a href="./{html.escape(name)}">{html.escape(name)}</a>' for name in file_names)
    body = [f"<p><b>Note:</b> {html.escape(note)}</p>" for note in notes]
    body += ["<h2>Results</h2>", _table(numbers.table(results, first))]
    body.append(f'<p class="quiet">{METHOD} Beside this page: {links}.</p>')
    body += [_details(label(metric), _table(numbers.table(results, metric))) for metric in others]
    if figures:
        body += ["<h2>Curves</h2>", _as_html(figures, "curves")]
    if figures and (further := [metric for metric in others if metric not in ("loss", *TRAFFIC_METRICS)]):
        body.append(_details("other metrics", _as_html(_figures(results, further), "other metrics")))
    # The partition of the data depends on the seed. Show only that of the first seed.
    first_cells = [result.cells[sweep.plan.seeds[0]] for result in results.values() if result.cells]
    body.append(
        report_page.render_partitions({cell.name: report_page.read_partition(cell.workdir) for cell in first_cells})
    )
    body += [_render_tuning(sweep, results), _render_cells(sweep, results)]
    return report_page.document(sweep.workdir.resolve().name, body)


def _figures(results: Mapping[str, Result], metrics: Sequence[str]) -> list[Figure]:
    """Draw figures that compare each baseline with the arms that are paired with it."""
    series = {
        name: Series(name, [*result.curves.values()], [*result.kept.values()], _read_algorithm(result))
        for name, result in results.items()
    }
    size = comparison.MAX_SERIES - 1
    groups = []
    for baseline in dict.fromkeys(result.arm.baseline for result in results.values()):
        others = [series[name] for name, result in results.items() if result.arm.baseline == baseline != name]
        groups += [[series[baseline], *others[start : start + size]] for start in range(0, max(len(others), 1), size)]
    distinct_metrics = list(dict.fromkeys(metrics))
    return [comparison.draw(group, distinct_metrics) for group in groups if any(each.curves for each in group)]


def _read_algorithm(result: Result) -> str | None:
    """Read the name of an arm's algorithm from a finished run's config, or return None without one."""
    return next((result.cells[seed].config().get("algorithm") for seed in result.curves), None)


def _as_html(figures: Sequence[Figure], name: str) -> str:
    """Render figures as inline SVG."""
    return "".join(comparison.as_html(figure, f"{name} {number}") for number, figure in enumerate(figures, 1))


def _render_tuning(sweep: Sweep, results: Mapping[str, Result]) -> str:
    """Render the HTML table of each arm's score at each learning rate."""

    def score(cells: Sequence[Cell]) -> str:
        """Format the mean score of the tuning runs at one learning rate."""
        if unfinished := [cell for cell in cells if not cell.is_finished()]:
            return numbers.read_state(unfinished[0])
        name = cells[0].status()["best"].removeprefix("-")
        rows = [numbers.metrics_at(numbers.read_evaluations(cell), cell.kept_row()["step"]) for cell in cells]
        return numbers.format_interval(interval([row.get(name, math.nan) for row in rows]), name)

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


def _render_cells(sweep: Sweep, results: Mapping[str, Result]) -> str:
    """Render the HTML list of all runs, each with its state and command."""
    parts = [f'<h2>Cells</h2><p class="quiet">{REPEATING}</p>']
    for name, result in results.items():
        items = []
        for cell in sweep.cells(result.arm):
            state = numbers.read_state(cell)
            warnings = (cell.status().get("history") or {}).get("warnings", [])
            remarks = " ".join([f"{state}, in {cell.workdir}.", *([cell.error()] if state != "finished" else warnings)])
            command = f"<br><code>{html.escape(cell.command())}</code>"
            items.append(f"<li><b>{html.escape(cell.name)}:</b> {html.escape(remarks)}{command}</li>")
        parts.append(_details(name, f"<ul>{''.join(items)}</ul>"))
    return "".join(parts)


def _table(rows: Sequence[Sequence[str]]) -> str:
    """Render an HTML table whose header is the first row."""
    return report_page.table(rows[0], rows[1:])


def _details(summary: str, content: str) -> str:
    """Render a collapsible HTML section."""
    return f"<details><summary>{html.escape(summary)}</summary>{content}</details>"
