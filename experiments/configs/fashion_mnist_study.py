"""Trains one arm of a study with `train.py`, with all rows and curves, at the learning rate that the study chose.

    crossover-jax train --config=experiments/configs/fashion_mnist_study.py:gap/crossover --workdir=runs/gap

The part after the colon is STUDY/ARM; quote it if it contains spaces. These runs match claims of the paper, and take a
minute or less each on two cores:

1. large batches (figures 6 and 7): `batch/allreduce 16384`, `batch/crossover 16384`
2. many workers (figure 8): `workers/crossover 8`, `workers/crossover 64`
3. against SGP (figure 8, ablations): `workers/sgp 1 peer 64`, `ablations/no segments 64`
4. hierarchies (figure 8): `workers/crossover 8`, which stands for any number of workers in 8 groups
5. the gap closed (ours): `gap/three rounds in int8`

`docs/paper.md` has the paper's numbers and ours.
"""

import importlib
import pathlib

import ml_collections

from crossover_jax.trainer.files import csv_rows
from experiments.studies.study import FINAL, RESULTS, Run, final_rate, run_config, select_arms

EXPERIMENTS = pathlib.Path(__file__).parents[1]


def get_config(which: str = "gap/three rounds in int8") -> ml_collections.ConfigDict:
    """Raises `ValueError` for a study or arm that is unknown or not tuned."""
    name, _, arm = which.partition("/")
    names = sorted(path.stem for path in (EXPERIMENTS / "studies").glob("[a-z]*.py") if path.stem != "study")
    if name not in names:
        raise ValueError(f"`study/arm` must begin with one of {', '.join(names)}, got {which!r}.")
    study = importlib.import_module(f"experiments.studies.{name}").get_study()
    select_arms(study.arms, [arm])
    rate = final_rate(study, csv_rows.read(RESULTS / f"{name}.csv"), arm)
    config = run_config(study, Run(arm, FINAL, rate, seed=0))
    config.schedule.learning_rate = rate
    return config
