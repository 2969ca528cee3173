"""The benchmark of an island's cost: its arithmetic, and a short run on the loopback."""

import pathlib

import pytest

from benchmarks import islands_size


def test_figures_leave_out_the_warm_up():
    warm_up = [(0.9, 0, 0.0, 0.0, 0), (0.4, 4, 10.0, 50.0, 0)]
    measured = [(0.01 * (1 + i), 5 + i, 20.0 + 2 * i, 60.0 + 0.25 * i, 1_000_000 * i) for i in range(3)]
    found = {"model": 400, "memory": 100, "step": 0.1, "calls": warm_up + measured}
    shown = islands_size.figures(found, "8mbit")
    assert list(shown.values()) == ["0.25", "0.900 s", "0.020 s", "0.400 s", "0.250 s", "0.100 s", "0.50"]


@pytest.mark.tools
def test_a_newcomer_gets_the_parameters_and_both_moments(capsys, monkeypatch):
    monkeypatch.chdir(pathlib.Path(__file__).parents[3])
    islands_size.main(["--layers=1", "--steps=5", "--step_seconds=0.2"])
    parameters = 576 * (2 * 576 + 2 * 192 + 3 * 1536 + 49152 // 30)
    assert f"The join of {3 * 4 * parameters / 1e6:.0f} MB took" in capsys.readouterr().out
