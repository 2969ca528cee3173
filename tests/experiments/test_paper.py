"""`make paper`: its plan on a stand-in for the trainer whose scores are known, and a tiny form on the trainer."""

import html
import re
import shlex
import subprocess
import sys

import jax
import numpy as np
import optax
import pytest

from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.settings.checks import check_settings
from crossover_jax.trainer.sweep import runner, slots
from experiments.paper import arms, candidates, claims, gap, plots, tables, training
from experiments.paper.__main__ import main
from experiments.studies.study import FINAL, RESULTS, TUNING, Run, missing_runs, run_config
from tests.trainer.helpers import read_rows
from tests.trainer.sweep import stand_in_train

TINY = arms.PROBLEMS["fashion_mnist"]._replace(
    model_options={"stem_stride": 2, "width": 2},
    epochs=1.0,
    batch_sizes=(16, 32),
    micro_batch_size=16,
    learning_rates=(1.0, 2.0),
    workers=(2, 4),
    final_splits=("train[:64]", "test[:50]"),
    seeds=2,
    closes_gap=False,
)


@pytest.fixture
def study(tmp_path, data_dir, monkeypatch):
    """Runs the command with the stand-in, and returns its exit code and all rows."""
    monkeypatch.setitem(arms.PROBLEMS, "fashion_mnist", TINY)
    monkeypatch.setattr(runner, "TRAIN", stand_in_train.PROGRAM)
    monkeypatch.setattr(runner, "POLL_SECONDS", 0.02)

    def run(*flags):
        code = main([f"--out={tmp_path}", f"--results={tmp_path / 'rows.csv'}", f"--data_dir={data_dir}", *flags])
        return code, csv_rows.read(tmp_path / "rows.csv")

    return run


@pytest.mark.parametrize("dataset", arms.PROBLEMS)
def test_all_arms_have_the_paper_s_optimizer_and_one_batch_for_batch_norm(dataset):
    study = arms.make_study(arms.PROBLEMS[dataset]._replace(closes_gap=False))
    for arm in study.arms:
        config = run_config(study, Run(arm, FINAL, 1.0, 0))
        check_settings(config)
        assert (config.optimizer, config.lars.momentum, config.schedule.warmup) == ("lars", 0.96, 0.4)
        parts = config.num_workers * config.micro_batches * config.model.options.bn_groups
        assert config.batch_size / parts == (16 if dataset == "fashion_mnist" else 32)


