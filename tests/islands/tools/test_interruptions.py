"""The study of interrupted islands, at a few steps."""

import argparse
import itertools
import pathlib

import numpy as np
import pytest
from jax.flatten_util import ravel_pytree

from crossover_jax.trainer.files import csv_rows
from experiments.islands import interruptions, virtual_sites


@pytest.mark.slow
def test_each_fault_changes_the_model_and_a_second_call_repeats_no_run(tmp_path, capsys, monkeypatch):
    models = []
    train = virtual_sites.train

    def train_and_keep_the_model(*args, **kwargs):
        results = train(*args, **kwargs)
        models.append(np.asarray(ravel_pytree(results["a"].state.params)[0]))
        return results

    monkeypatch.setattr(virtual_sites, "train", train_and_keep_the_model)
    for name in ("dictionary", "python"):
        (tmp_path / f"{name}.txt").write_bytes(pathlib.Path(argparse.__file__).read_bytes())
    out = tmp_path / "out.csv"
    scenarios = ["calm", "pauses", "partition", "stops"]
    flags = [f"--out={out}", f"--texts={tmp_path}", "--tasks=lm", "--seeds=1", "--steps=30", "--scenarios", *scenarios]
    interruptions.main(flags)
    interruptions.main(flags)
    rows = csv_rows.read(out)
    assert [row["scenario"] for row in rows] == scenarios
    assert len(models) == len(scenarios)
    # By their parameters, since different models can have the same loss to the five decimals of the CSV.
    for one, other in itertools.combinations(models, 2):
        assert np.abs(one - other).max() > 0.01
    assert rows[0]["loss"] < 5  # untrained: ln 256 = 5.5
    assert "| lm | diloco | stops |" in capsys.readouterr().out
