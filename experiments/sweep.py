"""Train all missing runs of a study, with the same tuning for every arm, and add them to one CSV.

    python -m experiments.sweep experiments/studies/lm_workers.py --out lm_workers.csv

`studies/study.py` describes how arms are tuned and compared. The runner is that of `crossover-jax sweep`, so each run
is one of `crossover-jax train`. It has a folder beside the CSV until its rows are written.
"""

import argparse
import contextlib
import functools
import json
import math
import pathlib
import shutil
import sys
from collections.abc import Sequence

import numpy as np

if not __package__:  # as a script
    sys.path[0] = str(pathlib.Path(__file__).resolve().parents[1])

from crossover_jax.sweeps.cells import Cell, folder_name
from crossover_jax.sweeps.slots import slots_of_machine
from crossover_jax.trainer import data, processes
from crossover_jax.trainer.configs import default
from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.files.paths import local_path
from crossover_jax.trainer.reporting.intervals import interval
from crossover_jax.trainer.settings.checks import as_json
from experiments.studies.runs import SCORES, scores_of, trained_runs
from experiments.studies.study import (
    FINAL,
    KEY,
    TUNING,
    Row,
    Run,
    Study,
    final_rate,
    has_splits,
    is_first,
    load_study,
    missing_runs,
    run_config,
    run_of,
    score_column,
    select_arms,
)

ARM_CONFIG = pathlib.Path(__file__).resolve().parent / "configs" / "study_arm.py"
COLUMNS = (*KEY, *SCORES, "seconds", "code", "made_with")