def test_a_study_resumes_after_a_failure_tunes_without_the_test_set_and_judges(study, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("FAILING", "sgp")
    code, first_rows = study()
    assert code == 1
    assert "the disk is full" in capsys.readouterr().err
    monkeypatch.delenv("FAILING")
    code, rows = study()
    assert code == 0
    assert rows[: len(first_rows)] == first_rows != []
    assert len({row["flags"] for row in rows}) == len(rows) == 8 * 3 + 12 * 2
    for row in rows:
        assert ("=test" in row["flags"]) == (row["stage"] == FINAL) == (row["seed"] < 2)
        assert (row["accuracy"] == "") == (row["learning_rate"] == 4)
        assert row["stage"] == TUNING or row["learning_rate"] == 2
    page = (tmp_path / "index.html").read_text()
    assert "4 workers, Crossover-SGD beats SGP</td><td>holds: +4.00 ± 0.00</td><td>holds: +8.00 ± 0.00" in page
    assert "beats AllReduce</td><td>fails: -1.00" in page
    assert "Segments help</td><td>undecided" in page
    _, of_mean, of_paper = plots.draw_workers(TINY, rows).axes
    assert [list(bars[0].get_ydata()) for bars in of_mean.containers] == [
        [82.5] * 2,
        [80.5, 78.5],
        [76.5, 70.5],
        [80.5] * 2,
    ]
    assert of_paper.lines[1].get_ydata()[-1] == 74.0555

    monkeypatch.setattr(slots, "_find_devices", pytest.fail)
    monkeypatch.setattr("experiments.paper.page.page_of", lambda *_: "")  # the same rows have just been drawn
    assert study() == (0, rows)
    monkeypatch.setitem(arms.PROBLEMS, "fashion_mnist", TINY._replace(epochs=3.0))
    assert study() == (1, rows)
    assert "--config.epochs=3.0" in capsys.readouterr().err


def test_the_stored_study_is_complete_and_only_its_final_runs_read_the_test_set():
    problem = arms.PROBLEMS["fashion_mnist"]
    study = arms.make_study(problem)
    rows = training.stored_rows(problem, study, RESULTS / "resnet_fashion_mnist.csv")
    assert missing_runs(study, rows) == []
    assert all(("=test" in row["flags"]) == (row["stage"] == FINAL) == (row["seed"] < 5) for row in rows)


def test_the_remedy_is_paired_with_allreduce_in_points_and_in_percent_of_the_loss():
    scores = {gap.BASELINE: [(90, 0.4), (88, 0.5), (70, 0.9)], gap.WINNER: [(89.5, 0.404), (87.5, 0.505)]}
    rows = [
        Run(arm, FINAL, 2.0, seed)._asdict() | {"accuracy": accuracy, "workers_accuracy": accuracy, "loss": loss}
        for arm, runs in scores.items()
        for seed, (accuracy, loss) in enumerate(runs)
    ]
    assert tables.remedy(rows)[1:] == [["multi_gossip", "2", "2", "-0.50 ± 0.00", "-0.50 ± 0.00", "+1.00 ± 0.00"]]


def test_quasi_global_momentum_follows_the_mixed_parameters():
    algorithm = candidates.quasi_global(optax.sgd(0.5, momentum=0.9), 2, decay=0.9)
    params = np.array([[0.0, 2.0], [4.0, 6.0]], np.float32)
    grads = np.array([[1.0, 1.0], [3.0, -1.0]], np.float32)
    update = jax.vmap(lambda g, x: algorithm.update(g, algorithm.init(x), x, 0), axis_name="worker")
    mixed, state = update(grads, params)
    np.testing.assert_allclose(mixed, [[1, 4], [1, 4]])
    np.testing.assert_allclose(state[0].trace, 0.1 * (params - mixed) / 0.5, rtol=1e-5)


@pytest.mark.slow
def test_a_study_without_rows_is_drawn_as_not_run(study, capsys):
    assert study("--draw", "--quick") == (0, [])
    assert capsys.readouterr().out.count("not run") == 2 * len(claims.claims_of(TINY))


def test_the_quick_form_trains_each_arm_once_without_the_test_set(study, tmp_path, monkeypatch):
    monkeypatch.setitem(arms.PROBLEMS, "fashion_mnist", TINY._replace(closes_gap=True))
    code, rows = study("--quick")
    assert (code, len({row["arm"] for row in rows}), len(rows)) == (0, 12, 12)
    assert not any("=test" in row["flags"] for row in rows)
    assert "not run" not in (tmp_path / "index.html").read_text()


def train_one_arm(tmp_path, data_dir, rate):
    problem = TINY._replace(learning_rates=(rate,), seeds=1)
    study = arms.make_study(problem)
    name = problem.arm("crossover", batch_size=32)
    results = tmp_path / "rows.csv"
    one_arm = study._replace(arms={name: study.arms[name]})
    training.train_missing(
        problem, one_arm, slots.slots_of_machine(), results=results, folder=tmp_path, data_dir=data_dir
    )
    (row,) = csv_rows.read(results)
    return row


@pytest.mark.slow
def test_a_row_is_the_trainer_s_and_the_page_s_command_repeats_it(tmp_path, data_dir, request):
    row = train_one_arm(tmp_path, data_dir, 1.0)
    request.getfixturevalue("study")("--draw")
    (command,) = re.findall("<code>python (.*?)</code>", (tmp_path / "index.html").read_text())
    workdir = tmp_path / "again"
    folders = [f"--workdir={workdir}", f"--config.dataset.data_dir={data_dir}"]
    subprocess.run([sys.executable, *shlex.split(html.unescape(command)), *folders], cwd=arms.ROOT, check=True)
    last = read_rows(workdir)[-1]
    assert last["step"] == 2
    assert row["loss"] == pytest.approx(last["eval/mean/loss"], rel=1e-4)
    assert row["workers_accuracy"] == pytest.approx(100 * last["eval/workers/accuracy"])


@pytest.mark.slow
def test_a_run_that_the_trainer_ends_as_diverged_is_a_result(tmp_path, data_dir):
    assert train_one_arm(tmp_path, data_dir, 1e30)["accuracy"] == ""
