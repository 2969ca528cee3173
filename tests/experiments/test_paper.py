"""`make paper`: on a stand-in for the trainer whose scores are known, and its stored rows."""

import html
import math
import re
import shlex
import subprocess
import sys

import pytest
from scipy import stats

from crossover_jax.sweeps import runner, slots
from crossover_jax.sweeps.arms import load_settings
from crossover_jax.sweeps.grid import read_grid
from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.settings.checks import check_settings
from experiments.paper import claims, plots, studies
from experiments.paper.__main__ import main
from experiments.paper.studies import FINAL, RESULTS, ROOT, STUDIES, TUNING, grid_of, select
from tests.sweeps import stand_in_train
from tests.trainer.helpers import read_rows

STORED = RESULTS / "paper_fashion_mnist.csv"


@pytest.fixture
def make_paper(tmp_path, data_dir, monkeypatch):
    """Runs the command with the stand-in, and returns its exit code and all rows."""

    def small_grid(path):
        grid = read_grid(path)
        grid.rates, grid.num_tuning_seeds, grid.num_seeds = [1.0, 2.0, 4.0], 1, 2
        for settings in grid.arms.values():
            settings["num_workers"] = "4" if settings.get("num_workers") == "64" else "2"
        return grid

    monkeypatch.setattr(studies, "read_grid", small_grid)
    monkeypatch.setattr(runner, "TRAIN", stand_in_train.PROGRAM)
    monkeypatch.setattr(runner, "POLL_SECONDS", 0.02)

    def run(*flags):
        code = main([f"--out={tmp_path}", f"--results={tmp_path / 'rows.csv'}", f"--data_dir={data_dir}", *flags])
        return code, csv_rows.read(tmp_path / "rows.csv")

    return run


@pytest.mark.parametrize(("dataset", "num_images"), [("fashion_mnist", 8), ("cifar10", 40), ("imagenet2012", 32)])
def test_all_arms_have_the_paper_s_optimizer_and_one_batch_for_batch_norm(dataset, num_images, monkeypatch):
    monkeypatch.chdir(ROOT)
    for grid in (grid_of(study, dataset) for study in STUDIES):
        for settings in grid.arms.values():
            config = load_settings(grid.base, grid.shared | settings)
            check_settings(config)
            assert (config.dataset.name, config.epochs) == (dataset, 90)
            assert (config.optimizer, config.lars.momentum, config.schedule.warmup) == ("lars", 0.96, 0.4)
            num_parts = config.num_workers * config.micro_batches * config.model.options.bn_groups
            assert config.batch_size / num_parts == num_images


def test_the_studies_resume_after_a_failure_and_are_tuned_and_judged(make_paper, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("FAILING", "crossover")
    code, first_rows = make_paper()
    assert code == 1
    assert "the disk is full" in capsys.readouterr().err
    monkeypatch.delenv("FAILING")
    code, rows = make_paper()
    assert code == 0
    assert rows[: len(first_rows)] == first_rows != []
    for row in rows:
        assert ("eval_split=train" in row["flags"]) == (row["stage"] == TUNING) == (row["seed"] == 1000)
        assert (row["accuracy"] == "") == (row["learning_rate"] == 4)
        assert row["stage"] == TUNING or row["learning_rate"] == 2
    page = (tmp_path / "index.html").read_text()
    assert "beats AllReduce</td><td>not reproduced at this size: -2.00 ± 0.00" in page
    assert "beats Crossover-SGD</td><td>reproduced: +4.00 ± 0.00" in page
    assert "in accuracy, reproduced: +8.00 ± 0.00" in page
    assert claims.worker_tables(rows)[1][-1] == ["hierarchy", "2", "2", "1", "80.50", "-2.00 ± 0.00", "+10.00 ± 0.00"]
    ours, theirs = plots.draw_workers(rows).axes
    points = [list(bars[0].get_ydata()) for bars in ours.containers]
    assert points == [[0, 0, 0], [-6, -6, -12], [-2, -2, -4], [-2, -4], [-2, -2]]
    assert theirs.lines[2].get_ydata()[-1] == pytest.approx(74.0555 - 75.619)

    monkeypatch.setattr(slots, "_find_devices", pytest.fail)
    monkeypatch.setattr("experiments.paper.page.write_page", lambda *_: None)  # the same rows have just been drawn
    assert make_paper() == (0, rows)
    for flag, difference in (("--quick", "epochs"), ("--dataset=cifar10", "--config")):
        assert make_paper(flag) == (1, rows)
        assert f"differs in {difference}" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("differences", "word"),
    [
        ((0.5, 0.6, 0.7), "reproduced"),
        ((-0.5, -0.6, -0.7), "not reproduced at this size"),
        ((-0.1, 0, 0.1), "no difference"),
        ((-1, 0, 1), "not significant"),
        ((1, 1, math.nan), "no verdict"),
        ((1,), "no verdict"),
    ],
)
def test_a_verdict_compares_the_interval_with_zero_and_with_the_paper_s_lead(differences, word):
    assert claims.verdict(dict(enumerate(differences)), dict.fromkeys(range(3), 0), lead=1).startswith(word)


