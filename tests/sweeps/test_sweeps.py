"""Sweeps and their reports: on a stand-in for the trainer whose scores are known, and on the trainer."""

import csv
import fcntl
import html
import json
import os
import pathlib
import re
import shlex
import signal
import subprocess
import sys
import time

import numpy as np
import pytest
from scipy import stats

from crossover_jax.__main__ import main
from crossover_jax.sweeps import page, runner, slots
from crossover_jax.sweeps.plan import read_sweep
from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.files.workdir import all_rows
from tests.sweeps import stand_in_train
from tests.trainer.helpers import drop_timings

ROOT = pathlib.Path(__file__).parents[2]
GRID = "--grid=algorithm=allreduce,sgp"
TASK = """
import numpy as np
from crossover_jax.trainer import Loss, Task, Variables

def make():
    x = np.random.default_rng(0).normal(size=(96, 3)).astype(np.float32)
    init = lambda key: Variables({"w": np.zeros(3, np.float32)})
    loss = lambda variables, batch, **_: Loss((batch["x"] @ variables.params["w"] - batch["x"][:, 0]) ** 2)
    return Task(init=init, loss=loss, train_data={"x": x[:64]}, eval_data={"x": x[64:]})
"""


@pytest.fixture
def sweep(tmp_path, monkeypatch):
    """Runs the command with the stand-in, and returns its exit code."""
    monkeypatch.setattr(runner, "TRAIN", stand_in_train.PROGRAM)
    monkeypatch.setattr(runner, "_with_guard", lambda program: program)  # which would import JAX for each cell
    monkeypatch.setattr(runner, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(page, "_figures", lambda *_: [])  # drawing takes longer than these sweeps
    return lambda *flags: main(["sweep", f"--workdir={tmp_path}", "--jobs=2", *flags])


def starts(workdir):
    return [json.loads(line) for path in workdir.glob("*/starts") for line in path.read_text().splitlines()]


def table(workdir):
    with open(workdir / "report.csv") as file:
        return {row["arm"]: row for row in csv.DictReader(file)}


def test_means_and_paired_differences_are_scipys_and_more_seeds_train_only_those(sweep, tmp_path, capsys):
    assert sweep(GRID, "--seeds=2") == 0
    assert capsys.readouterr().out.count("is only a stand-in") == 1
    assert sweep(GRID, "--seeds=3") == 0
    assert len(starts(tmp_path)) == 6
    seeds = np.arange(3)
    allreduce = (81 + seeds) / 100
    sgp = allreduce - 0.03 * (seeds**2 + 1)
    row = table(tmp_path)["sgp"]
    for column, test in [
        ("accuracy", stats.ttest_1samp(sgp, 0)),
        ("accuracy_difference", stats.ttest_rel(sgp, allreduce)),
    ]:
        mean, half = float(row[column]), float(row[f"{column}_ci95"])
        assert (mean - half, mean + half) == pytest.approx(tuple(test.confidence_interval()))
    assert float(row["megabytes_sent"]) == 2
    text = (tmp_path / "report.html").read_text()
    assert "<td>74.00 ± 13.14</td><td>-8.00 ± 15.51</td><td>allreduce</td>" in text
    assert len((tmp_path / "report-curves.csv").read_text().splitlines()) == 1 + 6 * 2


def test_a_failed_cell_is_tried_again_and_a_diverged_one_is_a_result(sweep, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("FAILING", "allreduce")
    monkeypatch.setenv("DIVERGING", "sgp 1")
    assert sweep(GRID, "--seeds=2") == 1
    printed = capsys.readouterr().out
    assert "allreduce, seed 1 FAILED: the disk is full" in printed
    assert "leaves out seeds that have diverged, and so flatters the arm: sgp." in printed
    assert [(row["finished"], row["failed"], row["diverged"]) for row in table(tmp_path).values()] == [
        ("0", "2", "0"),
        ("1", "0", "1"),
    ]
    monkeypatch.delenv("FAILING")
    assert sweep(GRID, "--seeds=2") == 0
    assert sorted(start["algorithm"] for start in starts(tmp_path)) == ["allreduce"] * 4 + ["sgp"] * 2
    row = table(tmp_path)["sgp"]
    assert (float(row["accuracy_difference"]), row["accuracy_difference_ci95"]) == (pytest.approx(-0.03), "")


def test_a_cell_that_is_killed_without_a_word_has_failed(sweep, tmp_path, monkeypatch):
    monkeypatch.setenv("KILLED", "crossover")
    assert sweep("--seeds=1") == 1
    assert table(tmp_path)["all"]["failed"] == "1"
    assert "the process ended with the code -9" in (tmp_path / "report.html").read_text()


def test_final_cells_take_the_best_rate_that_has_not_diverged(sweep, tmp_path, capsys):
    assert sweep("--tune=1,2,4", "--seeds=1") == 0
    cells = {
        (start["seed"], start["schedule.learning_rate"], "dataset.eval_split" in start) for start in starts(tmp_path)
    }
    assert cells == {("1000", "1.0", True), ("1000", "2.0", True), ("1000", "4.0", True), ("0", "2.0", False)}
    assert "<td>80.00</td><td>81.00</td><td>diverged</td><td>2</td>" in (tmp_path / "report.html").read_text()
    assert "add" not in capsys.readouterr().out
    assert sweep("--tune=1,2", "--seeds=1") == 0
    assert "Best at the highest learning rate" in capsys.readouterr().out
    assert sweep("--tune=4,8", "--seeds=1") == 0
    assert "Diverged at every learning rate" in capsys.readouterr().out


def test_cells_that_a_scheduler_trains_are_reported_while_others_are_missing(sweep, tmp_path, capsys):
    assert sweep(GRID, "--seeds=2", "--commands") == 0
    commands = capsys.readouterr().out.splitlines()
    assert main(["report", str(tmp_path)]) == 0
    assert capsys.readouterr().out.count("0, 2 missing") == 2
    for command in commands[:3]:
        words = shlex.split(command)[2:]
        pathlib.Path(words[-1].removeprefix("--workdir=")).mkdir(parents=True)
        subprocess.run([*stand_in_train.COMMAND, *words], check=True, stdout=subprocess.DEVNULL)
    assert main(["report", str(tmp_path)]) == 0
    assert re.search(r"sgp +1, 1 missing +78.00 +-3.00 +allreduce", capsys.readouterr().out)
    assert sweep(GRID, "--seeds=2", "--commands") == 0
    assert capsys.readouterr().out.splitlines() == commands[3:]


def test_printing_commands_leaves_the_results_until_their_cells_can_replace_them(sweep, tmp_path, capsys):
    assert sweep(GRID, "--seeds=1") == 0
    before = table(tmp_path)
    for flags, num_cells in [(["--grid=algorithm=sgp"], 0), ([GRID, "--tune=1,2"], 4), ([], 2)]:
        capsys.readouterr()
        assert sweep(*flags, "--commands", *(["--seeds=1"] if flags else [])) == 0
        commands = capsys.readouterr().out.splitlines()
        assert len(commands) == num_cells
        assert main(["report", str(tmp_path)]) == 0
        assert table(tmp_path) == before
        assert (f"still lacks {num_cells} cell" in capsys.readouterr().out) == bool(commands)
        for command in commands:
            words = shlex.split(command)[2:]
            pathlib.Path(words[-1].removeprefix("--workdir=")).mkdir(parents=True)
            subprocess.run([*stand_in_train.COMMAND, *words], check=True, stdout=subprocess.DEVNULL)
    assert main(["report", str(tmp_path)]) == 0
    assert [(row["tuned_learning_rate"], row["finished"]) for row in table(tmp_path).values()] == [("2.0", "1")] * 2


def test_a_workdir_and_more_seeds_extend_the_stored_sweep(sweep, tmp_path):
    assert sweep(GRID, "--grid=num_workers=2,4", "--model=mlp", "--seeds=7,5") == 0
    baselines = {name: row["baseline"] for name, row in table(tmp_path).items()}
    assert sweep("--seeds=3") == 0
    assert sorted((start["seed"], start["model.name"]) for start in starts(tmp_path)) == sorted(
        [("5", "mlp"), ("7", "mlp"), ("8", "mlp")] * 4
    )
    assert {name: row["baseline"] for name, row in table(tmp_path).items()} == baselines


def test_one_more_algorithm_or_axis_finds_the_cells_without_a_workdir(sweep, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert main(["sweep", GRID, "--config.num_workers=2", "--seeds=1"]) == 0
    assert main(["sweep", f"{GRID},crossover", "--grid=num_workers=2", "--seeds=1"]) == 0
    (workdir,) = (tmp_path / "runs").iterdir()
    assert sorted(start["algorithm"] for start in starts(workdir)) == ["allreduce", "crossover", "sgp"]
    assert main(["sweep", GRID, "--config.num_workers=4", "--seeds=1", "--commands"]) == 0
    assert len(list((tmp_path / "runs").iterdir())) == 2


def test_a_cell_that_another_process_trains_is_awaited(sweep, tmp_path, capsys):
    sweep("--seeds=1", "--commands")
    (cell,) = read_sweep(tmp_path).missing_cells()
    cell.workdir.mkdir(parents=True)
    with open(cell.log, "w") as log:
        fcntl.flock(log, fcntl.LOCK_EX)
        words = [*stand_in_train.COMMAND, *cell.flags, f"--workdir={cell.workdir}"]
        other = subprocess.Popen(["sh", "-c", f"read line; {shlex.join(words)}"], stdin=subprocess.PIPE, stdout=log)
    with other, pytest.MonkeyPatch.context() as patch:
        patch.setattr(runner.time, "sleep", lambda _: other.stdin.close())  # it goes on once the sweep waits
        assert sweep("--seeds=1") == 0
    assert "which another process trains" in capsys.readouterr().out
    assert len(starts(tmp_path)) == 1


def test_each_cell_has_one_of_the_visible_gpus(sweep, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(slots, "_find_devices", lambda: ("gpu", 2))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "5,7")
    assert sweep("--seeds=2", "--jobs=8") == 0
    assert sorted(start["gpu"] for start in starts(tmp_path)) == ["5", "7"]
    assert sweep("--seeds=1", "--config.simulate=no", "--jobs=2") == 2
    assert "`--jobs` must be 1 where a cell takes all GPUs" in capsys.readouterr().err
    assert sweep("--seeds=1", "--config.simulate=no", "--jobs=1") == 0
    assert [start["gpu"] for start in starts(tmp_path) if start["simulate"] == "no"] == ["5,7"]


def test_the_report_draws_each_workers_classes(sweep, tmp_path):
    sweep(GRID, "--seeds=1")
    for cell in tmp_path.glob("*/seed0"):
        (cell / "partition.json").write_text(json.dumps({"classes": ["<a>", "b"], "counts": [[3, 1], [0, 2]]}))
    assert main(["report", str(tmp_path)]) == 0
    bars = re.findall(r'height="([\d.]+)" fill="hsl[^>]*><title>(.*?)<', (tmp_path / "report.html").read_text())
    assert bars == [
        ("75.00", "worker 0 has 3 of class &lt;a&gt;"),
        ("25.00", "worker 0 has 1 of class b"),
        ("50.00", "worker 1 has 2 of class b"),
    ]


OVERSHOOTING = """
import numpy as np
from crossover_jax.trainer import Task

def make():
    loss = lambda variables, batch, **_: (variables.params.sum() - batch) ** 2
    data = {"train_data": np.ones(16, np.float32), "eval_data": np.full(8, 0.6, np.float32)}
    return Task(init=lambda key: np.zeros(1, np.float32), loss=loss, **data)
"""


def test_with_early_stopping_the_best_models_are_tuned_and_compared(tmp_path, monkeypatch, capsys):
    """Training pulls the weight from 0 to 1, and the held-out data want 0.6. The higher rate meets that at once."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "task.py").write_text(OVERSHOOTING)
    flags = "--task=task.py:make --optimizer=sgd --config.sgd.momentum=0 --config.num_workers=1 --config.batch_size=16"
    flags += " --config.epochs=40 --config.schedule.warmup=0 --config.schedule.decay=constant --config.early_stopping=2"
    assert main(["sweep", *flags.split(), "--tune=0.1,0.3,1e20", "--seeds=1", "--jobs=1", "--workdir=a"]) == 0
    stored = read_sweep(tmp_path / "a")
    (arm,) = stored.plan.arms
    *finished, (diverged,) = stored.tuning_cells(arm).values()
    assert diverged.status()["outcome"] == "diverged"
    slow, fast = ([row["eval/mean/loss"] for row in cell.rows()] for (cell,) in finished)
    assert min(fast) < 1e-6 < min(slow) < slow[-1] < fast[-1]
    row = table(tmp_path / "a")["all"]
    assert (row["tuned_learning_rate"], float(row["loss"])) == ("0.3", min(fast))
    (cell,) = stored.final_cells(arm).values()
    assert [line.split()[1] for line in cell.printed_lines() if line.startswith("  crossover-jax")] == [
        "eval",
        "report",
        "export",
    ]
    assert "seed 0: loss 0.0000" in capsys.readouterr().out
    text = (tmp_path / "a/report.html").read_text()
    assert "kept step" in text
    assert f"<td>{min(slow):.2e}</td>" in text

    plan = json.loads((tmp_path / "a/sweep.json").read_text())
    (tmp_path / "a/sweep.json").write_text(json.dumps(plan | {"tunes_by_last_score": True}))  # up to version 0.13
    assert read_sweep(tmp_path / "a").chosen_rate(arm) == 0.3
    assert main(["report", "a"]) == 0


@pytest.mark.slow
def test_a_task_is_trained_and_the_trainer_tells_a_divergence(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "task.py").write_text(TASK)
    flags = "--task=task.py:make --optimizer=sgd --config.steps=6 --config.batch_size=16 --config.checkpoint.every=None"
    assert main(["sweep", *flags.split(), "--grid=schedule.learning_rate=0.1,1e20", "--seeds=1", "--workdir=a"]) == 0
    good, bad = table(tmp_path / "a").values()
    assert float(good["loss"]) < 0.5  # the task begins at 1
    assert (bad["finished"], bad["diverged"]) == ("0", "1")
    assert [row["step"] for row in csv_rows.read(tmp_path / "a/report-curves.csv")] == [1, 2, 3, 4, 5, 6]
    assert (tmp_path / "a/report.pdf").read_bytes().startswith(b"%PDF")


@pytest.mark.slow
@pytest.mark.parametrize("edited", ["task.py", "level.py"])
def test_a_file_that_is_edited_between_two_cells_is_in_no_mean(edited, tmp_path, monkeypatch, capsys):
    def train_cells(*arguments):
        for ending in real_train_cells(*arguments):
            (tmp_path / edited).write_text(texts[edited].replace("= 1", "= 100"))
            yield ending

    monkeypatch.chdir(tmp_path)
    constant = TASK.replace("** 2)", "* 0 + FACTOR * level.LEVEL)")
    texts = {"task.py": f"import level\nFACTOR = 1\n{constant}", "level.py": "LEVEL = 1"}
    words = ["sweep", "--task=task.py:make", "--config.steps=2", "--seeds=2", "--jobs=1", "--workdir=a"]
    real_train_cells = runner.train_cells
    for runs_cells, code, num_finished in [(train_cells, 1, "1"), (real_train_cells, 0, "2")]:
        for name, text in texts.items():
            (tmp_path / name).write_text(text)
        monkeypatch.setattr(runner, "train_cells", runs_cells)
        assert main(words) == code
        assert (f"seed 1 FAILED: {edited} must stay" in capsys.readouterr().out) == bool(code)
        assert (table(tmp_path / "a")["all"]["loss"], table(tmp_path / "a")["all"]["finished"]) == ("1.0", num_finished)


@pytest.mark.slow
@pytest.mark.parametrize(("number", "checkpoints"), [(signal.SIGKILL, "None"), (signal.SIGTERM, "100")])
def test_a_killed_sweep_ends_with_the_cells_of_the_commands_on_its_page(number, checkpoints, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "task.py").write_text(TASK)
    flags = (
        "--task=task.py:make --config.steps=400 --config.batch_size=16 --config.num_workers=4 --config.eval_every=25"
    )
    words = ["sweep", *flags.split(), f"--config.checkpoint.every={checkpoints}", "--seeds=1", "--workdir=a"]
    program = [sys.executable, "-m", "crossover_jax"]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    with subprocess.Popen([*program, *words], env=environment) as process:
        while not any(path.stat().st_size for path in tmp_path.glob("a/*/seed0/metrics.jsonl")):
            assert process.poll() is None
            time.sleep(0.01)
        if number == signal.SIGKILL:  # as by a power cut, the cell too
            os.killpg(int(subprocess.check_output(["pgrep", "-P", str(process.pid)])), number)
        process.send_signal(number)
    (cell,) = read_sweep(tmp_path / "a").missing_cells()
    assert main(words) == 0
    (command,) = re.findall("<code>crossover-jax (.*?)</code>", (tmp_path / "a/report.html").read_text())
    subprocess.run([*program, *shlex.split(html.unescape(command)), "--workdir=b"], env=environment, check=True)
    rows = list(all_rows(tmp_path / "b"))
    assert drop_timings(cell.rows()) == drop_timings(rows)
    assert float(table(tmp_path / "a")["all"]["loss"]) == rows[-1]["eval/mean/loss"]
