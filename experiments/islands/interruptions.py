"""What pauses, a partition and stops cost two non-IID sites, with outer steps and with gossip.

    python -m experiments.finetuning.texts texts
    python -m experiments.islands.interruptions --out experiments/results/islands_interruptions.csv

`photos` are the two sites of `non_iid.py` that have different classes. `lm` is the decoder of `unequal.py`, for one
epoch of a dictionary and of Python in the ratio 4 : 1, and `lm_equal` has 1 : 1. The arm `one_side` is `diloco` that
keeps one side's φ after a partition, and does not merge the other's. A step takes a second of virtual time, so no
result depends on the machine's load. Only the scenario `tcp` runs in real time: a calm run of two processes, whose
bytes include the heads of messages. Runs that the CSV has already are left out.
"""

import argparse
import concurrent.futures
import contextlib
import functools
import itertools
import multiprocessing
import pathlib
import statistics
import sys
import tempfile
from collections.abc import Sequence
from typing import Any, NamedTuple
from unittest import mock

import jax
import ml_collections
import numpy as np

from benchmarks.tables import markdown_table
from crossover_jax import trainer
from crossover_jax.islands.simulated import Network
from crossover_jax.islands.trainer.planning.layout import sketch
from crossover_jax.islands.trainer.planning.resolve import resolve
from crossover_jax.islands.trainer.program import IslandProgram, make_island_program
from crossover_jax.trainer import hooks, processes
from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.hardware.cluster import survey
from crossover_jax.trainer.settings.request import make_request
from crossover_jax.trainer.settings.resolve import choose_defaults
from crossover_jax.trainer.tasks.checks import complete_task
from experiments.islands import non_iid, unequal, virtual_sites

NAMES = ("a", "b")  # the larger site first
ALGORITHMS = {"diloco": "diloco", "one_side": "diloco", "gossip": "crossover"}
SCENARIOS = ("calm", "calm_again", "pauses", "partition", "stops", "partition_patient", "tcp")
# For each task and algorithm, the best of three learning rates in a calm run of seed 0.
PHOTO_RATES = {"diloco": 0.03, "crossover": 0.06}
TEXT_RATE = 0.016
BATCH_SIZE = 16  # of a site
TEXT_SHARES = {"lm": np.array([0.8, 0.2]), "lm_equal": np.array([0.5, 0.5])}
PAUSE = 60.0  # seconds
DOWNTIME = 30.0  # seconds
TCP_STEP = 0.1  # seconds; longer than a step computes, so that the machine's load does not lengthen the period


class Setup(NamedTuple):
    task: str
    arm: str
    seed: int
    learning_rate: float
    steps: int  # of each site in a calm run
    data: pathlib.Path  # the folder of the texts, or of the photos


def given(setup: Setup, name: str) -> tuple[ml_collections.ConfigDict, trainer.Task | None]:
    """What the user of a site gives the trainer."""
    keys: dict[str, Any] = {"algorithm": ALGORITHMS[setup.arm], "num_workers": len(NAMES), "seed": setup.seed}
    keys |= {"batch_size": BATCH_SIZE * len(NAMES), "eval_every": 100.0, "schedule.learning_rate": setup.learning_rate}
    if setup.task == "photos":
        keys |= {"data": setup.data / "classes" / name, "eval_data": setup.data / "classes" / "val"}
        keys |= {"model": "resnet8", "model.options.image_size": 16, "optimizer": "sgd"}
        return trainer.load_config(steps=setup.steps, **keys), None
    keys |= {"model.options.width": 32, "model.options.mlp_width": 112, "dataset.sequence": 32, "optimizer": "adamw"}
    config = trainer.load_config("lm", epochs=1.0, **keys)
    texts = [setup.data / "dictionary.txt", setup.data / "python.txt"]
    shares = TEXT_SHARES[setup.task]
    _, tasks = unequal.tasks_for(config, texts, setup.steps / len(NAMES) / shares[0], shares)
    return config, tasks[NAMES.index(name)]


@functools.lru_cache(1)
def programs_of(setup: Setup) -> list[IslandProgram]:
    cluster = survey(jax.devices())
    programs = []
    for name in NAMES:
        config, task = given(setup, name)
        request = make_request(config)
        config, task = (
            (sketch(choose_defaults(request), cluster), complete_task(task, rows=BATCH_SIZE))
            if task
            else resolve(request, cluster, jax.devices())[:2]
        )
        programs.append(make_island_program(config, task=task))
    return [made._replace(step=programs[0].step, init=programs[0].init) for made in programs]  # compiled once


