"""Which runs a study still needs, and that each run equals that of `train.py`."""

import resource

import pytest

from crossover_jax.sweeps import runner
from crossover_jax.trainer import data, train
from crossover_jax.trainer.configs import fashion_mnist, lm
from crossover_jax.trainer.files import csv_rows
from experiments import sweep
from experiments.studies import study as study_module
from experiments.studies.study import (
    FINAL,
    FIRST_TUNING_SEED,
    TUNING,
    Arm,
    Run,
    Study,
    final_rate,
    missing_runs,
    run_config,
    tuning_scores,
)
from tests.sweeps import stand_in_train
from tests.sweeps.test_sweeps import TASK
from tests.trainer.helpers import override_config

STEPS = 6
STUDY = """
from experiments.studies.study import Arm, Study
from tests.experiments.test_sweep import small_config

def get_study():
    arms = {name: Arm("all", {"algorithm": name}) for name in ("crossover", "allreduce")}
    return Study(small_config(), arms, learning_rates=(0.01, 0.02, 1e6), tuning_seeds=1, seeds=2, curve=2)
"""
STUDY_OF_TASK = """
from crossover_jax.trainer import load_config
from experiments.studies.study import Arm, Study

def get_study():
    config = load_config(task=make, steps=8, log_every=2, batch_size=16, **{"checkpoint.every": None})
    return Study(config, {"a": Arm("all", {"num_workers": 2})}, learning_rates=(0.05,), seeds=1, curve=2)
"""


def small_config():
    config = fashion_mnist.get_config()
    config.model.name, config.model.options = "mlp", {"hidden": (8,), "dropout": 0.1}
    config.num_workers, config.batch_size, config.eval_batch_size, config.steps = 4, 64, 2000, STEPS
    return config


@pytest.fixture
def study():
    arms = {"a": Arm("p", {}), "b": Arm("p", {"num_workers": 2}), "c": Arm("q", {}), "d": Arm("p", {}, rate_of="b")}
    return Study(small_config(), arms, learning_rates=(0.1, 0.2, 0.4), tuning_seeds=2, seeds=3)


def tuned(best):
    """A function that makes the rows of tuning runs. Each arm does best at its learning rate in `best`."""

    def rows(runs):
        distance = lambda run: abs(run.learning_rate - best[run.arm])
        return [{**run._asdict(), "accuracy": 90 - distance(run)} for run in runs]

    return rows


def test_tuning_comes_first_and_an_arm_that_borrows_its_rate_is_not_tuned(study):
    runs = missing_runs(study, [])
    assert {run.stage for run in runs} == {TUNING}
    assert {run.arm for run in runs} == {"a", "b", "c"}
    assert len(runs) == len(set(runs)) == 3 * 3 * 2
    assert {run.seed for run in runs} == {FIRST_TUNING_SEED, FIRST_TUNING_SEED + 1}
    done = tuned({"a": 0.2, "b": 0.2, "c": 0.2})(runs[:5])
    assert missing_runs(study, done) == runs[5:]


def test_a_grid_is_widened_for_all_arms_of_the_problem_until_none_is_best_at_its_end(study):
    rows, best, asked = [], {"a": 0.2, "b": 1.6, "c": 0.05}, []
    while (runs := missing_runs(study, rows))[0].stage == TUNING:
        asked.append({run.learning_rate for run in runs})
        rows += tuned(best)(runs)
    rates = {name: sorted({r["learning_rate"] for r in rows if r["arm"] == name}) for name in "abc"}
    assert rates["a"] == rates["b"] == [0.1, 0.2, 0.4, 0.8, 1.6, 3.2]
    assert rates["c"] == [0.025, 0.05, 0.1, 0.2, 0.4]
    assert {(run.arm, run.learning_rate) for run in runs} == {("a", 0.2), ("b", 1.6), ("c", 0.05), ("d", 1.6)}
    assert {run.seed for run in runs} == {0, 1, 2}
    assert missing_runs(study, rows + [{**run._asdict(), "accuracy": 1.0} for run in runs]) == []


