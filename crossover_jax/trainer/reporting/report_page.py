"""One HTML page about one or several runs: curves, who exchanges, settings and results. It only needs a browser.

    crossover-jax report runs/a runs/b --out report.html

A run in progress is shown up to its latest row. A folder may also hold those of several runs.

`read_runs` loads the folders, and `page` joins the sections that the other functions render. A row is one line of
metrics.jsonl.
"""

import argparse
import contextlib
import functools
import html
import json
import math
import pathlib
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

if not __package__:  # as a script
    sys.path[0] = str(pathlib.Path(__file__).resolve().parents[3])

from crossover_jax.commands.outputs import prepare_output_file
from crossover_jax.commands.parser import parse
from crossover_jax.commands.tools import REPORT
from crossover_jax.migrations.configs import migrate_config
from crossover_jax.migrations.records import migrate_rows
from crossover_jax.trainer import checkpoints, processes, tasks, user_code
from crossover_jax.trainer.configs import default
from crossover_jax.trainer.configs.keys import ADDED_TASK_GROUPS, KEYS, plain_key
from crossover_jax.trainer.core.sent_bytes import PURPOSES
from crossover_jax.trainer.files import buckets
from crossover_jax.trainer.files.paths import RunPath, is_bucket, run_path
from crossover_jax.trainer.files.workdir import (
    CONFIG,
    METRICS,
    PARTITION,
    SEGMENT_METRIC_PREFIX,
    STATUS,
    Row,
    all_rows,
    local_copy,
    read_rows,
)
from crossover_jax.trainer.reporting import comparison, formats, report, svg
from crossover_jax.trainer.reporting.colours import COLOURS, assign_colours
from crossover_jax.trainer.reporting.evaluations import evaluations, megabytes
from crossover_jax.trainer.reporting.mixing_pattern import STEPS, exchanges
from crossover_jax.trainer.reporting.svg import Line
from crossover_jax.trainer.reporting.verdict import History
from crossover_jax.trainer.settings.checks import as_json, complete_recorded_values, config_of

ACCURACY = "accuracy, %"
MOST_WORKERS = 64  # more would make the matrices unreadable
EXCHANGES = 6
STYLE = pathlib.Path(__file__).with_suffix(".css")


class Run(NamedTuple):
    """What the folder of a run contains."""

    name: str
    rows: list[Row]
    config: dict[str, Any]  # by dotted names; empty if it was not recorded
    num_steps: int | None  # planned steps; None: unknown
    history: History | None = None
    partition: dict[str, Any] | None = None  # the names of the classes, and each worker's counts of them

    @property
    def has_peers(self) -> bool:
        """Whether the run has more than one worker."""
        return self.config.get("num_workers") != 1

    @property
    def before(self) -> dict[str, float]:
        """The held-out metrics of the model before training."""
        return dict(self.history.before or {}) if self.history else {}


Reader = Callable[[RunPath, str, pathlib.Path], Run]  # takes the arguments of `read_run`


def read_run(workdir: RunPath, name: str, copy: pathlib.Path | None = None) -> Run:
    """Read a run's metrics, config and status.

    A run in a bucket is read from a `copy` of its small files. Raises `ValueError` without rows of metrics.
    """
    files = copy or pathlib.Path(workdir)
    if not (files / METRICS).is_file() or not (rows := read_rows(files, sys.maxsize)):
        raise ValueError(f"`WORKDIR` must hold the {METRICS} of a run with at least one row, got {workdir}.")
    config = recorded_config(workdir, files)
    status = json.loads((files / STATUS).read_text()) if (files / STATUS).is_file() else {}
    history = History.from_json(status.get("history"))
    return Run(name, migrate_rows(rows, config), config, status.get("num_steps"), history, read_partition(files))


def read_runs(folders: Sequence[RunPath], read: Reader = read_run) -> list[Run]:
    """Read the runs in these folders, or one level below them. Raises `ValueError` and `BucketError`."""
    with contextlib.ExitStack() as stack:
        workdirs = []
        copies = []
        for folder in folders:
            copy = stack.enter_context(local_copy(folder))
            for run_folder in workdirs_in(copy):
                workdirs.append(folder.joinpath(*run_folder.relative_to(copy).parts))
                copies.append(run_folder)
        return list(map(read, workdirs, names_of(workdirs), copies))


def read_partition(workdir: pathlib.Path) -> dict[str, Any] | None:
    """Read how many examples of each class each worker has, or return None for a run on IID data."""
    return json.loads((workdir / PARTITION).read_text()) if (workdir / PARTITION).is_file() else None


