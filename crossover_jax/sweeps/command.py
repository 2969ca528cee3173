"""`crossover-jax sweep`: plans a grid of runs, then trains them or prints their commands.

An arm is one combination of settings, and a cell is one run of an arm.
"""

import argparse
import contextlib
import itertools
import pathlib
import sys
from collections.abc import Sequence

from crossover_jax.commands.parser import require
from crossover_jax.sweeps import runner
from crossover_jax.sweeps.arms import MAX_CELLS, load_settings, make_plan, reconstruct_grid
from crossover_jax.sweeps.cells import Cell
from crossover_jax.sweeps.declarations import COMMAND, PLAN
from crossover_jax.sweeps.folders import assign_folders, default_workdir
from crossover_jax.sweeps.grid import Grid, add_flags, parse_settings, read_grid
from crossover_jax.sweeps.inputs import InputRecord
from crossover_jax.sweeps.page import write_report
from crossover_jax.sweeps.plan import PENDING, Sweep, read_pending, read_sweep
from crossover_jax.sweeps.slots import slots_of_machine
from crossover_jax.trainer import processes
from crossover_jax.trainer.cli.parsing import parse_flags
from crossover_jax.trainer.files import trust
from crossover_jax.trainer.files.paths import local_path
from crossover_jax.trainer.files.workdir import METRICS, require_outside_checkpoints
from crossover_jax.trainer.processes import changes
from crossover_jax.trainer.quoting import for_terminal, some_of
from crossover_jax.trainer.run import INTERRUPTED
from crossover_jax.trainer.settings import files
from crossover_jax.trainer.settings.loading import Overrides, find_python_file

SLURM_ARRAY_TASKS = 1000


@changes.scope()
def main(words: Sequence[str]) -> int:
    """Run `crossover-jax sweep`.

    Returns 0 if all cells have a result, 1 if some have failed, and 2 for a mistake in the command.
    """
    processes.take_cpu()  # the accelerators are for the cells
    try:
        args = parse_flags(COMMAND, words)
        require("jobs", args.jobs, args.jobs is None or args.jobs >= 1, "be at least 1")
        workdir = None if args.workdir is None else local_path("--workdir", args.workdir)
        if workdir is not None and (workdir / METRICS).exists():
            raise ValueError(f"`--workdir` must be a new folder or a sweep's, got the run {workdir}: name another.")
        if workdir is not None:
            require_outside_checkpoints("--workdir", workdir)
        grid = _build_grid(args, args.config, args.overrides, workdir)
        plan = make_plan(grid)
        for arm in plan.arms:
            trust.vouch_for_code(load_settings(*parse_settings(arm.flags)))
        is_guarded = grid.is_stored and not grid.trusts_code
        sweep = assign_folders(plan, workdir or default_workdir(plan))
        return _print_commands(sweep) if args.commands else _train(sweep, args.jobs, is_guarded)
    except KeyboardInterrupt:
        print("interrupted; the same command goes on", file=sys.stderr)
        return INTERRUPTED
    except (ValueError, OSError) as error:
        print(for_terminal(f"error: {error}"), file=sys.stderr)
        return 2


def _build_grid(args: argparse.Namespace, base: str | None, overrides: Overrides, workdir: pathlib.Path | None) -> Grid:
    """Build the sweep's grid from its file and flags, or from the plan in --workdir if they name no arms."""
    has_arms = args.file is not None or args.grid or base is not None or overrides
    if has_arms or workdir is None or not (workdir / PLAN).exists():
        grid = Grid() if args.file is None else read_grid(local_path("FILE", args.file), base)
        add_flags(grid, args, base, overrides)
        return grid
    plan = (read_pending(workdir) or read_sweep(workdir)).plan
    grid = reconstruct_grid(plan)
    for source in () if args.trust_code else grid.bases.values():
        _require_trusted_config(source)
    add_flags(grid, args, base, overrides)
    if grid.num_seeds is not None:  # keep the stored seeds, and add new ones up to the requested number
        first = max(plan.seeds) + 1
        seeds = itertools.islice(
            itertools.chain(plan.seeds, itertools.count(first)), min(grid.num_seeds, MAX_CELLS + 1)
        )
        grid.axes["seed"] = [{"seed": str(seed)} for seed in seeds]
    return grid


