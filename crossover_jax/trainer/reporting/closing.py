"""Prints the results table and the warnings at the end of a run. A row is one line of metrics.jsonl."""

import os

from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.sent_bytes import format_sent_bytes
from crossover_jax.trainer.files.workdir import Row
from crossover_jax.trainer.quoting import for_shell
from crossover_jax.trainer.reporting import report
from crossover_jax.trainer.reporting.verdict import History, extract_metrics


def results(
    config: Plan,
    row: Row,
    seconds: dict[str, float],
    history: History | None = None,
    row_length: int | None = None,
) -> dict[str, str]:
    """Build the table of final results of a run on a mesh.

    `row_length` is the sequence length of a language model, whose loss may cover only some of the tokens.
    """
    has_peers = config.num_workers > 1
    lines = {"algorithm": f"{config.algorithm}, {config.num_workers} workers"} if has_peers else {}
    lines["steps"] = f"{row['step']} at batch size {config.batch_size}, {row['epoch']:.2f} epochs"
    lines |= held_out_lines(row, history or History(), has_peers=has_peers)
    if has_peers:
        lines["consensus distance"] = f"{row['consensus_distance']:.4f}"
        lines["sent per worker and step"] = f"{row['wire_bytes_per_step'] / 1e6:.3f} MB"
        if (busiest := row.get("busiest_wire_bytes_per_step", 0)) > 1.001 * row["wire_bytes_per_step"]:
            lines["sent per worker and step"] += f" on average, {busiest / 1e6:.3f} MB by the busiest"
        lines |= format_sent_bytes(row)
    if "wire_bytes_per_token" in row:
        if has_peers:
            lines["sent per worker and token"] = f"{row['wire_bytes_per_token']:.1f} bytes"
        lines["tokens per second"] = f"{row['tokens_per_second']:.0f}"
        if row_length is not None:
            lines["tokens per second"] += f" trained, of {row['examples_per_second'] * row_length:.0f} read"
    lines["time"] = ", ".join(f"{what} {spent:.0f} s" for what, spent in seconds.items())
    return lines


def held_out_lines(row: Row, history: History, *, has_peers: bool) -> dict[str, str]:
    """Format each held-out metric before and after training, as lines of the final table."""
    metrics = extract_metrics(row, "bits_per_byte")
    if history.last is not None and history.last.step == row["step"]:
        metrics |= history.last.figures
    lines = {}
    for name, value in metrics.items():
        label = "bits per byte" if name == "bits_per_byte" else name
        if history.before is not None and name in history.before:
            lines[f"{label}, before training"] = f"{history.before[name]:.4f}"
        lines[f"{label}, {'averaged model' if has_peers else 'after training'}"] = f"{value:.4f}"
        if has_peers and f"eval/workers/{name}" in row:
            lines[f"{label}, workers"] = report.format_worker_range(row, name)
    return lines


def say_verdict(lines: dict[str, str], history: History, step: int) -> None:
    """Print the table of final results, and then the warnings about the model after `step`."""
    if lines:
        processes.say(report.table(lines))
    if note := history.note_of_progress():
        processes.say(f"note: {note}")
    for warning in history.warnings_for(step):
        processes.say(f"WARNING: {warning}")


def show_next_commands(config: Plan, workdir: str | os.PathLike) -> None:
    """Print the commands that evaluate, report and export a finished run."""
    run, model = for_shell(workdir), for_shell(f"models/{os.path.basename(os.path.abspath(workdir))}")
    commands = [f"report {run}"]
    if config.checkpoint.every is not None:
        commands = [f"eval {run}", *commands, f"export {run} {model}"]
    processes.show("next:" + "".join(f"\n  crossover-jax {command}" for command in commands))
