"""The config of one arm of any study, by which `experiments.sweep` starts its runs."""

import json
import pathlib

import ml_collections

from experiments.studies.study import Run, load_study, run_config


def get_config(which: str) -> ml_collections.ConfigDict:
    """`which` is a JSON list of the study's file, the arm and the stage."""
    path, arm, stage = json.loads(which)
    return run_config(load_study(pathlib.Path(path)), Run(arm, stage, 0.0, 0))
