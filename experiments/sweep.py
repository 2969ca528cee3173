"""Train all missing cells of a study, with the same tuning for every arm, and add them to one CSV.

    python -m experiments.sweep experiments/studies/lm_workers.py --out lm_workers.csv

On Linux, setting GLIBC_TUNABLES=glibc.malloc.hugetlb=1 halves the time for 64 workers. The system allocates their
buffers again at every step, and with small pages that takes as long as the arithmetic.

`studies/study.py` describes how arms are tuned and compared. Workers are simulated; a run equals that of `train.py`,
batch for batch. Runs that differ only in seed and learning rate share a compiled program, which trains `--lanes` of
them at once.
"""

import argparse
import functools
import json
import pathlib
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

if not __package__:  # as a script
    sys.path[0] = str(pathlib.Path(__file__).resolve().parents[1])

import crossover_jax as cj
from crossover_jax.trainer import data, processes
from crossover_jax.trainer.configs import default
from crossover_jax.trainer.core.classifier import make_evaluate, on_split
from crossover_jax.trainer.core.program import make_program, steps_of, train_batches, wire_bytes_per_step
from crossover_jax.trainer.core.step import Diverged
from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.files.paths import local_path
from crossover_jax.trainer.reporting.intervals import interval
from crossover_jax.trainer.settings.checks import as_json, check_settings
from crossover_jax.trainer.tasks.builtin import load_data
from experiments.studies.study import (
    FINAL,
    KEY,
    Run,
    Study,
    final_rate,
    groups_of,
    is_first,
    load_study,
    missing_runs,
    run_config,
    run_of,
    select_arms,
)

PyTree = Any
Row = dict[str, Any]
COLUMNS = (
    *KEY,
    *("step", "epoch", "train_loss", "accuracy", "loss", "bits_per_byte", "workers_accuracy", "workers_accuracy_min"),
    *("consensus_distance", "wire_bytes_per_step", "seconds", "code", "made_with"),
)


