"""The figure that compares arms, and the formats of a report."""

import csv
import json
import pathlib
import re
import xml.etree.ElementTree as ET

import matplotlib.image
import numpy as np
import pytest
from scipy import stats

from crossover_jax.__main__ import main
from crossover_jax.trainer.core.algorithms import ALGORITHMS
from crossover_jax.trainer.reporting import comparison, report_page
from crossover_jax.trainer.reporting.colours import ALGORITHM_COLOURS, COLOURS

STEPS = np.arange(1, 21)


def series(name, accuracies, megabytes_per_step=1):
    def row(step, accuracy):
        return {
            "step": step,
            "megabytes_exchanged": megabytes_per_step * step,
            "accuracy": accuracy,
            "loss": 1 - accuracy,
        }

    return comparison.Series(name, [list(map(row, STEPS, of_seed)) for of_seed in accuracies])


def test_axes_follow_the_means_and_the_last_step_has_students_interval():
    accuracies = np.array([np.linspace(0.5, 0.999, 20), np.linspace(0.9, 0.97, 20)])
    figure = comparison.draw([series("a", accuracies), series("b", accuracies, 0.01)], ["accuracy", "loss"])
    by_step, by_bytes, last, loss, *_ = figure.axes
    np.testing.assert_allclose(by_step.lines[0].get_xydata().T, [STEPS, 100 * accuracies.mean(0)])
    band = by_step.collections[0].get_paths()[0].vertices[:, 1]
    assert (band.min(), band.max()) == pytest.approx((50, 99.9))
    assert 67 < by_step.get_ylim()[0] < 70
    assert 98.45 < by_step.get_ylim()[1] <= 100
    assert loss.get_ylim()[0] >= 0
    assert by_bytes.get_xscale() == "log"
    expected = stats.ttest_1samp(100 * accuracies[:, -1], 0).confidence_interval()
    np.testing.assert_allclose(last.collections[0].get_segments()[0][:, 1], expected)
    assert 96 < last.get_ylim()[0] < last.get_ylim()[1] <= 100
    assert "lowest to the highest seed" in figure.get_supxlabel()


def test_equal_curves_differ_in_marker_and_dashes_and_runs_have_the_same_colours_on_their_page():
    group = [series(str(index), [np.linspace(0.5, 0.9, 20)]) for index in range(8)]
    lines = comparison.draw(group, ["accuracy"]).axes[0].lines
    assert len({line.get_marker() for line in lines}) == len({repr(line._unscaled_dash_pattern) for line in lines}) == 8
    assert re.findall(r"--c\d: (#\w+)", report_page.document("", []))[:8] == [line.get_color() for line in lines]


@pytest.mark.parametrize("names", [["allreduce", "diloco"], ["diloco", "sgp", "allreduce"]], ids=str)
def test_an_algorithm_has_its_colour_in_any_company(names):
    group = [series(name, [np.linspace(0.5, 0.9, 20)])._replace(algorithm=name) for name in names]
    runs = [report_page.Run(name, [], {"algorithm": name}, None) for name in names]
    expected = [ALGORITHM_COLOURS[name] for name in names]
    assert [line.get_color() for line in comparison.draw(group, ["accuracy"]).axes[0].lines] == expected
    assert [COLOURS[index] for index, _ in report_page.with_colours(runs)] == expected
    assert ALGORITHM_COLOURS.keys() == ALGORITHMS.keys()


@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_a_metric_that_is_not_finite_leaves_the_others_their_axes(value):
    by_step, *_ = comparison.draw([series("a", np.full((2, 20), value))], ["accuracy"]).axes
    assert by_step.get_xlim() == pytest.approx((0, 20.8))


def write_run(folder, accuracy):
    folder.mkdir(parents=True)
    common = {"epoch": 1, "wire_bytes_per_step": 1e6, "examples_per_second": 1, "consensus_distance": 0}
    rows = [common | {"step": step, "eval/mean/accuracy": accuracy, "eval/mean/loss": 1 / step} for step in (1, 2)]
    rows[-1] |= {"sent_bytes/exchange": 2e6, "sent_bytes/total": 5e6}
    (folder / "metrics.jsonl").write_text("\n".join(map(json.dumps, rows)))
    (folder / "config.json").write_text("{}")
    (folder / "status.json").write_text(json.dumps({"outcome": "finished", "best": "accuracy"}))


def report_in_every_format(folders, capsys):
    """Write into the current folder, which must be empty, and return the rows of the CSV."""
    names = ["a.csv", "a.pdf", "a.png", "a.svg", "a.tex"]
    assert [main(["report", *folders, f"--out={name}"]) for name in [*names, "a.docx"]] == [0] * 5 + [2]
    assert "must end with one of .html, .pdf" in capsys.readouterr().err
    assert sorted(path.name for path in pathlib.Path().iterdir()) == names
    assert pathlib.Path("a.pdf").read_bytes().startswith(b"%PDF")
    assert matplotlib.image.imread("a.png").shape[1] == 7 * 300
    assert ET.parse("a.svg").getroot().tag.endswith("svg")
    with open("a.csv") as file:
        return list(csv.reader(file))


def test_the_suffix_chooses_the_format(tmp_path, tmp_path_factory, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path_factory.mktemp("reports"))
    runs = [tmp_path / name / "seed0" for name in ("d_psgd", "sgp")]
    for run, accuracy in zip(runs, (0.875, 0.9), strict=True):
        write_run(run, accuracy)
    assert ["accuracy, averaged model", "0.8750", "0.9000"] in report_in_every_format(list(map(str, runs)), capsys)
    assert r"accuracy, averaged model & 0.8750 & 0.9000 \\" in pathlib.Path("a.tex").read_text()
