"""The table of results, from the rows of the CSV file alone."""

import itertools
from collections.abc import Mapping, Sequence
from typing import Any

from benchmarks.headline.recording import AVERAGED, BACK, COMPUTE, KILLED, POINT

Row = Mapping[str, Any]
LABELS = {  # in the order in which they run
    "islands": "islands",
    "alone": "no exchange, one average",
    "ddp": "PyTorch DDP",
    "powersgd": "DDP with PowerSGD",
    "mesh": "mesh",
}
# Curves are flat at their end, so a small difference in loss is a large one in time. A second level is less sensitive.
NEARLY = 0.95
COLUMNS = (
    "arm",
    "final loss",
    "minus DDP's",
    "to DDP's final loss",
    f"to {NEARLY:.0%} of DDP's gain",
    "last step",
    "one model on all hosts",
    "MB per host",
)


def select(rows: Sequence[Row], arm: str, *kinds: str) -> list[Row]:
    return [row for row in rows if row["arm"] == arm and row["kind"] in kinds]


def compute_seconds(rows: Sequence[Row]) -> float | None:
    """The time of all steps without an exchange; None before that arm has run."""
    points = select(rows, "alone", POINT)
    return points[-1]["seconds"] if points else None


def seconds_to(curve: Sequence[Row], loss: float) -> float | None:
    """When a curve first comes down to `loss`, on a straight line between its points; None if it never does.

    >>> curve = [{"seconds": 0, "loss": 3.0}, {"seconds": 10, "loss": 2.0}, {"seconds": 20, "loss": 1.5}]
    >>> seconds_to(curve, 1.75), seconds_to(curve, 1.5), seconds_to(curve, 1.4), seconds_to(curve, 3.5)
    (15.0, 20.0, None, 0)
    """
    if curve[0]["loss"] <= loss:
        return curve[0]["seconds"]
    for before, after in itertools.pairwise(curve):
        if after["loss"] <= loss:
            share = (before["loss"] - loss) / (before["loss"] - after["loss"])
            return before["seconds"] + share * (after["seconds"] - before["seconds"])
    return None


def table(rows: Sequence[Row]) -> str:
    """Markdown. In brackets is each time over that of compute alone."""
    lines = [COLUMNS, ["---"] * len(COLUMNS)]
    lines += [_cells(rows, arm) for arm in LABELS if select(rows, arm, POINT)]
    return "\n".join([*(f"| {' | '.join(cells)} |" for cells in lines), "", *_notes(rows)])


def _cells(rows: Sequence[Row], arm: str) -> list[str]:
    compute = compute_seconds(rows)

    def time(seconds: float | None) -> str:
        if seconds is None:
            return "not reached"
        if compute is None:
            return f"{seconds:.0f} s"
        return f"{seconds:.0f} s ({seconds / compute:.2f})"

    curve = select(rows, arm, POINT, AVERAGED)
    end = curve[-1]
    against_ddp = ["", "", ""]
    if ddp := select(rows, "ddp", POINT):
        first = ddp[0]["loss"]
        final = ddp[-1]["loss"]
        levels = (final, first - NEARLY * (first - final))
        against_ddp = [f"{end['loss'] - final:+.4f}", *(time(seconds_to(curve, level)) for level in levels)]
    last_step = select(rows, arm, POINT)[-1]
    times = [time(last_step["seconds"]), time(end["seconds"])]
    if arm == "islands" and end["kind"] != AVERAGED:
        times[-1] = time(None)
    return [LABELS[arm], f"{end['loss']:.4f}", *against_ddp, *times, f"{end['megabytes']:.1f}"]


def _notes(rows: Sequence[Row]) -> list[str]:
    notes = [f"The held-out loss before training is {rows[0]['loss']:.4f}."]
    if alone := select(rows, "alone", POINT):
        seconds = alone[-1]["seconds"]
        steps = alone[-1]["steps"]
        notes.append(f"Compute alone takes {seconds:.0f} s for {steps:g} steps, {seconds / steps:.2f} s for each.")
    if of_torch := [f"{row['seconds']:.2f} s" for row in rows if row["kind"] == COMPUTE]:
        notes.append(f"One step of PyTorch without an exchange took {' and '.join(of_torch)}.")
    for killed in select(rows, "islands", KILLED):
        fate = "was not back before the end"
        for back in select(rows, "islands", BACK):
            fate = f"had a peer's state again at {back['seconds']:.0f} s, at step {back['steps']:g}"
        notes.append(f"One island was killed at {killed['seconds']:.0f} s, at step {killed['steps']:g}, and {fate}.")
    for end in select(rows, "islands", AVERAGED):
        notes.append(f"{end['hosts']} islands ended with the mean.")
    return notes