def test_widening_ends(study):
    rows = []
    while (runs := missing_runs(study, rows))[0].stage == TUNING:
        rows += tuned({"a": 0.0, "b": 1e9, "c": 0.2})(runs)
    grid = sorted({row["learning_rate"] for row in rows if row["arm"] == "a"})
    assert (grid[0], grid[-1]) == (0.1 / 2**study_module.WIDER, 0.4 * 2**study_module.WIDER)


def test_a_run_that_diverged_counts_as_nothing_right(study):
    rows = [
        {"arm": "a", "stage": TUNING, "learning_rate": 0.1, "seed": s, "accuracy": x} for s, x in ((0, 80), (1, ""))
    ]
    assert tuning_scores(rows, "a") == {0.1: 40.0}


def test_text_is_judged_by_its_bits_per_byte():
    found = [(0.1, 0, 2.5), (0.1, 1, 2.7), (0.2, 0, 2.4), (0.2, 1, ""), (0.4, 0, 2.3), (0.4, 1, 3.0)]
    rows = [
        {"arm": "a", "stage": TUNING, "learning_rate": rate, "seed": seed, "bits_per_byte": bits, "accuracy": 50.0}
        for rate, seed, bits in found
    ]
    assert tuning_scores(rows, "a") == pytest.approx({0.1: -2.6, 0.2: -float("inf"), 0.4: -2.65})
    study = Study(small_config(), {"a": Arm("p", {})}, learning_rates=(0.1, 0.2, 0.4))
    assert final_rate(study, rows, "a") == 0.1


def test_a_single_learning_rate_is_taken_by_all_arms_and_nothing_is_tuned(study):
    runs = missing_runs(study._replace(learning_rates=(0.3,)), [])
    assert runs == [Run(arm, FINAL, 0.3, seed) for arm in "abcd" for seed in range(3)]


def test_a_study_may_take_the_learning_rates_of_the_final_runs_of_another_one(study, tmp_path, monkeypatch):
    monkeypatch.setattr(study_module, "RESULTS", tmp_path)
    borrows = study._replace(rates_of="other")
    rates = {"a": 0.2, "b": 1.6, "c": 0.05}
    runs = [Run(arm, TUNING, 0.4, 1000) for arm in "abcd"] + [
        Run(*arm, 0) for arm in zip(rates, [FINAL] * 3, rates.values(), strict=True)
    ]
    csv_rows.append(tmp_path / "other.csv", [run._asdict() for run in runs], study_module.KEY)
    with pytest.raises(ValueError, match=r"^'d' must have final runs in other\.csv, whose learning rate it takes\.$"):
        missing_runs(borrows, [])
    del borrows.arms["d"]
    assert missing_runs(borrows, []) == [Run(arm, FINAL, rates[arm], seed) for arm in "abc" for seed in range(3)]


def test_an_arm_that_was_not_tuned_has_no_learning_rate(study):
    with pytest.raises(
        ValueError, match=r"^'b' must be tuned before a run of 'd' is trained to its end: it has no row\.$"
    ):
        final_rate(study, tuned({"a": 0.2})([Run("a", TUNING, 0.2, 1000)]), "d")


@pytest.mark.slow
def test_a_study_trains_its_task_as_train_does_and_nothing_twice(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "study.py").write_text(TASK + STUDY_OF_TASK)
    argv = ["study.py", "--out=results/out.csv", "--lanes=2"]
    assert sweep.main(argv) == 0
    assert "of 1 seeds" in capsys.readouterr().out
    config = run_config(study_module.load_study(tmp_path / "study.py"), Run("a", FINAL, 0.05, 0))
    config.schedule.learning_rate = 0.05
    _, expected = train.train(config, tmp_path / "run")
    rows = csv_rows.read(tmp_path / "results/out.csv")
    assert [(row["step"], row["loss"]) for row in rows] == [(4, ""), (8, round(expected[-1]["eval/mean/loss"], 5))]
    assert [path.name for path in (tmp_path / "results").iterdir()] == ["out.csv"]
    monkeypatch.setattr(runner, "TRAIN", None)
    assert sweep.main(argv) == 0
    assert csv_rows.read(tmp_path / "results/out.csv") == rows
    assert sweep.main([*argv, "--arms=nobody"]) == 1
    assert "must be among a" in capsys.readouterr().err