def _require_trusted_config(source: str | None) -> None:
    """Raise `ValueError` if the --config of a stored plan leads to a Python file that is not trusted."""
    if source is not None and files.is_config_file(source):
        base = files.read(pathlib.Path(source).expanduser()).get("base")
        source = None if base in (None, "default") else str(base)
    if (file := find_python_file(source)) is not None:
        trust.require_trust(file, "config")


def _stored_sweep(workdir: pathlib.Path) -> Sweep | None:
    """Read the sweep in a folder, or return None if its plan is missing or damaged."""
    with contextlib.suppress(ValueError, FileNotFoundError):  # a damaged plan is written again
        return read_sweep(workdir)
    return None


def _print_commands(sweep: Sweep) -> int:
    """Store the plan, and print the `train` command of each run that has no result yet.

    If the new plan would drop results from the report, it is stored as pending until the printed runs have ended.
    """
    cells = sweep.missing_cells()
    stored = _stored_sweep(sweep.workdir)
    if stored is None or stored.result_folders() <= sweep.result_folders():
        sweep.write()
    elif cells:
        stored.write()
        sweep.write(PENDING)
        _warn(f"the report of {sweep.workdir} keeps its results until all cells of this command have ended.")
    if len(cells) > SLURM_ARRAY_TASKS:
        _warn(f"{len(cells):,} cells exceed Slurm's default MaxArraySize: `split -l {SLURM_ARRAY_TASKS}` divides them.")
    for cell in cells:
        print(cell.command(f"--workdir={cell.workdir}"))
    return 0


def _warn_of_replaced_arms(stored: Sweep, sweep: Sweep) -> None:
    """Warn if the folder has trained arms that the new plan leaves out of the report."""
    folders = {arm.folder for arm in sweep.plan.arms}
    arms = [arm for arm in stored.plan.arms if arm.folder not in folders and any(map(Cell.status, stored.cells(arm)))]
    if arms:
        paths = {path for arm in arms for path in InputRecord(stored.workdir / arm.folder).changed_paths()}
        cause = f"from before a change of {some_of(sorted(paths))}" if paths else "of other arms, settings or code"
        _warn(
            f"{stored.workdir} has cells {cause}: {'; '.join(arm.name for arm in arms)}. They stay there, but the "
            "report leaves them out until their own command is run again on their own files."
        )


def _warn(message: str) -> None:
    print(for_terminal(f"WARNING: {message}"), file=sys.stderr)


def _train(sweep: Sweep, num_jobs: int | None, is_guarded: bool) -> int:
    """Train the sweep's missing runs, write its report, and return the exit code."""
    is_simulated = all(arm.is_simulated for arm in sweep.plan.arms)
    slots = slots_of_machine(num_jobs, is_simulated=is_simulated) if sweep.missing_cells() else []
    if (stored := _stored_sweep(sweep.workdir)) is not None:
        _warn_of_replaced_arms(stored, sweep)
    sweep.write()
    failures = []
    if slots:
        counts = f"{len(sweep.plan.arms)} arms and {len(sweep.plan.seeds)} seeds, {len(slots)} cells at a time"
        print(f"this sweep is in {sweep.workdir}: {counts}; the same command resumes it", flush=True)
        failures = [ending for ending in runner.train_cells(sweep.missing_cells, slots, is_guarded) if ending.failure]
    page = sweep.workdir / "report.html"
    print(f"\n{write_report(sweep, page)}")
    if failures:
        print(f"{len(failures)} cells have failed; the same command tries them again.")
    print(f"the page is {page}")
    return 1 if failures else 0