def main(argv: Sequence[str]) -> int:
    """Run the missing cells; returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("study", type=pathlib.Path, help="a Python file with get_study()")
    parser.add_argument("--out", required=True, help="CSV")
    parser.add_argument("--data_dir", "--data-dir", help="folder of the data set, instead of the study's own")
    parser.add_argument("--jobs", "--lanes", type=int, help="runs at a time; default: one for each core or GPU")
    parser.add_argument("--seeds", type=int, help="number of seeds for final runs, instead of the study's own")
    parser.add_argument("--arms", type=lambda text: text.split(","), help="only these, separated by commas")
    args = parser.parse_args(argv)
    processes.take_cpu()  # the accelerators are for the runs
    try:
        out = local_path("--out", args.out)
        study = load_study(args.study)
        study.config.dataset.data_dir = args.data_dir or study.config.dataset.data_dir
        arms = select_arms(study.arms, args.arms) if args.arms else study.arms
        study = study._replace(seeds=args.seeds or study.seeds, arms=arms)
        rows = run_missing(study, args.study, out, args.jobs)
    except KeyboardInterrupt:
        print("interrupted; the same command goes on", file=sys.stderr)
        return 130
    except (ValueError, OSError, data.DataMissing) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    print(f"\n{summary(study, rows)}")
    return 0


def run_missing(study: Study, path: pathlib.Path, out: pathlib.Path, num_jobs: int | None) -> list[Row]:
    """All rows of the study in the file `path`: those in `out`, and those of the runs that were missing there.

    Raises `ValueError` if the study's settings are not those of the rows in `out`, or if runs are missing and its data
    are not those. A complete study needs no data.
    """
    rows = csv_rows.read(out)
    digests = [functools.cache(functools.partial(digest, study)) for digest in (settings_of, data_of)]

    def made_with(row: Row, parts: int = len(digests)) -> str:
        return "-".join(digest(row["arm"], row["stage"]) for digest in digests[:parts])

    parts = 2 if missing_runs(study, rows) else 1
    for row in (row for row in rows if row["arm"] in study.arms and row.get("made_with")):
        if not row["made_with"].startswith(made_with(row, parts)):
            raise ValueError(
                f"`--out` must hold runs of this study, but {row['arm']!r} was trained with other settings or data in "
                f"{out}: name another file, or rename the arm."
            )
    is_old = bool(rows) and "made_with" not in rows[0]  # a file from before this column stays as it is
    if not missing_runs(study, rows):
        return rows
    if any(run.stage == TUNING and not has_splits(run_config(study, run)) for run in missing_runs(study, rows)):
        print("WARNING: a task or --data has one set of held-out data, so tuning reads that of the final runs.")
    folder = out.with_name(f"{out.name}.runs")

    def flags_and_folder(run: Run) -> tuple[list[str], pathlib.Path]:
        data_dir = study.arms[run.arm].overrides.get("dataset.data_dir", study.config.dataset.data_dir)
        keys = {"schedule.learning_rate": run.learning_rate, "seed": run.seed, "eval_every": "inf"}
        keys |= {"eval_workers": run.stage == FINAL, "dataset.data_dir": data_dir}
        flags = [f"--config={ARM_CONFIG}:{json.dumps([str(path), run.arm, run.stage])}"]
        name = f"{folder_name(run.arm)}-{processes.digest(repr((run, made_with(run._asdict()))).encode())}"
        return flags + [f"--config.{key}={value}" for key, value in keys.items()], folder / name

    for run, cell, seconds in trained_runs(study, rows, flags_and_folder, slots_of_machine(num_jobs)):
        origin = {"seconds": round(seconds, 1), "code": processes.code_version()}
        if not is_old:
            origin["made_with"] = made_with(run._asdict())
        new_rows = [run._asdict() | scores | origin for scores in curve_of(cell, study.curve if is_first(run) else 1)]
        csv_rows.append(out, new_rows, COLUMNS)
        rows += new_rows
        shutil.rmtree(cell.workdir)
        cell.log.unlink()
    with contextlib.suppress(OSError):  # it has the unfinished runs of other arms
        folder.rmdir()
    return rows


def curve_of(cell: Cell, num_rows: int) -> list[Row]:
    """Evenly spaced rows of a run, of which only the last has an evaluation. One without scores if it diverged."""
    if not cell.is_finished():
        return [{}]
    rows = cell.rows()
    counts = sorted({math.ceil(len(rows) * (i + 1) / num_rows) for i in range(num_rows)})
    return [scores_of(rows[count - 1]) for count in counts]


def settings_of(study: Study, arm: str, stage: str) -> str:
    """A digest of the settings that all runs of an arm share and that are not defaults."""
    config, defaults = run_config(study, Run(arm, stage, 0.0, 0)), as_json(default.get_config())
    left_out = ("seed", "schedule.learning_rate", "dataset.data_dir", "dataset.num_threads")  # columns, or no effect
    own = {key: value for key, value in as_json(config).items() if key not in left_out and defaults.get(key) != value}
    return processes.digest(json.dumps([own, None], sort_keys=True).encode())  # None: as in the digests of results/


def data_of(study: Study, arm: str, stage: str) -> str:
    """A digest of the data of all runs of an arm."""
    config = run_config(study, Run(arm, stage, 0.0, 0))
    if not has_splits(config):  # only a run reads these
        return processes.digest(str(config.dataset.data_dir).encode())
    c = config.dataset
    splits = [digest_of_data(c.name, split, c.data_dir, c.sequence) for split in (c.train_split, c.eval_split)]
    return processes.digest(json.dumps([splits, None]).encode())  # None: as in the digests of results/


@functools.cache
def digest_of_data(name: str, split: str, data_dir: str, sequence: int) -> str:
    return data.load(name, split, data_dir=data_dir, sequence=sequence).digest


def summary(study: Study, rows: Sequence[Row]) -> str:
    """One line per arm: its learning rate, its mean final score, and the 95 % interval."""
    lines = []
    for name in study.arms:
        rate = final_rate(study, rows, name)
        final = {row["seed"]: row for row in rows if run_of(row)[:3] == (name, FINAL, rate)}
        column = score_column(rows)
        found = [row.get(column) or np.nan for row in final.values()]
        (mean, half), digits = interval(found), 2 if column == "accuracy" else 4
        lines.append(f"{name:28} lr {rate:<7g} {mean:.{digits}f} ± {half:.{digits}f} of {len(found)} seeds")
    return "\n".join(lines)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
