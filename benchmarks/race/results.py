"""The race's figure, the time to the same held-out loss, from the rows of its CSV file: one for each run."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from benchmarks.race.runs import ARMS, CONTROLS, STEPS_BY_LINK
from benchmarks.tables import markdown_table

Row = Mapping[str, Any]
PARAMETERS = 151_872
PARAMETERS_8B, STEP_SECONDS_8B = 8.03e9, 3.6  # experiments/results/compiled_8b.csv


def scaled_mbit(gbit: float, step_seconds: float) -> float:
    """Return the Mbit/s that carry as many models in a step of compute as `gbit` Gbit/s do in the 8B workload."""
    return 1e3 * gbit * (PARAMETERS / PARAMETERS_8B) * (STEP_SECONDS_8B / step_seconds)


def select(rows: Sequence[Row], **cells: Any) -> list[Row]:
    return [row for row in rows if cells.items() <= row.items()]


def target_loss(rows: Sequence[Row], seed: int) -> float:
    """Return the lowest held-out loss that every arm reaches with this seed."""
    return max(min(row["loss"] for row in runs) for arm in ARMS if (runs := select(rows, arm=arm, seed=seed)))


def steps_to_target(rows: Sequence[Row], arm: str, seed: int) -> float:
    """Interpolate the length of the run that would end at the target, linearly in the logarithm of its steps.

    Losses from the middle of a run would not do, because its learning rate has yet to decay. If the shorter run already
    reaches the target, its length counts.
    """
    short, long = sorted(select(rows, arm=arm, seed=seed), key=lambda row: row["steps"])
    excess = short["loss"] - target_loss(rows, seed)
    if excess <= 0:
        return short["steps"]
    return short["steps"] * (long["steps"] / short["steps"]) ** (excess / (short["loss"] - long["loss"]))


def seconds_to_target(rows: Sequence[Row], arm: str, link: float) -> np.ndarray:
    """Return the time to the target for each seed."""
    runs = sorted(select(rows, arm=arm, link=link), key=lambda row: row["seed"])
    return np.array([steps_to_target(rows, arm, row["seed"]) * row["step_seconds"] for row in runs])


def table(rows: Sequence[Row]) -> str:
    """Give means over seeds. The ratio is the default's time over the arm's, with its range over seeds."""
    lines = []
    for link in (*STEPS_BY_LINK, 0):
        for name, arm in (ARMS | CONTROLS).items():
            if not (runs := select(rows, arm=name, link=link)):
                continue
            step = f"{1e3 * np.mean([row['step_seconds'] for row in runs]):.0f} ms"
            figures = ["", "", ""]
            if name in ARMS:
                steps = np.mean([steps_to_target(rows, name, row["seed"]) for row in runs])
                ours, theirs = seconds_to_target(rows, "default", link), seconds_to_target(rows, name, link)
                spread = f" ({min(ours / theirs):.2f} to {max(ours / theirs):.2f})" * (len(runs) > 1)
                ratio = f"{ours.mean() / theirs.mean():.2f}{spread}" * (name != "default")
                figures = [f"{steps:.0f}", f"{theirs.mean():.1f} s", ratio]
            lines.append([f"{runs[0]['mbit']:g}" if link else "no limit", arm.label, step, *figures])
    return markdown_table(
        ["Mbit/s", "arm", "a step", "steps to the loss", "time to the loss", "the default ÷ this"], lines
    )
