"""Declares the command `sweep`, and what sweeps add to `train` and `report`.

Every start of `crossover-jax` reads this file by itself, so it imports only the core.
"""

import os
from collections.abc import Mapping, Sequence

from crossover_jax.commands import tools, training
from crossover_jax.commands.declaration import Command, Entry, Flag, path, switch
from crossover_jax.commands.parser import parse
from crossover_jax.commands.plain_flags import list_plain_flags

PLAN = "sweep.json"
COMMAND = Command(
    "sweep",
    "train a grid of settings with several seeds, and compare them on one page",
    """Train each combination of the grid's values with each seed, on all cores or GPUs of this machine. Each cell is an
    ordinary run of `train`, whose flags hold for all. The same command resumes, also with more values or seeds, and
    --workdir without a grid takes the arms stored there. It ends with a page of means, differences and curves.""",
    (
        Flag("file", "FILE", "the sweep as YAML, TOML or JSON, which may also name its arms", path, nargs="?"),
        Flag(
            "--grid",
            "KEY=A,B",
            "the values of a flag or config key, as lr=0.1,0.2; repeat it for more",
            is_repeated=True,
        ),
        Flag("--seeds", "N|A,B", "how many seeds each combination gets, or which (default: 3)"),
        Flag("--tune", "RATE,RATE", "first choose each one's learning rate from these, on validation data"),
        training.CONFIG_KEY._replace(help="set one key for all cells, as in --config.crossover.wire=int8"),
        Flag("--workdir", "DIR", "folder for the cells and the page (default: one in runs/)", path),
        Flag("--jobs", "N", "cells at a time (default: one for each GPU or TPU chip, or else each core)", int),
        switch("--commands", "train nothing, and print the command of each missing cell, as for a Slurm array"),
        Flag("--tuning_seeds", "N", "seeds for each rate of --tune (default: 1)", int, is_rare=True),
        Flag(
            "--validation",
            "KEY=VALUE",
            "a key that gives the runs of --tune their validation data; repeat it for more keys",
            is_repeated=True,
            is_rare=True,
        ),
        training.TRUST_CODE._replace(is_rare=True),
        *list_plain_flags(),
        training.CONFIG._replace(is_rare=True),
    ),
    (
        "--grid algorithm=allreduce,sgp,crossover --grid num_workers=8,32",
        "--task=my_task.py:make_task --grid optimizer=sgd,adamw --tune=0.001,0.01,0.1",
    ),
)
ABOUT_REPORT = """Of a sweep it shows means over seeds and paired differences, also while cells are missing. Beside the
    page it writes the table as CSV and the curves as CSV and PDF."""


def find_sweeps(workdirs: Sequence[str]) -> list[str]:
    return [name for name in workdirs if os.path.isfile(os.path.join(name, PLAN))]


def _names_a_sweep(words: Sequence[str]) -> bool:
    return bool(find_sweeps(parse(tools.REPORT, words).workdirs))


def entries(commands: Mapping[str, Command]) -> Sequence[Entry]:
    """Return `sweep`, the `train` that watches a cell's inputs, and the `report` of a sweep's folder."""
    report = commands["report"]
    workdirs, *flags = report.flags
    report = report._replace(
        summary=f"{report.summary}, or about a sweep",
        about=report.about.replace("\n\n", f"\n\n{ABOUT_REPORT}\n\n", 1),
        flags=(workdirs._replace(help=f"{workdirs.help}; or a sweep's folder"), *flags),
    )
    return (
        Entry(COMMAND, "crossover_jax.sweeps.command:main"),
        Entry(training.TRAIN, "crossover_jax.sweeps.train:main"),
        Entry(report, "crossover_jax.sweeps.report:main", takes=_names_a_sweep),
    )
