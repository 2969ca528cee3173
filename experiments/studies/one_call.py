"""What the default gossip costs in loss with AdamW, with a stream and with Muon, beside optax's plain loop.

    python -m experiments.studies.one_call    # trains the runs that the results lack, and prints the table

The decoder, its data and its schedule are those of `many_workers`.
"""

import argparse
import csv
import functools
import pathlib
from collections.abc import Callable
from typing import Any

import numpy as np
import optax

import crossover_jax as cj
from benchmarks.tables import markdown_table
from experiments.studies import many_workers

RESULTS = many_workers.RESULTS.with_name("one_call.csv")
WIDTH, RATE, SEEDS = 32, 0.032, (1, 2, 3)
ADAMW: dict[str, Any] = {"b2": 0.99, "weight_decay": 0.1}
MUON: dict[str, Any] = {
    "adam_b2": 0.99,
    "weight_decay": 0.1,
    "consistent_rms": 0.2,
    "muon_weight_dimension_numbers": lambda params: {  # the layers' names end in their number
        name: optax.contrib.MuonDimensionNumbers() if name[-1].isdigit() else None for name in params
    },
}
# For each arm: its optimizer, its numbers of workers, and the plain loop that it is compared with.
ARMS: dict[str, tuple[Callable[..., optax.GradientTransformation], tuple[int, ...], str | None]] = {
    "optax.adamw": (functools.partial(optax.adamw, **ADAMW), (1,), None),
    "crossover_adamw": (functools.partial(cj.crossover_adamw, **ADAMW), (8, 32), "optax.adamw"),
    "crossover_adamw(stream=4)": (functools.partial(cj.crossover_adamw, stream=4, **ADAMW), (8,), "optax.adamw"),
    "optax.contrib.muon": (functools.partial(optax.contrib.muon, **MUON), (1,), None),
    "crossover_muon": (functools.partial(cj.crossover_muon, **MUON), (8, 32), "optax.contrib.muon"),
    "crossover_muon(rank=12)": (functools.partial(cj.crossover_muon, rank=12, **MUON), (32,), "optax.contrib.muon"),
}
Losses = dict[tuple[str, int], np.ndarray]


def train(arm: str, workers: int) -> list[float]:
    """Return the held-out loss of each seed."""

    def build(schedule: optax.Schedule) -> optax.GradientTransformation:
        return optax.chain((cj if workers > 1 else optax).clip_by_global_norm(1.0), ARMS[arm][0](schedule))

    text = many_workers.read_text()
    return [float(many_workers.train(text, WIDTH, build, workers, RATE, seed, many_workers.STEPS)) for seed in SEEDS]


def read_losses(path: pathlib.Path = RESULTS) -> Losses:
    with path.open(newline="") as file:
        return {(arm, int(workers)): np.array(losses, float) for arm, workers, *losses in list(csv.reader(file))[1:]}


def format_table(losses: Losses) -> str:
    """Format each arm's mean loss, and its excess over the plain loop's with the range over the seeds."""
    rows = []
    for arm, (_, counts, plain) in ARMS.items():
        for workers in counts:
            own, cell = losses[arm, workers], ""
            if plain:
                excess = 100 * (own / losses[plain, 1] - 1)
                cell = f"{excess.mean():+.1f} % ({excess.min():+.1f} to {excess.max():+.1f})"
            rows.append([f"`{arm}`", str(workers), f"{own.mean():.3f}", cell.replace("-", "\N{MINUS SIGN}")])
    return markdown_table(["optimizer", "workers", "held-out loss", "above the plain loop's"], rows)


def main(argv: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=pathlib.Path, default=RESULTS)
    path = parser.parse_args(argv).out
    if not path.exists():
        path.write_text(",".join(["arm", "workers", *(f"seed {seed}" for seed in SEEDS)]) + "\n")
    for arm, (_, counts, _) in ARMS.items():
        for workers in counts:
            if (arm, workers) not in read_losses(path):
                line = ",".join([arm, str(workers), *(f"{loss:.5f}" for loss in train(arm, workers))])
                with path.open("a") as file:
                    print(line, file=file)
    print(format_table(read_losses(path)))


if __name__ == "__main__":
    main()
