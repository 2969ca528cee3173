"""Stores a sweep's plan, and lists its runs: first those that tune learning rates, then the final ones.

WORKDIR/sweep.json           the plan, as the latest command has made it
WORKDIR/pending.json         a newer plan from --commands, which takes over only once all its cells have ended
WORKDIR/ARM-DIGEST/seed0/    an ordinary run. The digest is of its settings. Once a file that it has read has changed,
                             the arm gets ARM-DIGEST-2, and so on.

An arm is one combination of settings, a cell is one run of an arm, and a rate is a learning rate.
"""

import itertools
import json
import math
import pathlib
import statistics
from typing import NamedTuple

from crossover_jax.migrations.sweeps import migrate_plan
from crossover_jax.sweeps.cells import Cell, folder_name
from crossover_jax.sweeps.declarations import PLAN
from crossover_jax.sweeps.grid import LEARNING_RATE
from crossover_jax.trainer.files.workdir import rewrite
from crossover_jax.trainer.loop import goodness

PENDING = "pending.json"
FORMAT = 2


class Arm(NamedTuple):
    """One of the compared variants. Its final cells differ only in their seed."""

    name: str
    flags: list[str]  # of `train`
    digest: str
    folder: str  # relative to the sweep's folder
    baseline: str  # the arm that it is paired with, or itself
    is_tuned: bool
    validation_flags: list[str]  # empty if tuning must use the same held-out data as the final cells
    validation_digest: str  # in the names of the tuning runs' folders
    is_simulated: bool  # else a cell takes all devices


class Plan(NamedTuple):
    """The arms, seeds and learning rates of a sweep: enough to find its runs without executing the user's code."""

    arms: list[Arm]
    seeds: list[int]
    rates: list[float]  # ascending
    tuning_seeds: list[int]


class Sweep(NamedTuple):
    """A plan in its folder."""

    plan: Plan
    workdir: pathlib.Path

    def write(self, name: str = PLAN) -> None:
        """Write the plan as JSON into the sweep's folder."""
        self.workdir.mkdir(parents=True, exist_ok=True)
        content = {"format": FORMAT, **self.plan._asdict(), "arms": [arm._asdict() for arm in self.plan.arms]}
        rewrite(self.workdir / name, json.dumps(content, indent=1))
        if name == PLAN:
            (self.workdir / PENDING).unlink(missing_ok=True)

    def cells(self, arm: Arm) -> list[Cell]:
        """List all runs of an arm: the final ones, and those that tune its learning rate."""
        return [*self.final_cells(arm).values(), *itertools.chain(*self.tuning_cells(arm).values())]

    def result_folders(self) -> set[pathlib.Path]:
        """Return the workdirs of the final runs that have ended."""
        return {cell.workdir for arm in self.plan.arms for cell in self.final_cells(arm).values() if cell.has_ended()}

    def missing_cells(self) -> list[Cell]:
        """List the runs that have no result and can be trained now.

        All arms get a seed before any gets the next, so early results are paired.
        """
        tuning = [cell for arm in self.plan.arms for cells in self.tuning_cells(arm).values() for cell in cells]
        final = [self.final_cells(arm) for arm in self.plan.arms]
        by_seed = [cells[seed] for seed in self.plan.seeds for cells in final if cells]
        return [cell for cell in tuning + by_seed if not cell.has_ended()]

    def tuning_cells(self, arm: Arm) -> dict[float, list[Cell]]:
        """Return the runs that tune an arm, grouped by learning rate."""
        rates = self.plan.rates if arm.is_tuned else []
        return {
            rate: [self._cell(arm, seed, rate, is_tuning=True) for seed in self.plan.tuning_seeds] for rate in rates
        }

    def final_cells(self, arm: Arm) -> dict[int, Cell]:
        """Return an arm's final runs by seed, or {} until tuning has chosen its learning rate."""
        rate = self.chosen_rate(arm)
        if arm.is_tuned and rate is None:
            return {}
        return {seed: self._cell(arm, seed, rate) for seed in self.plan.seeds}

    def chosen_rate(self, arm: Arm) -> float | None:
        """Return the best learning rate at which no seed has diverged; None without one or during tuning."""
        by_rate = self.tuning_cells(arm)
        if not all(cell.has_ended() for cells in by_rate.values() for cell in cells):
            return None
        scores = {rate: statistics.fmean(map(self._score, cells)) for rate, cells in by_rate.items()}
        return max((rate for rate in scores if math.isfinite(scores[rate])), key=scores.__getitem__, default=None)

    def _score(self, cell: Cell) -> float:
        """Return a tuning run's score, where higher is better and a diverged run has minus infinity."""
        return goodness(cell.kept_row(), cell.status()["best"]) if cell.is_finished() else -math.inf

    def _cell(self, arm: Arm, seed: int, rate: float | None, *, is_tuning: bool = False) -> Cell:
        """Build the name, flags and workdir of an arm's run with one seed and learning rate."""
        name, folder, flags = f"seed {seed}", f"seed{seed}", [f"--config.seed={seed}"]
        if rate is not None:
            name, folder = f"rate {rate:g}, {name}", f"rate{rate}-{folder}"
            flags.insert(0, f"--config.{LEARNING_RATE}={rate}")
        if is_tuning:
            name, folder = f"tuning, {name}", f"tuning-{arm.validation_digest}-{folder}"
            flags = [*arm.validation_flags, *flags]
        return Cell(f"{arm.name}, {name}", (*arm.flags, *flags), self.workdir / arm.folder / folder_name(folder))


def arm_folder_name(name: str, digest: str) -> str:
    """Return the folder name for an arm with this name and digest."""
    return f"{folder_name(name) or 'arm'}-{folder_name(digest)}"


def read_sweep(workdir: pathlib.Path) -> Sweep:
    """Read a folder's plan, or its pending one once that has all results. Raises `ValueError` and `OSError`."""
    pending = read_pending(workdir)
    return pending if pending is not None and not pending.missing_cells() else _read(workdir / PLAN)


def read_pending(workdir: pathlib.Path) -> Sweep | None:
    """Read the plan that `sweep --commands` has stored to replace the current one, if there is one."""
    return _read(workdir / PENDING) if (workdir / PENDING).exists() else None


def _read(path: pathlib.Path) -> Sweep:
    """Read a plan's JSON file. Raises `ValueError` if it is damaged or of a later version."""
    try:
        content = migrate_plan(json.loads(path.read_text()))
        if content["format"] == FORMAT:
            arms = [Arm(**arm) for arm in content["arms"]]
            plan = Plan(arms, content["seeds"], content["rates"], content["tuning_seeds"])
            return Sweep(plan, path.parent)
    except (ValueError, KeyError, TypeError, AttributeError):
        pass
    raise ValueError(f"{path} is damaged, or of a later version: the sweep's own command writes it again.")
