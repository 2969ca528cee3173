"""Prints the study's paired differences with their 95 % intervals, and draws held-out loss against bytes.

python -m experiments.finetuning.report runs/finetuning/runs.csv --picture loss.svg
"""

import argparse
import pathlib
import statistics
from collections.abc import Mapping, Sequence

from benchmarks.tables import markdown_table
from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.files.csv_rows import Row
from crossover_jax.trainer.reporting import svg
from crossover_jax.trainer.reporting.colours import ALGORITHM_COLOURS
from crossover_jax.trainer.reporting.intervals import paired
from experiments.finetuning import arms

TITLES = {
    ("seeds", "shuffled"): "shuffled data",
    ("seeds", "sites"): "a text per worker",
    ("long", "sites"): "the same, four times as long",
    ("lora", "sites"): "LoRA, a text per worker",
}
STYLES = {
    arms.ONE_AVERAGE: {"color": ALGORITHM_COLOURS["alone"], "marker": "s"},
    arms.DILOCO: {"color": ALGORITHM_COLOURS["diloco"], "marker": "^"},
    arms.QUARTER: {"color": ALGORITHM_COLOURS["crossover"], "marker": "o", "fillstyle": "none"},
    arms.INT4: {"color": ALGORITHM_COLOURS["crossover"], "marker": "o"},
    arms.ALLREDUCE: {"color": ALGORITHM_COLOURS["allreduce"], "marker": "D"},
}


def by_arm(rows: Sequence[Row], stage: str, data: str) -> dict[str, list[Row]]:
    chosen = [row for row in rows if (row["stage"], row["data"]) == (stage, data)]
    return {arm: own for arm in arms.ARMS if (own := [row for row in chosen if row["arm"] == arm])}


def difference(of: Sequence[Row], to: Sequence[Row]) -> str:
    """Paired over the seeds that both have. One seed has no interval."""
    ours, theirs = ({row["seed"]: row["loss"] for row in rows} for rows in (of, to))
    seeds = len(ours.keys() & theirs.keys())
    if of is to or not seeds:
        return ""
    found = paired(ours, theirs)
    return (f"{found:.3f}" if seeds > 1 else f"{found.mean:+.3f}").replace("-", "\u2212")


def table(title: str, groups: Mapping[str, Sequence[Row]], baselines: Sequence[str]) -> str:
    baselines = [arm for arm in baselines if arm in groups]
    lines = []
    for arm, rows in groups.items():
        loss = statistics.fmean(row["loss"] for row in rows)
        differences = [difference(rows, groups[other]) for other in baselines]
        lines.append((arm, f"{rows[0]['sent'] / 1e6:.0f}", f"{loss:.3f}", *differences))
    return markdown_table((title, "MB sent", "loss", *(f"minus {arm}" for arm in baselines)), lines)


def as_text(rows: Sequence[Row]) -> str:
    """Tables in Markdown."""
    tables = []
    for (stage, data), title in TITLES.items():
        if groups := by_arm(rows, stage, data):
            tables.append(table(title, groups, (arms.ALLREDUCE, arms.DILOCO, arms.ONE_AVERAGE)))
    if groups := by_arm(rows, "adam", "shuffled"):
        if plain := by_arm(rows, "seeds", "shuffled").get(arms.QUARTER):
            groups["AdamW, tuned"] = [row for row in plain if row["seed"] == 0]
        tables.append(table("`gossip_adamw`", groups, (arms.PER_LEAF,)))
    for data in ("shuffled", "sites"):
        if groups := by_arm(rows, "order", data):
            if baseline := by_arm(rows, "seeds", data).get(arms.ALLREDUCE):
                groups[arms.ALLREDUCE] = baseline
            tables.append(table(f"the order, {TITLES['seeds', data]}", groups, (arms.ALLREDUCE, arms.AFTER)))
    if groups := by_arm(rows, "gap", "sites"):
        for stage, arm in (("order", arms.OVERLAPPED), ("seeds", arms.ALLREDUCE)):
            if baseline := by_arm(rows, stage, "sites").get(arm):
                groups[arm] = baseline
        tables.append(table("changed setting", groups, (arms.ALLREDUCE, arms.OVERLAPPED)))
    if groups := by_arm(rows, "call", "shuffled"):
        if baseline := by_arm(rows, "seeds", "shuffled").get(arms.ALLREDUCE):
            groups[arms.ALLREDUCE] = baseline
        tables.append(table("`crossover_adamw` sends", groups, (arms.ALLREDUCE, arms.DELTAS)))
    return "\n\n".join(tables)


def draw(rows: Sequence[Row], path: pathlib.Path) -> None:
    """One panel for each setting, and one mark for each seed."""
    panels = {title: groups for key, title in TITLES.items() if (groups := by_arm(rows, *key))}
    with svg.plain_style(font_size=12):
        figure = svg.figure_of_size(900, 320, ground="white")
        figure.set_layout_engine("constrained")
        all_axes = figure.subplots(1, len(panels), squeeze=False)[0]
        for axes, (title, groups) in zip(all_axes, panels.items(), strict=True):
            for arm in (arm for arm in STYLES if arm in groups):
                megabytes = [row["sent"] / 1e6 for row in groups[arm]]
                losses = [row["loss"] for row in groups[arm]]
                axes.plot(megabytes, losses, linestyle="none", alpha=0.8, label=arm, **STYLES[arm])
            axes.set_title(title, fontsize=13)
            axes.set_xscale("log")
            axes.minorticks_off()
            axes.xaxis.set_major_formatter("{x:g}")
            axes.margins(0.1)
            axes.grid(color="#e4e4e4", linewidth=0.7)
        all_axes[0].set_ylabel("held-out loss")
        figure.supxlabel("megabytes that a worker has sent", fontsize=12)
        figure.legend(handles=list(all_axes[0].lines), loc="outside upper center", ncols=len(STYLES), frameon=False)
        if path.suffix == ".svg":
            path.write_text(svg.as_svg(figure, "Held-out loss against bytes sent"))
        else:
            figure.savefig(path)


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("csv", type=pathlib.Path, help="the study's runs")
    parser.add_argument("--picture", type=pathlib.Path, help="an SVG or PNG file to write")
    args = parser.parse_args(argv)
    rows = csv_rows.read(args.csv)
    if not (text := as_text(rows)):
        parser.error(f"{args.csv} must have runs after tuning, and has none: run `python -m experiments.finetuning`.")
    print(text)
    if args.picture:
        draw(rows, args.picture)


if __name__ == "__main__":
    main()