def recorded_config(workdir: RunPath, files: pathlib.Path) -> dict[str, Any]:
    """Read a run's config from its config.json, or else from a checkpoint."""
    if (files / CONFIG).is_file():
        return migrate_config(json.loads((files / CONFIG).read_text()))
    record = checkpoints.load_newest_record(workdir)
    return complete_recorded_values(record.run_config) if record else {}


def workdirs_in(folder: pathlib.Path) -> list[pathlib.Path]:
    """List the subfolders that have metrics, or the folder itself if it is a run or has no such subfolders."""
    below = sorted(path.parent for path in folder.glob(f"*/{METRICS}") if any(all_rows(path.parent)))
    return below if below and not (folder / METRICS).is_file() else [folder]


def names_of(workdirs: Sequence[RunPath]) -> list[str]:
    """Return a display name for each run: its folder's name, or its path if two names are equal.

    >>> names_of([pathlib.Path("runs/a"), pathlib.Path("runs/b")])
    ['a', 'b']
    """
    names = [path.name if is_bucket(path) else path.resolve().name for path in workdirs]
    return names if len(set(names)) == len(names) else [str(path) for path in workdirs]


def page(runs: Sequence[Run]) -> str:
    """Render the HTML report of runs. Raises `ValueError` for a mixture of text and image runs."""
    return page_around(sections(runs), runs)


def page_around(body: Iterable[str], runs: Sequence[Run], plural: str = "runs") -> str:
    """Render a page with these sections between the runs' warnings and their settings."""
    title = runs[0].name if len(runs) == 1 else f"{len(runs)} {plural}"
    return document(title, [*map(render_warnings, runs), *body, settings(runs), *map(details, runs)])


def sections(runs: Sequence[Run]) -> list[str]:
    """Render the results, curves and exchanges of runs. Raises `ValueError` as `page` does."""
    of_text = {is_of_text(run) for run in runs}
    if len(of_text) > 1:
        raise ValueError("`WORKDIR` must name runs of text or runs of images, got both: they share no axis.")
    body = [legend(runs), results(runs), charts(runs, *of_text)]
    if any(run.has_peers for run in runs):
        body += [
            render_partitions({run.name: run.partition for run in runs}),
            render_segment_charts(runs),
            *render_mixing_section(runs),
        ]
    return body


def document(title: str, body: Iterable[str]) -> str:
    """Wrap HTML sections in a complete page with its style sheet."""
    palette = "".join(
        f":root {{ --c{i}: {colour}; }} .c{i} {{ --c: var(--c{i}); }}" for i, colour in enumerate(COLOURS)
    )
    head = '<meta charset="utf-8"><meta name="viewport" content="width=device-width, initial-scale=1">'
    return (
        f'<!doctype html><html lang="en"><head>{head}<title>{html.escape(title)}</title>'
        f"<style>{palette}{STYLE.read_text()}</style></head>"
        f"<body><h1>crossover_jax: {html.escape(title)}</h1>{''.join(body)}</body></html>\n"
    )


def render_warnings(run: Run) -> str:
    """Render a run's warnings as HTML paragraphs."""
    warnings = run.history.warnings_for(run.rows[-1]["step"]) if run.history else []
    return "".join(f"<p><b>Warning about {html.escape(run.name)}:</b> {html.escape(text)}</p>" for text in warnings)


def is_of_text(run: Run) -> bool:
    """Return whether the run trains on text."""
    return "wire_bytes_per_token" in run.rows[-1]


def is_of_bytes(run: Run) -> bool:
    """Return whether the run trains a byte-level language model."""
    return run.config.get("dataset.name") == "text" or any("bits_per_byte" in row for row in run.rows)


def with_colours(runs: Sequence[Run]) -> Iterable[tuple[int, Run]]:
    """Pair each run with the index of its colour."""
    return zip(assign_colours([run.config.get("algorithm") for run in runs]), runs, strict=True)


def legend(runs: Sequence[Run]) -> str:
    """Render the HTML list of the runs, each with its colour, algorithm and progress."""
    items = []
    for colour, run in with_colours(runs):
        config, step = run.config, run.rows[-1]["step"]
        subject = f"{config['algorithm']}, {config['num_workers']} workers, {tasks.subject(config)}" if config else ""
        if not run.has_peers:
            subject = tasks.subject(config)
        progress = (
            f"step {step}" if run.num_steps in (None, step) else f"step {step} of {run.num_steps}, not at its end"
        )
        description = html.escape(f"{subject}: {progress}" if subject else progress)
        items.append(f'<li class="c{colour}"><span><b>{html.escape(run.name)}</b> {description}</span></li>')
    return f'<ul class="runs">{"".join(items)}</ul>'


