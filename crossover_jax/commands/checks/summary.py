"""Formats the report of `doctor`. Its tables are Markdown, and aligned for a terminal."""

import statistics
from collections.abc import Sequence

from crossover_jax.commands import device_checks
from crossover_jax.commands.checks.verdict import ALONE, OVERLAPPED
from crossover_jax.commands.device_checks import Report
from crossover_jax.costs import step_times
from crossover_jax.costs.transfers import Link

HEADLINES = {
    "hidden": "most of the exchange is hidden behind compute",
    "not hidden": "the exchange is not hidden",
    "unknown": "cannot tell whether the exchange is hidden",
}


def failed(report: Report) -> list[str]:
    """Return the names of the checks that have failed."""
    return [check["name"] for check in report["checks"] if check["result"] == "FAILED"]


def as_text(report: Report) -> str:
    """Format the whole report as text, also if a failure has cut it short."""
    checks = report["checks"]
    parts = [format_table(("software", "version"), list(report["versions"].items()))]
    notes = [f"{check['name']}: {check['cause']}" for check in checks if check["cause"]]
    if report.get("link"):
        parts.append(f"```\n{device_checks.measurements(report)}\n\n{device_checks.what_to_take(report)}\n```")
        notes += device_checks.advice(report)
    if report.get("steps"):
        parts.append(format_steps(report))
    rows = [(check["name"], check["result"], check["found"], f"{check['seconds']:.0f}") for check in checks]
    parts.append(format_table(("check", "result", "found", "seconds"), rows))
    if notes:
        parts.append("\n".join(f"* {note}." for note in notes))
    if names := failed(report):
        parts.append(f"FAILED: {'; '.join(names)}.")
    else:
        parts.append("No check has failed." if notes else "All is well.")
        if report.get("steps"):
            parts.append(_format_verdict(report))
    return "\n\n".join(parts)


def format_steps(report: Report) -> str:
    """Format each algorithm's measured step times as a table."""
    rows = []
    for name, samples in report["step_seconds"].items():
        median = statistics.median(samples)
        times = [f"{1e3 * seconds:.4g} ms" for seconds in (median, min(samples), max(samples))]
        ratio = median / statistics.median(report["step_seconds"][ALONE])
        rows.append([f"overlapped {name}" if name == OVERLAPPED else name, *times, f"{ratio:.2f}"])
    table = format_table(("step", "median", "fastest", "slowest", "relative"), rows)
    if "waiting" not in (report["beside"] or {}):  # "beside" describes overlapped Crossover; `--profile` adds "waiting"
        return table
    share = report["beside"]["waiting"]
    finding = "no permute was found" if share is None else f"devices only wait for {100 * share:.0f} % of their time"
    return f"{table}\n\nIn the profile of overlapped steps, {finding}."


def _format_verdict(report: Report) -> str:
    """Say whether communication overlaps with compute, and which flags to train with."""
    verdict = report["verdict"]
    if verdict is None:
        return "Verdict: a single device sends no messages, so there is nothing to overlap."
    lines = [f"Verdict: {HEADLINES[verdict['overlap']]}.", verdict["reason"]]
    if len(set(report["hosts"])) == 1:
        lines.append("All workers are on one host, so this says nothing about a network.")
    if verdict["overlap"] == "hidden":
        lines.append("Your own step must compute for as long as its exchange takes: `plan` tells whether it does.")
        if report.get("link") and verdict["flags"] != "--algorithm=allreduce":
            lines.append(_suggest_overlapped_allreduce(Link(**report["link"]), len(report["workers"])))
    lines.append(f"Train with: {verdict['flags']} --num_workers={len(report['workers'])}")
    return "\n".join(lines)


def _suggest_overlapped_allreduce(link: Link, num_workers: int) -> str:
    """Say how long a step must compute for the trainer's overlapped AllReduce to be the better choice on this link."""
    transfers = {(way.name, way.wire): way.transfer for way in step_times.ways(1e9, num_workers, 0.0, link)}
    exposed = (1 - step_times.OVERLAPPING_SHARE) * transfers[step_times.OVERLAPPED_ALLREDUCE, "bfloat16"]
    return (
        f"If it has one micro-batch and computes for over {exposed / (step_times.HIDDEN - 1):.3g} s per billion "
        "parameters, an exact mean adds at most 5 % (computed). Then prefer --algorithm=allreduce "
        "--config.allreduce.wire=bfloat16 --config.allreduce.overlap=True."
    )


def format_table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Format rows as a Markdown table with aligned columns."""
    widths = [max(map(len, column)) for column in zip(header, *rows, strict=True)]
    lines = [header, ["-" * width for width in widths], *rows]
    return "\n".join(f"| {' | '.join(map(str.ljust, line, widths))} |" for line in lines)