def test_a_task_without_an_accuracy_is_judged_by_its_loss():
    rows = [Run("a", TUNING, rate, 0)._asdict() | {"loss": loss} for rate, loss in ((1, 0.5), (2, 0.25), (4, ""))]
    assert tuning_scores(rows, "a") == {1: -0.5, 2: -0.25, 4: -float("inf")}


@pytest.mark.parametrize("given", [None, "elsewhere"])
def test_data_are_read_where_the_study_says_unless_the_command_line_does(given, tmp_path, monkeypatch):
    path, seen = tmp_path / "study.py", []
    path.write_text(
        STUDY.replace("return Study(small_config(),", "return Study(text_config(),").replace(
            "import small_config", "import small_config, text_config"
        )
    )
    monkeypatch.setattr(sweep, "run_missing", lambda study, *_: seen.append(study.config.dataset.data_dir) or [])
    monkeypatch.setattr(sweep, "summary", lambda *_: "")
    argv = [str(path), f"--out={tmp_path / 'out.csv'}", *([f"--data_dir={given}"] if given else [])]
    assert sweep.main(argv) == 0
    assert seen == [given or "its own"]


@pytest.fixture
def on_text(tmp_path, monkeypatch):
    """A study of two texts, `a` and `b`, whose runs are those of a stand-in."""
    for name in "ab":
        (tmp_path / name).write_text(name * 999)
    config = lm.get_config()
    config.dataset.update(data_dir=str(tmp_path / "a"), sequence=8, eval_split="test")
    monkeypatch.setattr(runner, "TRAIN", stand_in_train.PROGRAM)
    monkeypatch.setattr(runner, "POLL_SECONDS", 0.01)
    return Study(config, {"x": Arm("p", {}), "y": Arm("p", {})}, learning_rates=(0.1,), seeds=2, curve=1)


def num_starts(out):
    return len((out.parent / "out.csv.runs/starts").read_text().splitlines())


def test_rows_of_other_settings_or_data_are_not_taken_for_those_of_a_study(on_text, tmp_path):
    study, out = on_text, tmp_path / "out.csv"

    def edited(**changes):
        return study._replace(config=override_config(study.config, **changes))

    sweep.run_missing(study, "study.py", out, 1)
    arms = {**study.arms, "z": Arm("p", {"steps": 9})}
    (tmp_path / "a").rename(tmp_path / "moved")
    moved = edited(dataset__data_dir=str(tmp_path / "moved"), seed=3)
    sweep.run_missing(moved._replace(arms=arms, seeds=3), "study.py", out, 1)  # the same text and more runs
    assert num_starts(out) == 9
    before = out.read_bytes()
    other_text = {"dataset__data_dir": str(tmp_path / "b")}
    others = [edited(**other_text)._replace(seeds=4), edited(**other_text, steps=9)]
    others += [moved._replace(arms={"y": Arm("p", {"num_workers": 4})})]
    for other in others:
        arm = next(iter(other.arms))
        with pytest.raises(
            ValueError, match=rf"^`--out` must hold runs of this study, but '{arm}' was trained with ot"
        ):
            sweep.run_missing(other, "study.py", out, 1)
    assert out.read_bytes() == before


def test_a_complete_study_needs_no_data(on_text, tmp_path, monkeypatch):
    study, out = on_text, tmp_path / "out.csv"
    rows = sweep.run_missing(study, "study.py", out, 1)

    def fail(*_):
        raise data.DataMissing("no text")

    monkeypatch.setattr(sweep, "digest_of_data", fail)
    assert len(sweep.run_missing(study, "study.py", out, 1)) == len(rows) == 4
    with pytest.raises(ValueError, match="trained with other settings"):
        sweep.run_missing(study._replace(config=override_config(study.config, steps=9)), "study.py", out, 1)
    with pytest.raises(data.DataMissing):
        sweep.run_missing(study._replace(seeds=3), "study.py", out, 1)