# Results


def results(runs: Sequence[Run]) -> str:
    """Render the HTML section with the final results, one column per run."""
    head, *rows = results_table(runs)
    return f"<h2>Results</h2>{table(head, rows)}"


def results_table(runs: Sequence[Run]) -> list[Sequence[str]]:
    """Build the table of final results as rows of text, one column per run."""
    has_peers = any(run.has_peers for run in runs)
    columns = [format_results(run, has_peers) | format_differences(run, runs[0]) for run in runs]
    names = list(dict.fromkeys(name for column in columns for name in column))
    rows = [(name, *(column.get(name, "") for column in columns)) for name in names]
    return [("", *(run.name for run in runs)), *rows]


def format_differences(run: Run, first: Run) -> dict[str, str]:
    """Format how a run's latest held-out metrics differ from those of the first run, by their labels."""
    own, other = (next((row for row in each.rows[::-1] if "eval/mean/loss" in row), {}) for each in (run, first))
    cells = {}
    for name in report.eval_metric_names(own):
        if run is not first and (key := f"eval/mean/{name}") in other:
            difference = own[key] - other[key]
            relative = f" ({100 * difference / abs(other[key]):+.2f} %)" if name == "loss" and other[key] else ""
            cells[f"{name}, minus that of {first.name}"] = f"{difference:+.4f}{relative}"
    return cells


def format_results(run: Run, has_peers: bool = True) -> dict[str, str]:
    """Format a run's final metrics, throughput and traffic, by their labels."""
    model = "averaged model" if has_peers else "after training"
    last, evaluated_rows = run.rows[-1], [row for row in run.rows if "eval/mean/loss" in row]
    cells = {"step": f"{last['step']}", "epoch": f"{last['epoch']:.2f}"}
    if evaluated_rows:
        row = evaluated_rows[-1]
        if "bits_per_byte" in row:
            cells[f"bits per byte, {model}"] = f"{row['bits_per_byte']:.4f}"
            cells["lowest of the run"] = f"{min(row['bits_per_byte'] for row in evaluated_rows):.4f}"
        for name in report.eval_metric_names(row):
            if name in run.before:
                cells[f"{name}, before training"] = f"{run.before[name]:.4f}"
            cells[f"{name}, {model}"] = f"{row[f'eval/mean/{name}']:.4f}"
            if name == "accuracy":
                cells["highest of the run"] = f"{max(row['eval/mean/accuracy'] for row in evaluated_rows):.4f}"
            workers = [row.get(f"eval/workers/{name}{end}") for end in ("_min", "_max")]
            if has_peers and None not in workers:
                cells[f"{name}, workers"] = "{:.4f} to {:.4f}".format(*workers)
        if has_peers:
            cells["consensus distance"] = f"{row['consensus_distance']:.4f}"
    rate = "tokens_per_second" if is_of_text(run) else "examples_per_second"
    cells[f"{rate.replace('_', ' ')}, median"] = f"{np.median([row[rate] for row in run.rows]):.0f}"
    if not has_peers:
        return cells
    cells["MB sent by a worker per step"] = f"{last['wire_bytes_per_step'] / 1e6:.4g}"
    if "busiest_wire_bytes_per_step" in last:
        cells["MB sent by the busiest worker per step"] = f"{last['busiest_wire_bytes_per_step'] / 1e6:.4g}"
    cells["MB sent by a worker in all"] = f"{megabytes(run.rows)[-1]:.4g}"
    for purpose, label in PURPOSES.items():
        if f"sent_bytes/{purpose}" in last:
            cells[f"of these, {label}"] = f"{last[f'sent_bytes/{purpose}'] / 1e6:.4g}"
    if "checkpoint_bytes" in last:
        cells["MB of a worker in a checkpoint"] = f"{last['checkpoint_bytes'] / 1e6:.4g}"
    if is_of_text(run):
        cells["bytes sent per token"] = f"{last['wire_bytes_per_token']:.1f}"
    return cells


