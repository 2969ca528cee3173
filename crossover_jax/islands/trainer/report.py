"""`crossover-jax report`, with sections for islands. A folder may be an island's, or hold those of several.

Only islands log "clock" (the examples of all islands) and "life" (an ID for each start of an island).
"""

import html
import itertools
import pathlib
from collections.abc import Sequence
from functools import partial

from crossover_jax.commands.parser import print_answer
from crossover_jax.islands.commands.declarations import REPORT
from crossover_jax.trainer.files.paths import RunPath
from crossover_jax.trainer.files.workdir import Row, all_rows
from crossover_jax.trainer.reporting import formats, report_page
from crossover_jax.trainer.reporting.report_page import Run, figure, format_number, legend, table, with_colours
from crossover_jax.trainer.reporting.svg import Line

ISLAND_CHARTS = {  # key of a row: title and caption of its chart
    "train/loss": ("training loss", "of each island's own model; a gap: the island was away"),
    "eval/mean/accuracy": ("accuracy", "of each island's own model, on held-out data"),
    "eval/mean/loss": ("held-out loss", "of each island's own model"),
    "bits_per_byte": ("bits per byte", "of each island's own model, on held-out data"),
    "learning_rate": ("learning rate", "it follows the examples of all islands"),
    "step": ("own steps", "a slow island makes fewer; a restart goes back to its checkpoint"),
    "islands": ("islands in view", "how many each one finds in the roster, itself included"),
    "participation": ("participation", "exchanges that took place, of those that were due"),
    "goodput": ("goodput", "the share of each island's steps since its start that the model holds"),
    "actual_share": ("actual share", "of the work that the model holds"),
    "distance": ("consensus distance", "as each island estimates it from its exchanges"),
    "step_seconds": ("seconds per step", "median"),
}


def is_island(run: Run) -> bool:
    return "clock" in run.rows[-1]


def read_run(workdir: RunPath, name: str, copy: pathlib.Path | None = None) -> Run:
    """Read a run or an island. An island repeats step numbers after a restart, so it keeps all its rows."""
    run = report_page.read_run(workdir, name, copy)
    if not is_island(run):
        return run
    rows = list(all_rows(copy or pathlib.Path(workdir)))
    return Run(name, rows, run.config.get("given", run.config), None, run.history)


def page(runs: Sequence[Run]) -> str:
    """Render the HTML report of runs and islands. Raises `ValueError` for a mixture of text and image runs."""
    islands, meshes = ([run for run in runs if is_island(run) == wanted] for wanted in (True, False))
    body = report_page.sections(meshes) if meshes else []
    if islands:
        body += [
            "<h2>Islands</h2>",
            legend(islands),
            island_results(islands),
            island_charts(islands),
            render_link_errors(islands),
        ]
    return report_page.page_around(body, runs, "runs" if meshes else "islands")


def render_files(runs: Sequence[Run], name: str) -> dict[str, bytes]:
    """Render the report to bytes by file name. With an island among the runs, it can only be a page."""
    if not any(map(is_island, runs)):
        return report_page.render_files(runs, name)
    if formats.choose_format(name) != formats.HTML:
        raise ValueError(f"`--out` must end with .html for islands, which have no other report, got {name}.")
    return {name: page(runs).encode()}


def split_at_restarts(run: Run) -> list[list[Row]]:
    """Split an island's records of metrics at its restarts."""
    return [list(rows) for _, rows in itertools.groupby(run.rows, lambda row: row.get("life"))]


def island_results(runs: Sequence[Run]) -> str:
    """Render the HTML table of each island's latest metrics, which are those of its own model."""
    labels = {"clock": "global sample count", "train/loss": "training loss", "participation": "participation"}
    labels |= {"eval/mean/accuracy": "accuracy", "eval/mean/loss": "held-out loss", "bits_per_byte": "bits per byte"}
    labels |= {"share": "share of the objective", "actual_share": "actual share", "goodput": "goodput"}
    labels |= {"refused_changes": "refused changes", "own_epochs": "epochs of its own data"}
    labels |= {"sent_bytes/total": "bytes sent", "checkpoint_bytes": "bytes of a checkpoint"}
    latest = {run.name: {key: value for row in run.rows for key, value in row.items()} for run in runs}
    for run in runs:
        latest[run.name] |= {f"before/{name}": value for name, value in run.before.items()}
    labels |= {"before/accuracy": "accuracy before training", "before/loss": "held-out loss before training"}
    names = {key: name for key, name in labels.items() if any(key in values for values in latest.values())}
    rows = [
        (run.name, str(len(split_at_restarts(run))), *(format_number(latest[run.name].get(key)) for key in names))
        for run in runs
    ]
    return table(("island", "starts", *names.values()), rows)


def island_charts(runs: Sequence[Run]) -> str:
    """Render the islands' metrics over time. Each start has its own line, so a gap shows an absence."""
    times = [row.get("time") for run in runs for row in run.rows]
    x, unit, first = ("clock", "examples", 0) if None in times else ("time", "seconds", min(filter(None, times)))

    def lines(key: str) -> list[Line]:
        """Return a curve of one metric for each start of each island."""
        curves = []
        for colour, run in with_colours(runs):
            for life in split_at_restarts(run):
                rows = [row for row in life if key in row]
                xs = [row[x] - first for row in rows]
                curves.append(Line(colour, xs, [row[key] for row in rows], is_thin=len(rows) > 50))
        return curves

    present = {key for run in runs for row in run.rows for key in row}
    drawn = [
        figure(name, caption, lines(key), unit, from_zero=True)
        for key, (name, caption) in ISLAND_CHARTS.items()
        if key in present
    ]
    return f'<h2>Islands over time</h2><div class="charts">{"".join(drawn)}</div>'


def render_link_errors(runs: Sequence[Run]) -> str:
    """Render the last error that each island has reported about each of its peers."""
    last = {
        (run.name, peer): f"{run.name} about {peer}, at its step {row['step']}: {why}"
        for run in runs
        for row in run.rows
        for peer, why in row.get("errors", {}).items()
    }
    items = "".join(f"<li>{html.escape(text)}</li>" for text in last.values())
    return f"<h2>The last error of each link</h2><ul>{items}</ul>" if last else ""


def main(words: Sequence[str]) -> int:
    """Run `crossover-jax report`, and return its exit code."""
    return print_answer(partial(report_page.run, read=read_run, render=render_files), REPORT, words)