def test_a_file_from_before_that_check_stays_without(on_text, tmp_path):
    study, out = on_text, tmp_path / "out.csv"
    csv_rows.append(out, [{**Run("x", FINAL, 0.1, 0)._asdict()}], sweep.COLUMNS[:-1])
    sweep.run_missing(study, "study.py", out, 1)
    assert num_starts(out) == 3
    assert len(csv_rows.read(out)) == 4
    assert "made_with" not in out.read_text()


def test_the_summary_is_of_the_learning_rate_that_the_tuning_chose(study):
    study = study._replace(arms={"a": Arm("p", {})})
    tuning = tuned({"a": 0.2})([Run("a", TUNING, rate, 1000) for rate in (0.1, 0.2, 0.4)])
    final = [(0.2, 0, 90.0), (0.2, 1, 92.0), (0.1, 0, 80.0), (0.1, 1, 80.0), (0.1, 2, 80.0)]
    rows = [{**Run("a", FINAL, rate, seed)._asdict(), "accuracy": x} for rate, seed, x in final]
    assert sweep.summary(study, tuning + rows) == f"{'a':28} lr 0.2     91.00 ± 12.71 of 2 seeds"


def text_config():
    config = small_config()
    config.dataset.data_dir = "its own"
    return config


def test_a_row_that_a_dying_process_left_unfinished_is_none_and_spoils_no_other(tmp_path):
    path, columns = tmp_path / "rows.csv", ("arm", "accuracy", "code")
    csv_rows.append(path, [{"arm": "a", "accuracy": 0.5, "code": "abc"}], columns)
    whole = path.read_bytes()
    for torn in (b"b", b"b,0.7", b"b,0.7,ab"):
        path.write_bytes(whole + torn)
        assert csv_rows.read(path) == [{"arm": "a", "accuracy": 0.5, "code": "abc"}]
        csv_rows.append(path, [{"arm": "c", "accuracy": "", "code": "def"}], columns)
        assert [row["arm"] for row in csv_rows.read(path)] == ["a", "c"]


def test_a_file_without_a_later_column_goes_on_until_a_row_needs_it(tmp_path):
    out = tmp_path / "out.csv"
    run = Run("a", FINAL, 0.1, 0)._asdict()
    csv_rows.append(out, [{**run, "accuracy": 86.0}], (*study_module.KEY, "accuracy"))
    csv_rows.append(out, [{**run, "accuracy": 87.0}], sweep.COLUMNS)
    assert [row["accuracy"] for row in csv_rows.read(out)] == [86.0, 87.0]
    before = out.read_bytes()
    with pytest.raises(ValueError, match="bits_per_byte"):
        csv_rows.append(out, [run, {**run, "bits_per_byte": 2.0}], sweep.COLUMNS)
    assert out.read_bytes() == before


def test_an_arm_may_have_a_number_for_a_name(tmp_path):
    arms = dict.fromkeys(("8", "1e3", "nan"), Arm("p", {}))
    study = Study(small_config(), arms, learning_rates=(0.1,), seeds=1)
    runs = missing_runs(study, [])
    csv_rows.append(tmp_path / "rows.csv", [run._asdict() for run in runs], sweep.COLUMNS)
    assert [sweep.run_of(row) for row in csv_rows.read(tmp_path / "rows.csv")] == runs


def test_a_full_disk_leaves_no_part_of_a_run(tmp_path):
    path, rows = tmp_path / "rows.csv", [{"arm": "a", "step": step} for step in range(9)]
    csv_rows.append(path, rows, ("arm", "step"))
    before, limits = path.read_bytes(), resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (len(before) + 10, limits[1]))  # room for two more rows
    try:
        with pytest.raises(OSError, match="File too large"):
            csv_rows.append(path, rows, ("arm", "step"))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert path.read_bytes() == before