def main(argv: Sequence[str]) -> int:
    """Run the missing cells; returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("study", type=pathlib.Path, help="a Python file with get_study()")
    parser.add_argument("--out", required=True, help="CSV")
    parser.add_argument("--data_dir", "--data-dir", help="folder of the data set, instead of the study's own")
    parser.add_argument("--lanes", type=int, default=1, help="number of runs to train at once")
    parser.add_argument("--seeds", type=int, help="number of seeds for final runs, instead of the study's own")
    parser.add_argument("--arms", type=lambda text: text.split(","), help="only these, separated by commas")
    args = parser.parse_args(argv)
    try:
        out = local_path("--out", args.out)
        study = load_study(args.study)
        study.config.dataset.data_dir = args.data_dir or study.config.dataset.data_dir
        arms = select_arms(study.arms, args.arms) if args.arms else study.arms
        study = study._replace(seeds=args.seeds or study.seeds, arms=arms)
        rows = run_missing(study, out, args.lanes)
    except KeyboardInterrupt:
        print("interrupted; the same command goes on", file=sys.stderr)
        return 130
    except (ValueError, OSError, data.DataMissing) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    print(f"\n{summary(study, rows)}")
    return 0


def run_missing(study: Study, out: pathlib.Path, lanes: int) -> list[Row]:
    """All rows of the study: those in `out`, and those of the runs that were missing there.

    Raises `ValueError` if the study's settings are not those of the rows in `out`, or if runs are missing and its data
    are not those. A complete study needs no data.
    """
    rows, trained, began = csv_rows.read(out), 0, time.perf_counter()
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
    while runs := missing_runs(study, rows):
        for group in groups_of(study, runs):
            trainer = Trainer(study, group[0])
            for i in range(0, len(group), lanes):
                some = group[i : i + lanes]
                own = train(study, trainer, some)
                if not is_old:
                    own = [{**row, "made_with": made_with(row)} for row in own]
                csv_rows.append(out, own, COLUMNS)
                rows += own
                last = {run_of(row): row for row in own}
                trained += len(some)
                left = len(missing_runs(study, rows))
                hours = left * (time.perf_counter() - began) / trained / 3600
                lines = "\n".join(map(line_of, last.values()))
                print(f"{lines}   {left} left of this stage, {hours:.1f} h", flush=True)
    return rows


def settings_of(study: Study, arm: str, stage: str) -> str:
    """A digest of the settings that all runs of an arm share and that are not defaults."""
    config, defaults = run_config(study, Run(arm, stage, 0.0, 0)), as_json(default.get_config())
    left_out = ("seed", "schedule.learning_rate", "dataset.data_dir", "dataset.num_threads")  # columns, or no effect
    own = {key: value for key, value in as_json(config).items() if key not in left_out and defaults.get(key) != value}
    return processes.digest(json.dumps([own, None], sort_keys=True).encode())  # None: as in the digests of results/


def data_of(study: Study, arm: str, stage: str) -> str:
    """A digest of the data of all runs of an arm."""
    c = run_config(study, Run(arm, stage, 0.0, 0)).dataset
    splits = [digest_of_data(c.name, split, c.data_dir, c.sequence) for split in (c.train_split, c.eval_split)]
    return processes.digest(json.dumps([splits, None]).encode())  # None: as in the digests of results/


@functools.cache
def digest_of_data(name: str, split: str, data_dir: str, sequence: int) -> str:
    return data.load(name, split, data_dir=data_dir, sequence=sequence).digest


# Training


class Trainer:
    """The compiled programs for runs that differ only in seed and learning rate."""

    def __init__(self, study: Study, run: Run):
        self.config = config = run_config(study, run)
        check_settings(config)
        self.train_set, eval_set = load_data(config)
        self.num_steps = steps_of(config, self.train_set)
        workers = config.num_workers

        def program(seed: jax.Array | None = None, learning_rate: jax.Array | None = None):
            return make_program(config, self.train_set, workers, self.num_steps, seed=seed, learning_rate=learning_rate)

        def step(state, batch, now, seed, learning_rate):
            state, metrics = program(seed, learning_rate).step(state, batch, now)
            return state, (metrics["loss"] + metrics["update"]).mean()  # NaN if an update was skipped

        self.program = program()
        self.init = jax.jit(over_runs(lambda seed: cj.copies(program(seed).init, workers)))
        self.step = jax.jit(over_runs(step, in_axes=(0, 0, None, 0, 0)), donate_argnums=0)
        self.wire_bytes = wire_bytes_per_step(self.program.algorithm, self.program.shapes.params, config)
        evaluate = functools.partial(make_evaluate, self.program.predict, self.program.algorithm, workers)
        self.evaluate, self.evaluate_each = (
            on_split(evaluate(each=each), eval_set, config.eval_batch_size) for each in (False, True)
        )

    def batches(self, seed: int) -> Iterator[PyTree]:
        config = self.config.copy_and_resolve_references()
        config.seed = seed
        return train_batches(config, self.train_set, self.program.batch_part)


def over_runs(function: Callable, in_axes: Any = 0) -> Callable:
    """`vmap`, except for a single run, which XLA compiles better without the extra axis."""

    def run(*args: PyTree) -> PyTree:
        axes = in_axes if isinstance(in_axes, tuple) else (in_axes,) * len(args)
        if len(jax.tree.leaves(args[axes.index(0)])[0]) > 1:
            return jax.vmap(function, in_axes)(*args)
        pairs = zip(args, axes, strict=True)
        own = [arg if axis is None else jax.tree.map(lambda x: x[0], arg) for arg, axis in pairs]
        return jax.tree.map(lambda x: jnp.asarray(x)[None], function(*own))

    return run


def train(study: Study, trainer: Trainer, runs: Sequence[Run]) -> list[Row]:
    """Train these runs together, from the first step to the last. Returns their rows."""
    seeds, rates = np.array([run.seed for run in runs]), np.array([run.learning_rate for run in runs], np.float32)
    began = time.perf_counter()
    state = trainer.init(seeds)
    batches = zip(*(trainer.batches(run.seed) for run in runs), strict=True)
    marks = {round(trainer.num_steps * (i + 1) / study.curve) for i in range(study.curve)} | {trainer.num_steps}
    rows: list[Row] = []
    losses: list[jax.Array] = []
    skipped = np.zeros(len(runs))  # NaN from the first skipped update on
    for step in range(1, trainer.num_steps + 1):
        batch = jax.tree.map(lambda *lanes: np.stack(lanes), *next(batches))
        state, loss = trainer.step(state, batch, np.int32(step - 1), seeds, rates)
        jax.block_until_ready(losses[-1:])  # one step late, as in train.py
        losses.append(loss)
        if step not in marks:
            continue
        means, losses = skipped + np.mean(jax.device_get(losses), axis=0), []
        skipped = 0 * means
        for i, run in enumerate(runs):
            if step == trainer.num_steps or is_first(run):
                own = jax.tree.map(lambda x, i=i: x[i], state)
                row = {"step": step, "epoch": round(step * trainer.config.batch_size / len(trainer.train_set), 2)}
                row |= run_row(trainer, run, step, own, float(means[i]))
                rows.append({**run._asdict(), **row, "code": processes.code_version()})
    seconds = round((time.perf_counter() - began) / len(runs), 1)
    return sorted(({**row, "seconds": seconds} for row in rows), key=lambda row: runs.index(run_of(row)))


def run_row(trainer: Trainer, run: Run, step: int, state: PyTree, loss: float) -> Row:
    """Metrics of a run after `step`; none if it diverged. A final run reads the test set only at the end."""
    row: Row = {"train_loss": round(loss, 5), "wire_bytes_per_step": round(trainer.wire_bytes)}
    if run.stage == FINAL and step < trainer.num_steps:
        distance = cj.consensus_distance(trainer.program.algorithm.model(state.params, state.algorithm))
        return {**row, "consensus_distance": f"{float(distance):.3g}"}
    if not np.isfinite(loss):
        return row
    try:
        found = (trainer.evaluate_each if run.stage == FINAL else trainer.evaluate)(step, state)
    except Diverged:
        return row
    row |= {
        "accuracy": round(100 * found["eval/mean/accuracy"], 3),
        "loss": round(found["eval/mean/loss"], 5),
        "consensus_distance": f"{found['consensus_distance']:.3g}",
    }
    if "bits_per_byte" in found:
        row["bits_per_byte"] = round(found["bits_per_byte"], 5)
    for name in ("workers_accuracy", "workers_accuracy_min"):
        if (value := found.get(f"eval/{name.replace('_', '/', 1)}")) is not None:
            row[name] = round(100 * value, 3)
    return row


# Output


def line_of(row: Row) -> str:
    what = f"{row['arm']:28} {row['stage']:6} lr {row['learning_rate']:<7g} seed {row['seed']:<5}"
    shown = f"bits per byte {row['bits_per_byte']}" if "bits_per_byte" in row else f"accuracy {row.get('accuracy')}"
    return f"{what} {shown}  {row['seconds']} s"


def summary(study: Study, rows: Sequence[Row]) -> str:
    """One line per arm: its learning rate, its mean final accuracy (for text: bits per byte), and the 95 % interval."""
    lines = []
    for name in study.arms:
        rate = final_rate(study, rows, name)
        final = {row["seed"]: row for row in rows if run_of(row)[:3] == (name, FINAL, rate)}
        of_text = study.config.dataset.name == "text"
        found = [row.get("bits_per_byte" if of_text else "accuracy") or np.nan for row in final.values()]
        (mean, half), digits = interval(found), 4 if of_text else 2
        lines.append(f"{name:28} lr {rate:<7g} {mean:.{digits}f} ± {half:.{digits}f} of {len(found)} seeds")
    return "\n".join(lines)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
