"""The race's figure, the time to the same held-out loss, from the rows of its CSV file: one for each run."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from benchmarks.race.runs import ARMS, CONTROLS
from benchmarks.tables import markdown_table

Row = Mapping[str, Any]
PARAMETERS_8B, STEP_SECONDS_8B = 8.03e9, 3.6  # experiments/results/compiled_8b.csv


def count_parameters(width: int) -> int:
    """Count the parameters of the decoder: two layers with an MLP of 3.5 times the width, and 256 tokens."""
    return 29 * width**2 + 517 * width


def scaled_mbit(gbit: float, step_seconds: float, width: int) -> float:
    """Return the Mbit/s that carry as many models in a step of compute as `gbit` Gbit/s do in the 8B workload."""
    return 1e3 * gbit * (count_parameters(width) / PARAMETERS_8B) * (STEP_SECONDS_8B / step_seconds)


def select(rows: Sequence[Row], **cells: Any) -> list[Row]:
    return [row for row in rows if cells.items() <= row.items()]


def list_values(rows: Sequence[Row], column: str) -> list[Any]:
    """List the values that a column has in the runs on limited links."""
    return list(dict.fromkeys(row[column] for row in rows if row["link"]))


def read_runs(rows: Sequence[Row], arm: str, link: float, seed: int) -> np.ndarray:
    """Return the steps, the seconds and the final loss of an arm's short run and of its long one, on this link.

    An arm whose loss does not depend on the link has run only one of the lengths on it, and the other elsewhere.
    """
    here = select(rows, arm=arm, seed=seed, link=link)
    runs = sorted(here if len(here) == 2 else select(rows, arm=arm, seed=seed), key=lambda row: row["steps"])
    step_seconds = [(row if row in here else here[0])["step_seconds"] for row in runs]
    return np.array([(row["steps"], row["steps"] * s, row["loss"]) for row, s in zip(runs, step_seconds, strict=True)])


def target_loss(rows: Sequence[Row], seed: int) -> float:
    """Return the lowest held-out loss that every arm reaches with this seed."""
    cells = {(row["arm"], row["link"]) for row in select(rows, seed=seed) if row["link"]}
    return max(read_runs(rows, arm, link, seed)[:, 2].min() for arm, link in cells)


def interpolate_target(rows: Sequence[Row], arm: str, link: float) -> np.ndarray:
    """Return for each seed the steps and seconds of the run that would end at the target, linear in their logarithms.

    Losses from the middle of a run would not do, because its learning rate has yet to decay. If the shorter run already
    reaches the target, it counts whole.
    """
    found = []
    for seed in list_values(select(rows, arm=arm, link=link), "seed"):
        short, long = read_runs(rows, arm, link, seed)
        excess = short[2] - target_loss(rows, seed)
        found.append(short[:2] * (long[:2] / short[:2]) ** (excess / (short[2] - long[2]) if excess > 0 else 0))
    return np.array(found)


def seconds_to_target(rows: Sequence[Row], arm: str, link: float) -> np.ndarray:
    """Return the time to the target for each seed."""
    return interpolate_target(rows, arm, link)[:, 1]


def table(rows: Sequence[Row]) -> str:
    """Give means over seeds. The ratio is the default's time over the arm's, with its range over seeds."""
    lines = []
    for link in list_values(rows, "link"):
        for name, arm in ARMS.items():
            if runs := select(rows, arm=name, link=link):
                steps, seconds = interpolate_target(rows, name, link).T
                ours = seconds_to_target(rows, "default", link)
                spread = f" ({min(ours / seconds):.2f} to {max(ours / seconds):.2f})" * (len(seconds) > 1)
                ratio = f"{ours.mean() / seconds.mean():.2f}{spread}" * (name != "default")
                figures = (
                    f"{1e3 * seconds.sum() / steps.sum():.0f} ms",
                    f"{steps.mean():.0f}",
                    f"{seconds.mean():.1f} s",
                )
                lines.append([f"{runs[0]['mbit']:g}", arm.label, *figures, ratio])
    for row in select(rows, link=0):
        lines.append(["no limit", CONTROLS[row["arm"]].label, f"{1e3 * row['step_seconds']:.0f} ms", "", "", ""])
    return markdown_table(
        ["Mbit/s", "arm", "a step", "steps to the loss", "time to the loss", "Crossover-SGD ÷ this"], lines
    )
