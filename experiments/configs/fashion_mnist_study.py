"""Trains one arm of a study with `train.py`, with all rows and curves, at the learning rate that the study chose.

    crossover-jax train --config=experiments/configs/fashion_mnist_study.py:gap/crossover --workdir=runs/gap

The part after the colon is STUDY/ARM; quote it if it contains spaces. For the studies on an MLP, only the learning
rates are stored: `make paper` asks their questions of a ResNet.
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
    rates = {(row["study"], row["arm"]): row["learning_rate"] for row in csv_rows.read(RESULTS / "mlp_rates.csv")}
    rate = rates.get((name, arm)) or final_rate(study, csv_rows.read(RESULTS / f"{name}.csv"), arm)
    config = run_config(study, Run(arm, FINAL, rate, seed=0))
    config.schedule.learning_rate = rate
    return config
