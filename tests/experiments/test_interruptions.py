"""The study of interrupted islands, at a few steps."""

import argparse
import pathlib

import pytest

from crossover_jax.trainer.files import csv_rows
from experiments.islands import interruptions


@pytest.mark.slow
def test_each_fault_changes_the_model_and_a_second_call_repeats_no_run(tmp_path, capsys):
    for name in ("dictionary", "python"):
        (tmp_path / f"{name}.txt").write_bytes(pathlib.Path(argparse.__file__).read_bytes())
    out = tmp_path / "out.csv"
    scenarios = ["calm", "pauses", "partition", "stops"]
    flags = [f"--out={out}", f"--texts={tmp_path}", "--tasks=lm", "--seeds=1", "--steps=30", "--scenarios", *scenarios]
    interruptions.main(flags)
    interruptions.main(flags)
    rows = csv_rows.read(out)
    assert [row["scenario"] for row in rows] == scenarios
    assert len({row["loss"] for row in rows}) == len(scenarios)
    assert rows[0]["loss"] < 5  # untrained: ln 256 = 5.5
    assert "| lm | diloco | stops |" in capsys.readouterr().out