@pytest.mark.parametrize("study", STUDIES)
def test_a_stored_study_has_its_seeds_at_the_best_of_equal_rates_which_is_at_no_end(study):
    grids = {name: grid_of(name, "fashion_mnist") for name in STUDIES}
    rows, grid = studies.read_rows(STORED, grids), grids[study]
    for arm in grid.arms:
        tuning, final = (select(rows, study=study, arm=arm, stage=stage) for stage in (TUNING, FINAL))
        assert sorted(row["learning_rate"] for row in tuning) == sorted(grid.rates * grid.num_tuning_seeds)
        assert all("eval_split=train[-10000:]" in row["flags"] for row in tuning)
        curve = claims.tuning_curve(rows, study, arm)
        best = max((rate for rate in curve if math.isfinite(curve[rate])), key=curve.get)
        assert grid.rates[0] < best < grid.rates[-1]
        assert [(row["seed"], row["learning_rate"]) for row in final] == [(n, best) for n in range(grid.num_seeds)]
        assert all(row["step"] >= 700 for row in final)


def test_the_stored_verdicts_have_the_intervals_of_scipy_s_paired_test():
    rows = csv_rows.read(STORED)
    _, *lines = claims.verdict_table(rows)
    for claim, (_, verdict) in zip((claims.LARGE_BATCH, claims.MANY_WORKERS, claims.AGAINST_SGP), lines, strict=True):
        runs = select(rows, study=claim.study, stage=FINAL)
        scores = ([row["accuracy"] for row in select(runs, arm=arm)] for arm in (claim.winner, claim.loser))
        low, high = stats.ttest_rel(*scores).confidence_interval()
        assert f"{(low + high) / 2:+.2f} ± {(high - low) / 2:.2f}" in verdict


@pytest.mark.slow
def test_studies_without_rows_are_drawn_as_not_run(make_paper, capsys):
    assert make_paper("--draw") == (0, [])
    assert capsys.readouterr().out.count("not run") == 3


@pytest.mark.slow
def test_a_quick_row_is_the_trainer_s_and_the_page_s_command_repeats_it(tmp_path, real_data_dir, monkeypatch):
    monkeypatch.setattr("experiments.paper.__main__.STUDIES", ["hierarchy_16"])
    assert main([f"--out={tmp_path}", f"--data_dir={real_data_dir}", "--quick"]) == 0
    (row,) = csv_rows.read(tmp_path / "paper.csv")
    assert "eval_split=train" in row["flags"]
    (command,) = re.findall("<td>([^<]*crossover-jax train.*?)</td>", (tmp_path / "index.html").read_text())
    variable, _, *words = shlex.split(html.unescape(command))
    workdir = tmp_path / "again"
    words = ["env", variable, sys.executable, "-m", "crossover_jax", *words, f"--workdir={workdir}"]
    assert "16 x CPU" in subprocess.check_output(words, cwd=ROOT, stderr=subprocess.STDOUT, text=True)
    last = read_rows(workdir)[-1]
    assert (row["step"], last["step"]) == (16, 16)
    assert row["loss"] == pytest.approx(last["eval/mean/loss"], rel=1e-4)
