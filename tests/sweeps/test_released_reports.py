"""The sweeps that releases have stored give the same reports."""

import pathlib

import pytest

from crossover_jax.__main__ import main
from crossover_jax.trainer.files import csv_rows
from tests.released import make
from tests.trainer.test_released_on_files import (
    unpacked,  # noqa: F401  # a fixture
)


@pytest.mark.usefixtures("unpacked")
@pytest.mark.parametrize("name", make.SWEEPS)
def test_a_sweep_reports_the_curves_that_it_did(name):
    curves = pathlib.Path("sweep/report-curves.csv")
    expected = csv_rows.read(curves)
    curves.unlink()
    assert main(["report", "sweep"]) == 0
    assert len(expected) >= 4  # two arms, two seeds
    assert [{key: row[key] for key in expected[0]} for row in csv_rows.read(curves)] == expected
