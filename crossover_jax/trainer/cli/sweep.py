"""`crossover-jax sweep`."""

import contextlib
import sys
from collections.abc import Sequence

from absl import flags

from crossover_jax.commands import sweep as declaration
from crossover_jax.commands.parser import parse, require
from crossover_jax.trainer import processes
from crossover_jax.trainer.cli.parsing import split_flags
from crossover_jax.trainer.files.paths import local_path
from crossover_jax.trainer.files.workdir import METRICS
from crossover_jax.trainer.quoting import for_terminal
from crossover_jax.trainer.run import INTERRUPTED
from crossover_jax.trainer.sweep import runner
from crossover_jax.trainer.sweep.arms import make_plan
from crossover_jax.trainer.sweep.grid import Grid, add_flags, read_grid
from crossover_jax.trainer.sweep.page import write_report
from crossover_jax.trainer.sweep.plan import PLAN, Plan, Sweep, read_sweep
from crossover_jax.trainer.sweep.slots import slots_of_machine


def main(words: Sequence[str]) -> int:
    """Returns 0 if all cells have a result, 1 if some have failed, and 2 for a mistake in the command."""
    processes.take_cpu()  # the accelerators are for the cells
    try:
        base, overrides, others = split_flags(words)
        args = parse(declaration.COMMAND, others)
        require("jobs", args.jobs, args.jobs is None or args.jobs >= 1, "be at least 1")
        grid = Grid() if args.file is None else read_grid(local_path("FILE", args.file))
        add_flags(grid, args, base, overrides)
        sweep = _open(make_plan(grid), args.workdir)
        if args.commands:
            for cell in sweep.missing_cells():
                print(cell.command(f"--workdir={cell.workdir}"))
            return 0
        return _train(sweep, args.jobs)
    except KeyboardInterrupt:
        print("interrupted; the same command goes on", file=sys.stderr)
        return INTERRUPTED
    except (ValueError, OSError, flags.Error) as error:
        print(for_terminal(f"error: {error}"), file=sys.stderr)
        return 2


def _open(plan: Plan, workdir: str | None) -> Sweep:
    name = f"runs/sweep-{processes.digest(repr(plan.arms).encode())}"  # which the same command finds again
    sweep = Sweep(plan, local_path("--workdir", workdir or name))
    if (sweep.workdir / METRICS).exists():
        raise ValueError(f"`--workdir` must be a new folder or a sweep's, got the run {sweep.workdir}: name another.")
    if (sweep.workdir / PLAN).exists():
        with contextlib.suppress(ValueError):
            _warn_of_replaced_arms(read_sweep(sweep.workdir), plan)
    sweep.write()
    return sweep


def _warn_of_replaced_arms(stored: Sweep, plan: Plan) -> None:
    folders = {arm.folder for arm in plan.arms}
    replaced = [arm for arm in stored.plan.arms if arm.folder not in folders and (stored.workdir / arm.folder).exists()]
    if replaced:
        names = "; ".join(arm.name for arm in replaced)
        warning = (
            f"WARNING: {stored.workdir} has cells of other arms, settings or code: {names}. They stay there, but the "
            "report leaves them out until their own command is run again."
        )
        print(for_terminal(warning), file=sys.stderr)


def _train(sweep: Sweep, num_jobs: int | None) -> int:
    failures = []
    if sweep.missing_cells():
        is_simulated = all(arm.is_simulated for arm in sweep.plan.arms)
        slots = slots_of_machine(num_jobs, is_simulated=is_simulated)
        counts = f"{len(sweep.plan.arms)} arms and {len(sweep.plan.seeds)} seeds, {len(slots)} cells at a time"
        print(f"this sweep is in {sweep.workdir}: {counts}; the same command resumes it", flush=True)
        failures = [ending for ending in runner.train_cells(sweep.missing_cells, slots) if ending.failure]
    page = sweep.workdir / "report.html"
    print(f"\n{write_report(sweep, page)}")
    if failures:
        print(f"{len(failures)} cells have failed; the same command tries them again.")
    print(f"the page is {page}")
    return 1 if failures else 0
