"""Which runs a study still needs, and that each run equals that of `train.py`."""

import csv
import itertools
import resource
import types

import numpy as np
import pytest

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
    CustomArm,
    Run,
    Study,
    final_rate,
    groups_of,
    missing_runs,
    run_config,
    tuning_scores,
)
from tests.trainer.helpers import changed

STEPS = 6
STUDY = """
from experiments.studies.study import Arm, Study
from tests.experiments.test_sweep import small_config

def get_study():
    arms = {name: Arm("all", {"algorithm": name}) for name in ("crossover", "allreduce")}
    return Study(small_config(), arms, learning_rates=(0.01, 0.02, 1e6), tuning_seeds=1, seeds=2, curve=2)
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


@pytest.mark.parametrize(("skipped", "accuracy"), [(None, 90.0), (0, None), (3, None)])
def test_a_run_that_skipped_an_update_has_diverged_wherever_that_was(skipped, accuracy, monkeypatch):
    """The rows are written after steps 2, 4 and 6."""
    trainer = types.SimpleNamespace(
        num_steps=STEPS,
        config=small_config(),
        train_set=range(100),
        wire_bytes=0,
        init=lambda seeds: np.zeros(1),
        batches=lambda seed: itertools.repeat(np.zeros(1)),
        step=lambda state, batch, step, *_: (state, np.array([np.nan if step == skipped else 1.0])),
        evaluate=lambda *_, **__: {"eval/mean/accuracy": 0.9, "eval/mean/loss": 1.0, "consensus_distance": 0.0},
    )
    study = Study(trainer.config, {"a": Arm("p", {})}, learning_rates=(0.1, 0.2), curve=3)
    rows = sweep.train(study, trainer, [Run("a", TUNING, 0.1, FIRST_TUNING_SEED)])
    assert (rows[-1]["step"], rows[-1].get("accuracy")) == (STEPS, accuracy)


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


def test_runs_of_one_program_are_one_group(study):
    groups = list(groups_of(study, missing_runs(study, [])))
    assert sorted(len(group) for group in groups) == [6, 12]  # a and c set nothing, so they share a group
    assert all(len({run.arm for run in group} & {"b"}) in (0, 1) for group in groups)


@pytest.mark.parametrize("lanes", [pytest.param(1, marks=pytest.mark.slow), 2])
def test_a_run_is_that_of_train_py(lanes, data_dir, tmp_path):
    study = Study(small_config(), {"a": Arm("p", {"algorithm": "crossover"})}, learning_rates=(0.1, 0.2), curve=1)
    study.config.dataset.data_dir = str(data_dir)
    runs = [Run("a", FINAL, 0.1, 0), Run("a", FINAL, 0.2, 7)]
    trainer = sweep.Trainer(study, runs[0])
    rows = [row for i in range(0, 2, lanes) for row in sweep.train(study, trainer, runs[i : i + lanes])]
    for run, row in zip(runs, rows, strict=True):
        config = run_config(study, run)
        config.seed, config.schedule.learning_rate = run.seed, run.learning_rate
        config.checkpoint.every, config.log_every = None, STEPS
        _, found = train.train(config, tmp_path / str(run.seed))
        last = found[-1]
        assert (row["step"], row["seed"]) == (STEPS, run.seed)
        assert row["train_loss"] == pytest.approx(last["train/loss"], abs=2e-5)
        assert row["loss"] == pytest.approx(last["eval/mean/loss"], abs=2e-5)
        assert row["accuracy"] == pytest.approx(100 * last["eval/mean/accuracy"], abs=0.011)
        assert row["workers_accuracy_min"] == pytest.approx(100 * last["eval/workers/accuracy_min"], abs=0.011)
        assert float(row["consensus_distance"]) == pytest.approx(last["consensus_distance"], rel=1e-2)
        assert row["wire_bytes_per_step"] == round(last["wire_bytes_per_step"])


def test_a_study_from_the_command_line_and_what_is_there_is_not_run_again(data_dir, tmp_path, capsys, monkeypatch):
    path, out = tmp_path / "study.py", tmp_path / "results" / "out.csv"
    path.write_text(STUDY)
    monkeypatch.setattr(study_module, "WIDER", 0)
    monkeypatch.setattr(study_module, "HELD_OUT", 1000)
    argv = [str(path), f"--out={out}", f"--data_dir={data_dir}", "--lanes=2"]
    assert sweep.main(argv) == 0
    printed = capsys.readouterr().out
    assert printed.count("tuning lr") == 6
    assert printed.count("of 2 seeds") == 2
    with open(out, newline="") as file:
        rows = list(csv.DictReader(file))
    diverged = [row for row in rows if row["stage"] == TUNING and float(row["learning_rate"]) == 1e6]
    assert [row["accuracy"] for row in diverged if int(row["step"]) == STEPS] == ["", ""]
    final = [row for row in rows if row["stage"] == FINAL]
    assert {row["learning_rate"] for row in final} <= {"0.01", "0.02"}
    assert all((row["accuracy"] != "") == (int(row["step"]) == STEPS) for row in final)  # test set: once, at the end
    assert len(final) == 2 * (2 + 1)  # a curve of the first seed only
    assert all(row["workers_accuracy"] == "" for row in rows if row["stage"] == TUNING)
    before = out.read_bytes()
    assert sweep.main(argv) == 0
    assert out.read_bytes() == before
    monkeypatch.setattr(sweep, "train", None)
    assert sweep.main([*argv, "--arms=nobody"]) == 1
    assert "must be among crossover, allreduce" in capsys.readouterr().err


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
    """A study of two texts, `a` and `b`, whose runs are not trained but only noted."""
    for name in "ab":
        (tmp_path / name).write_text(name * 999)
    config, trained = lm.get_config(), []
    config.dataset.update(data_dir=str(tmp_path / "a"), sequence=8, eval_split="test")
    monkeypatch.setattr(sweep, "Trainer", lambda *_: None)

    def train_none(study, trainer, runs):
        trained.extend(runs)
        return [{**run._asdict(), "seconds": 0.0, "bits_per_byte": 2.0} for run in runs]

    monkeypatch.setattr(sweep, "train", train_none)
    return Study(config, {"x": Arm("p", {}), "y": Arm("p", {})}, learning_rates=(0.1,), seeds=2), trained


def test_rows_of_other_settings_or_data_are_not_taken_for_those_of_a_study(on_text, tmp_path):
    (study, trained), out = on_text, tmp_path / "out.csv"

    def edited(**changes):
        return study._replace(config=changed(study.config, **changes))

    sweep.run_missing(study, out, 1)
    arms = {**study.arms, "z": Arm("p", {"steps": 9})}
    (tmp_path / "a").rename(tmp_path / "moved")
    moved = edited(dataset__data_dir=str(tmp_path / "moved"), seed=3)
    sweep.run_missing(moved._replace(arms=arms, seeds=3), out, 1)  # the same text and more runs
    assert len(trained) == len(set(trained)) == 9
    before = out.read_bytes()
    other_text = {"dataset__data_dir": str(tmp_path / "b")}
    others = [edited(**other_text)._replace(seeds=4), edited(**other_text, steps=9)]
    others += [moved._replace(arms={"y": Arm("p", {"num_workers": 4})})]
    for other in others:
        arm = next(iter(other.arms))
        with pytest.raises(
            ValueError, match=rf"^`--out` must hold runs of this study, but '{arm}' was trained with ot"
        ):
            sweep.run_missing(other, out, 1)
    assert out.read_bytes() == before


def test_a_complete_study_needs_no_data(on_text, tmp_path, monkeypatch):
    (study, _), out = on_text, tmp_path / "out.csv"
    rows = sweep.run_missing(study, out, 1)

    def fail(*_):
        raise data.DataMissing("no text")

    monkeypatch.setattr(sweep, "digest_of_data", fail)
    assert len(sweep.run_missing(study, out, 1)) == len(rows) == 4
    with pytest.raises(ValueError, match="trained with other settings"):
        sweep.run_missing(study._replace(config=changed(study.config, steps=9)), out, 1)
    with pytest.raises(data.DataMissing):
        sweep.run_missing(study._replace(seeds=3), out, 1)


def test_a_file_from_before_that_check_stays_without(on_text, tmp_path):
    (study, trained), out = on_text, tmp_path / "out.csv"
    csv_rows.append(out, [{**Run("x", FINAL, 0.1, 0)._asdict()}], sweep.COLUMNS[:-1])
    sweep.run_missing(study, out, 1)
    assert len(trained) == 3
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


def test_a_trial_has_one_run_at_each_of_its_rates_and_an_arm_may_have_its_own_grid_and_seeds(study):
    arms = {
        "trial": CustomArm("p", {}, trial_rates=(7.0,)),
        "own": CustomArm("q", {}, seeds=1, learning_rates=(1.0, 2.0, 4.0)),
    }
    study = study._replace(arms=arms, tuning_seeds=1)
    runs = missing_runs(study, [])
    assert [(run.arm, run.learning_rate) for run in runs] == [("trial", 7), ("own", 1), ("own", 2), ("own", 4)]
    assert missing_runs(study, tuned({"trial": 7.0, "own": 2.0})(runs)) == [Run("own", FINAL, 2.0, 0)]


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