def in_virtual_time(setup: Setup, scenario: str) -> csv_rows.Row:
    """`calm_again` differs from `calm` only in timing, by half a step, so it shows what chance does."""
    large, small = programs_of(setup)
    third = setup.steps / 3
    away = (third, third + DOWNTIME, 2 * third + DOWNTIME, 2 * (third + DOWNTIME)) if scenario == "stops" else ()
    pauses = {quarter * setup.steps // 4: PAUSE for quarter in (1, 2, 3) if scenario == "pauses"}
    sites = {
        "a": virtual_sites.Site(large, 1.0, away=away, pauses=pauses | ({1: 0.5} if scenario == "calm_again" else {})),
        "b": virtual_sites.Site(small, 1.0, away=away),
    }
    network = Network(latency=0.02, seed=setup.seed)
    partition = (third, 2 * third) if scenario.startswith("partition") else None
    patience = 60.0 if scenario == "partition_patient" else 20.0  # the trainer's, or that of other studies
    no_merge = mock.patch("crossover_jax.islands.outer.rows.Row._pull", return_value=0.0)
    with no_merge if setup.arm == "one_side" else contextlib.nullcontext():
        results = virtual_sites.train(sites, network, partition=partition, patience=patience)
    return {
        "loss": round(large.evaluate(0, results["a"].state)["eval/mean/loss"], 5),
        **{f"samples_{name}": result.steps * BATCH_SIZE for name, result in results.items()},
        "bytes": sum(network.sent.values()),
    }


def last_row(setup: Setup, folder: pathlib.Path, name: str) -> csv_rows.Row:
    config, task = given(setup, name)
    pace = functools.partial(hooks.pace, seconds=TCP_STEP)
    with contextlib.redirect_stdout(sys.stderr):
        _, rows = trainer.train_island(
            config, folder / name, name=name, roster=folder / "roster", plain_text=True, task=task, on_step=pace
        )
    return rows[-1]


def over_tcp(setup: Setup) -> csv_rows.Row:
    pool = concurrent.futures.ProcessPoolExecutor(len(NAMES), multiprocessing.get_context("spawn"))
    with tempfile.TemporaryDirectory() as folder, pool:
        rows = list(pool.map(functools.partial(last_row, setup, pathlib.Path(folder)), NAMES))
    return {
        "loss": round(rows[0]["eval/mean/loss"], 5),
        **{f"samples_{name}": row["step"] * BATCH_SIZE for name, row in zip(NAMES, rows, strict=True)},
        "bytes": sum(row["sent_bytes/total"] for row in rows),
    }


def table(rows: Sequence[csv_rows.Row]) -> str:
    """Means over seeds. Each run is compared with the calm one of its arm and seed."""
    calm = {(row["task"], row["arm"], row["seed"]): row for row in rows if row["scenario"] == "calm"}
    lines = []
    for cell in dict.fromkeys((row["task"], row["arm"], row["scenario"]) for row in rows):
        runs = [row for row in rows if (row["task"], row["arm"], row["scenario"]) == cell]
        pairs = [(row, calm[key]) for row in runs if (key := (*cell[:2], row["seed"])) in calm]
        percents = ", ".join(f"{100 * (row['loss'] / base['loss'] - 1):+.2f}" for row, base in pairs if row != base)
        loss, *counts = (
            statistics.mean(row[key] for row in runs) for key in ("loss", "samples_a", "samples_b", "bytes")
        )
        lines.append([*cell, f"{loss:.4f}", percents, *(f"{count:,.0f}" for count in counts)])
    header = ["task", "arm", "scenario", "loss", "above calm by seed, %", "samples of a", "samples of b", "bytes"]
    return markdown_table(header, sorted(lines))


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=pathlib.Path, required=True, help="CSV")
    parser.add_argument("--texts", type=pathlib.Path, default="texts", help="the folder of the texts")
    parser.add_argument("--photos", type=pathlib.Path, default="runs/non_iid/photos", help="written if it is missing")
    parser.add_argument("--data-dir", default="data", help="where Fashion-MNIST is, or will be prepared")
    parser.add_argument("--tasks", nargs="+", choices=("photos", *TEXT_SHARES), default=["photos", "lm"])
    parser.add_argument("--arm", choices=ALGORITHMS, default="diloco")
    parser.add_argument("--scenarios", nargs="+", choices=SCENARIOS, default=SCENARIOS[:5])
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--steps", type=int, default=600, help="of each site in a calm run")
    parser.add_argument("--learning-rate", type=float)
    parser.add_argument("--label", help="of the arm in the CSV, as for another version of the library")
    args = parser.parse_args(argv)
    if "photos" in args.tasks and not args.photos.exists():
        non_iid.write_photos(args.photos, args.data_dir)
    for task, seed, scenario in itertools.product(args.tasks, args.seeds, args.scenarios):
        rate = args.learning_rate or (PHOTO_RATES[ALGORITHMS[args.arm]] if task == "photos" else TEXT_RATE)
        row = {"task": task, "arm": args.label or args.arm, "scenario": scenario, "seed": seed, "learning_rate": rate}
        if any(row.items() <= finished.items() for finished in csv_rows.read(args.out)):
            continue
        setup = Setup(task, args.arm, seed, rate, args.steps, args.photos if task == "photos" else args.texts)
        with contextlib.redirect_stdout(sys.stderr):
            row |= over_tcp(setup) if scenario == "tcp" else in_virtual_time(setup, scenario)
        row["code"] = processes.code_version()[:12]
        csv_rows.append(args.out, [row], list(row))
        print(row, file=sys.stderr, flush=True)
    print(table(csv_rows.read(args.out)))


if __name__ == "__main__":
    main()
