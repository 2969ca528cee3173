"""The report of `doctor` as text. Its tables are Markdown, and aligned for a terminal."""

from collections.abc import Sequence

from crossover_jax.commands import device_checks
from crossover_jax.commands.device_checks import Report


def failed(report: Report) -> list[str]:
    return [check["name"] for check in report["checks"] if check["result"] == "FAILED"]


def as_text(report: Report) -> str:
    """Also of a report that a failure has cut short."""
    checks = report["checks"]
    parts = [_table(("software", "version"), list(report["versions"].items()))]
    notes = [f"{check['name']}: {check['cause']}" for check in checks if check["cause"]]
    if report.get("link"):
        parts.append(f"```\n{device_checks.measurements(report)}\n\n{device_checks.what_to_take(report)}\n```")
        notes += device_checks.advice(report)
    if steps := report.get("steps"):
        parts.append(_table(("step", "in all", "without exchange", "exchange alone", "hidden"), [*map(_step, steps)]))
    rows = [(check["name"], check["result"], check["found"], f"{check['seconds']:.0f}") for check in checks]
    parts.append(_table(("check", "result", "found", "seconds"), rows))
    if notes:
        parts.append("\n".join(f"* {note}." for note in notes))
    if names := failed(report):
        parts.append(f"FAILED: {'; '.join(names)}.")
    else:
        parts.append("No check has failed." if notes else "All is well.")
    return "\n\n".join(parts)


def _step(step: Report) -> list[str]:
    times = ["" if step[key] is None else f"{1e3 * step[key]:.3g} ms" for key in ("both", "compute", "exchange")]
    return [step["name"], *times, "" if step["hidden"] is None else f"{100 * step['hidden']:.0f} %"]


def _table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    widths = [max(map(len, column)) for column in zip(header, *rows, strict=True)]
    lines = [header, ["-" * width for width in widths], *rows]
    return "\n".join(f"| {' | '.join(map(str.ljust, line, widths))} |" for line in lines)
