"""The speed of the default run, of simulated updates and of start-up, beside a peer or a floor.

    python -m benchmarks.speed --out runs/speed    # 40 minutes; resumes where it ended

It needs idle cores, a clone, and the extras `trainer` and `peers`.
"""

import argparse
import pathlib
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from benchmarks.speed import command, in_torch, updates
from benchmarks.tables import markdown_table
from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.processes import allocator

# A line of the table: what is timed, its figure, the peer, and the peer's figure.
LINES = [
    ("a step of the default run", "run/step", "PyTorch, eight models", "torch/step"),
    ("a step of the config `lm` with Muon", "muon/step", "AdamW", "adamw/step"),
    ("an update of 64 workers with `crossover_sgd`", "updates/crossover", "its floor", "updates/floor"),
    ("the same with `multi_gossip`", "updates/multi_gossip", "its floor", "updates/floor_in_int8"),
    ("compiling the update with `crossover_sgd`", "updates/crossover_compile", "optax alone", "updates/optax_compile"),
    ("the same for 1,000 leaves", "leaves/crossover_compile", "optax alone", "leaves/optax_compile"),
]
# Whole commands, which have no peer.
TOTALS = {
    "run/total": "`crossover-jax train`, from start to end",
    "many/total": "the same with 64 workers and `multi_gossip`, one epoch",
    "resume/first_step": "a resumed run, until its first step",
    "sweep/total": "a sweep of twelve MLP cells",
}
MANY = ("--config.num_workers=64", "--algorithm=multi_gossip", "--config.epochs=1")


def parts() -> dict[str, Callable[[], dict[str, float]]]:
    """Peers follow each other, because the speed of a shared machine drifts."""
    return {
        "updates": updates.of_resnet,
        "leaves": updates.of_many_leaves,
        "torch": in_torch.step,
        "run": command.whole_run,
        "many": partial(command.whole_run, *MANY),
        "resume": command.resumed_run,
        "sweep": command.sweep,
        "muon": partial(command.lm_step, "muon"),
        "adamw": partial(command.lm_step, "adamw"),
    }


def read_figures(path: pathlib.Path) -> dict[str, float]:
    return {f"{row['part']}/{row['figure']}": row["value"] for row in csv_rows.read(path)}


def table(figures: Mapping[str, float]) -> str:
    lines = [
        [label, _time(figures[ours]), peer, _time(figures[theirs]), f"{figures[ours] / figures[theirs]:.2f}"]
        for label, ours, peer, theirs in LINES
        if ours in figures and theirs in figures
    ]
    lines += [[label, _time(figures[name]), "", "", ""] for name, label in TOTALS.items() if name in figures]
    return markdown_table(["what is timed", "time", "baseline", "the peer's time", "ratio"], lines)


def _time(seconds: float) -> str:
    return f"{1e3 * seconds:.3g} ms" if seconds < 0.5 else f"{seconds:.3g} s"


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=pathlib.Path, required=True, help="folder of speed.csv; its rows are kept")
    parser.add_argument("--parts", nargs="+", choices=parts(), help="measure only these")
    args = parser.parse_args(argv)
    allocator.use_one_arena()  # as the command does, for updates and their floors alike
    allocator.keep_freed_memory()
    args.out.mkdir(parents=True, exist_ok=True)
    path = args.out / "speed.csv"
    finished = {row["part"] for row in csv_rows.read(path)}
    for part, measure in parts().items():
        if part not in finished and (args.parts is None or part in args.parts):
            print(f"measuring {part}", flush=True)
            rows = [{"part": part, "figure": name, "value": round(value, 5)} for name, value in measure().items()]
            csv_rows.append(path, rows, list(rows[0]))
    figures = read_figures(path)
    print(table(figures))
    for name, value in figures.items():
        if name.endswith("accuracy"):
            print(f"{name}: {value:.2%}")


if __name__ == "__main__":
    main(sys.argv[1:])