def table(head: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    """Render an HTML table."""

    def line(tag: str, cells: Iterable[str]) -> str:
        """Render one row of an HTML table."""
        return f"<tr>{''.join(f'<{tag}>{html.escape(cell)}</{tag}>' for cell in cells)}</tr>"

    body = "".join(line("td", row) for row in rows)
    return f'<div class="scroll"><table><thead>{line("th", head)}</thead><tbody>{body}</tbody></table></div>'


# Curves


def charts(runs: Sequence[Run], of_text: bool) -> str:
    """Render the HTML section with the curves of metrics, loss, consensus distance and throughput."""
    x, rate = ("step", "tokens_per_second") if of_text else ("epoch", "examples_per_second")

    def lines(key: str, x: str = x, scale: float = 1.0, **style: bool) -> list[Line]:
        """Return each run's curve of one metric."""
        return [line(colour, run, key, x, scale, **style) for colour, run in with_colours(runs)]

    keys = {key: 0.0 for run in runs for row in run.rows for key in row}
    if all(map(is_of_bytes, runs)):
        loss = "bits per byte"
        losses = [*lines("train/loss", scale=1 / math.log(2), is_thin=True), *lines("bits_per_byte")]
        score, sent = loss, lines("bits_per_byte", "sent")
    else:
        loss = "loss"
        losses = [*lines("train/loss", is_thin=True), *lines("eval/mean/loss")]
        score, sent = loss, lines("eval/mean/loss", "sent")
        if "eval/mean/accuracy" in keys and not of_text:
            score, sent = ACCURACY, lines("eval/mean/accuracy", "sent", 100.0)
    sent = [curve for curve in sent if any(curve.x)]  # omit the runs that send nothing

    # Each chart is (title, caption, curves, x-axis label, options of `svg.chart`).
    figures: list[tuple[str, str, list[Line], str, dict[str, bool]]] = []
    for name in report.eval_metric_names(keys):
        if name != "loss":
            title, scale = (ACCURACY, 100.0) if name == "accuracy" else (name, 1.0)
            caption = "averaged model; the band is from the worst to the best worker"
            curves = lines(f"eval/mean/{name}", scale=scale, band=True)
            figures.append((title, caption, curves, x, {"is_percent": title == ACCURACY}))
    is_positive = all(value > 0 for curve in losses for value in curve.y)
    loss_figure = (loss, "thick: held-out data, averaged model; thin: training", losses, x, {"is_log": is_positive})
    figures.insert(0 if of_text else len(figures), loss_figure)
    from_zero = {"from_zero": True}
    figures += [
        ("consensus distance", "of the workers from their average", lines("consensus_distance"), x, from_zero),
        (rate.replace("_", " "), "of all workers, without evaluations", lines(rate, is_thin=True), x, from_zero),
        (
            f"{score}, by network traffic",
            "averaged model",
            sent,
            "MB sent by a worker",
            {"is_percent": score == ACCURACY},
        ),
    ]
    if not any(run.has_peers for run in runs):
        # With single workers, drop the charts of consensus and traffic, and shorten the captions.
        captions = {loss: "thick: held-out data; thin: training", rate.replace("_", " "): "without evaluations"}
        figures = [
            (name, captions.get(name, "held-out data"), curves, unit, scales)
            for name, _, curves, unit, scales in figures
            if name != "consensus distance" and unit == x
        ]
    if "update_correlation" in keys:
        caption = "of successive updates; if it is negative, the workers may oscillate"
        figures.append(("update correlation", caption, lines("update_correlation"), x, {}))
    if "learning_rate" in keys:
        figures.append(("learning rate", "of the optimizer", lines("learning_rate", is_thin=True), x, from_zero))
    drawn = (figure(name, caption, lines, unit, **scales) for name, caption, lines, unit, scales in figures)
    return f'<h2>Curves</h2><div class="charts">{"".join(drawn)}</div>'


def figure(name: str, caption: str, lines: Sequence[Line], unit: str, **scales: bool) -> str:
    """Render a chart with its title and caption as HTML."""
    chart = svg.chart(lines, name, unit, **scales)
    return f"<figure><h3>{html.escape(name)}</h3>{chart}<figcaption>{html.escape(caption)}</figcaption></figure>"


def render_partitions(partitions: Mapping[str, dict[str, Any] | None]) -> str:
    """Render bar charts of each worker's class distribution, one for each distinct partition of the data."""
    names: dict[str, list[str]] = {}
    for name, partition in partitions.items():
        if partition is not None:
            names.setdefault(json.dumps([partition["counts"], partition["classes"]]), []).append(name)
    drawn = []
    for content, sharing in names.items():
        bars = svg.stacked_bars(*json.loads(content))
        drawn.append(f"<figure>{bars}<figcaption>{html.escape('; '.join(sharing))}</figcaption></figure>")
    about = "A bar is a worker's training examples, and a colour a class."
    head = f'<h2>Classes of each worker</h2><p class="quiet">{about}</p>'
    return f'{head}<div class="charts">{"".join(drawn)}</div>' if drawn else ""


def render_segment_charts(runs: Sequence[Run]) -> str:
    """Render a chart of the consensus distance for each segment of the model."""
    drawn = []
    for key in dict.fromkeys(
        key for run in runs for row in run.rows for key in row if key.startswith(SEGMENT_METRIC_PREFIX)
    ):
        lines = [line(colour, run, key, "step") for colour, run in with_colours(runs)]
        drawn.append(figure(key.removeprefix(SEGMENT_METRIC_PREFIX), "", lines, "step", from_zero=True))
    about = "One plot per block of the model. The blocks' squared distances add up to that of the whole model."
    head = f'<h2>Consensus distance by segment</h2><p class="quiet">{about}</p>'
    return f'{head}<div class="charts">{"".join(drawn)}</div>' if drawn else ""


def line(
    colour: int, run: Run, name: str, x: str, scale: float = 1.0, *, band: bool = False, is_thin: bool = False
) -> Line:
    """Extract a run's curve of the metric `name` against `x`, where "sent" means a worker's megabytes so far."""
    rows = [row | {"sent": sent} for row, sent in zip(run.rows, megabytes(run.rows), strict=True) if name in row]
    xs = [row[x] for row in rows]
    of_workers = name.replace("eval/mean/", "eval/workers/")
    edges = [[scale * row.get(f"{of_workers}{end}", math.nan) for row in rows] for end in ("_min", "_max")]
    low, high = edges if band and np.isfinite(edges).all() else (None, None)
    return Line(colour, xs, [scale * row[name] for row in rows], low, high, is_thin)


# Who receives from whom


def render_mixing_section(runs: Sequence[Run]) -> Iterable[str]:
    """Yield the HTML section with the mixing matrices of all runs."""
    yield "<h2>Who receives from whom</h2>"
    yield (
        '<p class="quiet">A row is a receiver, a column a sender; the darker, the more of its parameters comes from '
        "there. The first pictures are of one layer, the last of the whole model. Measured with this version of the "
        "code, on a model of twelve equal layers.</p>"
    )
    for run in runs:
        yield f"<h3>{html.escape(run.name)}</h3>{render_mixing(run)}"


def render_mixing(run: Run) -> str:
    """Render the mixing matrices of a run's first exchanges, or the reason why they cannot be shown."""
    if not run.config:
        return '<p class="none">Nothing recorded the config of this run.</p>'
    if user_code.is_user_code(run.config["algorithm"]):
        return '<p class="none">The run has an algorithm of its own, whose code a report does not run.</p>'
    if run.config["num_workers"] > MOST_WORKERS:
        return f'<p class="none">Of more than {MOST_WORKERS} workers no picture can be read.</p>'
    try:
        measured = exchanges(config_of(run.config), EXCHANGES)
    except (ValueError, KeyError, AttributeError, TypeError) as error:  # the config of another version
        return f'<p class="none">{html.escape(f"This version cannot build the algorithm: {error}")}</p>'
    if not measured:
        why = {
            "allreduce": "Gradients are averaged over all workers at every step: parameters are not sent.",
            "alone": "Workers train alone: parameters are not sent.",
        }
        return f'<p class="none">{why.get(run.config["algorithm"], f"No exchange in the first {STEPS} steps.")}</p>'
    together = functools.reduce(lambda so_far, own: own.model @ so_far, measured, np.eye(len(measured[0].model)))
    shown = [(f"layer, step {own.step}", own.layer) for own in measured]
    shown += [(f"model, step {measured[0].step}", measured[0].model), (f"model, {len(measured)} exchanges", together)]
    drawn = (f"<figure>{svg.matrix(shares, name)}<figcaption>{name}</figcaption></figure>" for name, shares in shown)
    return f'<div class="strip">{"".join(drawn)}</div>'


# Settings


def settings(runs: Sequence[Run]) -> str:
    """Render the table of the settings in which runs differ from each other, or a single run from the defaults.

    A run's cell is empty where it has not used the key.
    """
    known = [run for run in runs if run.config]
    if not known:
        return ""
    defaults = as_json(default.get_config())
    columns = {run.name: select_used_settings(run.config) for run in known}
    keys = sorted({key for column in columns.values() for key in column})
    title = "Where the configs differ"
    if len(known) == 1:
        columns, title = {"default": defaults, **columns}, "What is not at its default"

    def differs(key: str) -> bool:
        """Whether runs have used different values, or only some have used the key, and not at its default."""
        texts = {format_setting(column, key) for column in columns.values()}
        return len(texts) > 1 and texts != {"", format_setting(defaults, key)}

    rows = [(key, *(format_setting(column, key) for column in columns.values())) for key in filter(differs, keys)]
    return f"<h2>{title}</h2>{table(('key', *columns), rows) if rows else '<p>Nowhere.</p>'}"


def select_used_settings(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that a run has read. Variants of an optimizer have their shared keys under the plain name."""
    of_task = (
        ("dataset.", "model.", *ADDED_TASK_GROUPS) if config.get("task") else ()
    )  # which it may read for its own ends
    return {
        plain_key(key, config.get("optimizer", "")): value
        for key, value in config.items()
        if key not in KEYS or key.startswith(of_task) or not KEYS[key].unmet_readers(config)
    }


def format_setting(config: Mapping[str, Any], key: str) -> str:
    """Format a config value for a table cell, which is empty if the key is missing."""
    return str(config[key]) if key in config else ""


def format_number(value: float | None) -> str:
    """Format a number for a table cell, which is empty for None."""
    return "" if value is None else f"{value:.6g}"


def details(run: Run) -> str:
    """Render all settings and evaluations of a run as collapsible HTML sections."""
    rows = [row for row in run.rows if "eval/mean/loss" in row] or run.rows[-1:]
    numbers = (name for row in rows for name, value in row.items() if not isinstance(value, str | dict))
    names = [name for name in dict.fromkeys(numbers) if name != "time"]
    cells = [[format_number(row.get(name)) for name in names] for row in rows]
    config_table = table(("key", "value"), [(key, format_setting(run.config, key)) for key in sorted(run.config)])
    name = html.escape(run.name)
    return (
        f'<details data-run="{name}"><summary>{name}: every evaluation</summary>{table(names, cells)}</details>'
        f"<details><summary>{name}: every setting</summary>{config_table}</details>"
    )


def render_files(runs: Sequence[Run], name: str) -> dict[str, bytes]:
    """Render the report to bytes by file name: a page, a table or figures, as the suffix of `name` asks."""
    suffix = formats.choose_format(name)
    if suffix == formats.HTML:
        return {name: page(runs).encode()}
    if suffix in (formats.CSV, formats.LATEX):
        write = formats.as_csv if suffix == formats.CSV else formats.as_latex
        return {name: write(results_table(runs)).encode()}
    curves = [(run, evaluations(run.rows, "loss")) for run in runs]
    series = [comparison.Series(run.name, [curve], (), run.config.get("algorithm")) for run, curve in curves if curve]
    keys = {key: 0.0 for run in runs for row in run.rows for key in row}
    first = ["bits_per_byte"] if "bits_per_byte" in keys else report.eval_metric_names(keys)[:1]
    groups = [series[start : start + comparison.MAX_SERIES] for start in range(0, len(series), comparison.MAX_SERIES)]
    return formats.figure_files(
        name, [comparison.draw(group, list(dict.fromkeys([*first, "loss"]))) for group in groups]
    )


def run(
    args: argparse.Namespace,
    read: Reader = read_run,
    render: Callable[[Sequence[Run], str], dict[str, bytes]] = render_files,
) -> str:
    """Write the report and return its path. Raises `ValueError` and `OSError` for a problem with a folder or bucket."""
    processes.take_cpu()
    folders = [run_path("WORKDIR", name) for name in args.workdirs]
    out = run_path("--out", args.out or folders[0] / "report.html")
    try:
        files = {out.parent / name: content for name, content in render(read_runs(folders, read), out.name).items()}
        for path, content in files.items():
            if is_bucket(path):
                buckets.write(path, content)
            else:
                prepare_output_file("--out", str(path)).write_bytes(content)
    except buckets.BucketError as error:
        raise ValueError(str(error)) from error
    return "\n".join(map(str, files))


def main(argv: Sequence[str]) -> int:
    """Run `crossover-jax report` as a script, and return its exit code."""
    try:
        print(run(parse(REPORT, argv)))
    except (ValueError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
