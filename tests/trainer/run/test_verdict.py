"""A run says how much its model has improved, and warns of a poor one. Figures are compared with numpy's."""

import json
import math
import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from matplotlib.text import Text

from crossover_jax import trainer
from crossover_jax.trainer.reporting import closing, curves, progress, report_page
from crossover_jax.trainer.reporting.verdict import Criteria, Evaluation, History
from tests.trainer.helpers import sigterm_at
from tests.trainer.run.small import task_with, train, warnings_in


def page_of(workdir):
    return report_page.page([report_page.read_run(workdir, "run")])


def overshooting_task(**fields):
    """Training pulls all parameters from 0 to 1, and the held-out data want 0.6."""
    return trainer.Task(
        init=lambda _: jnp.zeros(8),
        loss=lambda variables, batch, **_: (variables.params.mean() - batch) ** 2,
        train_data=np.ones(64, np.float32),
        eval_data=np.full(8, 0.6, np.float32),
        **fields,
    )


@pytest.mark.parametrize(("workers", "devices"), [(1, 1), (2, 2)])
def test_table_report_and_card_show_before_and_after(workers, devices, tmp_path, capsys):
    task = task_with()
    _, rows = train(tmp_path / "run", task, num_workers=workers, devices=devices)
    trainer.export(tmp_path / "run", tmp_path / "model")
    before, after = f"{np.mean(task.eval_data['y'] ** 2):.4f}", f"{rows[-1]['eval/mean/loss']:.4f}"
    output = capsys.readouterr().out.partition("set up in")[2]
    page = page_of(tmp_path / "run")
    card = (tmp_path / "model/README.md").read_text().partition("<details>")[0]
    assert re.search(rf"loss, before training +{before}\nloss, [a-z ]+{after}\n", output)
    assert f"<td>loss, before training</td><td>{before}</td>" in page
    assert f"loss from {before} to {after}" in card
    assert [row["step"] for row in rows] == [8]
    for text in (output, page.partition("<body>")[2].partition("of the optimizer")[0], card):
        assert "warning" not in text.lower()
        assert bool(re.search("workers|consensus|averaged", text)) == (workers > 1)


@pytest.mark.parametrize("draw", [curves.image_curves, curves.text_curves])
@pytest.mark.parametrize("has_peers", [False, True])
def test_only_the_curves_of_several_workers_speak_of_them(draw, has_peers):
    keys = ["step", "epoch", "train/loss", "eval/mean/loss", "eval/mean/accuracy", "consensus_distance"]
    row = dict.fromkeys(keys, 1.0) | {"bits_per_byte": 2.0, "wire_bytes_per_step": 0, "wire_bytes_per_token": 0}
    texts = " ".join(text.get_text() for text in draw([row], "a run", has_peers).findobj(Text))
    assert bool(re.search("workers|consensus|averaged|sent", texts)) == has_peers


def test_the_table_tells_the_tokens_that_were_read_from_those_that_were_trained():
    row = {"step": 2, "epoch": 1.0, "wire_bytes_per_token": 0, "tokens_per_second": 24, "examples_per_second": 0.125}
    table = closing.results(trainer.load_config(num_workers=1), row, {}, row_length=1024)
    assert table["tokens per second"] == "24 trained, of 128 read"


def test_overfitting_is_named_after_a_resume_and_by_the_export_of_that_model(tmp_path, capsys):
    run = tmp_path / "run"
    with pytest.raises(trainer.Preempted):
        train(run, overshooting_task(), epochs=12.0, on_step=sigterm_at(15))
    _, rows = train(run, overshooting_task(), epochs=12.0)
    best = min(rows, key=lambda row: row.get("eval/mean/loss", math.inf))["step"]
    assert best < 15
    (warning,) = warnings_in(capsys)
    assert re.search(f"overfitted: .* at step {best}, .*--step=best", warning)
    trainer.export(run, tmp_path / "last")
    assert warnings_in(capsys) == [warning]
    assert "overfitted" in (tmp_path / "last/README.md").read_text()
    assert "overfitted" in page_of(run)
    assert trainer.export(run, tmp_path / "best", step="best").step == best
    assert warnings_in(capsys) == []


def test_early_stopping_ends_a_run_until_it_is_turned_off(tmp_path):
    _, stopped = train(tmp_path, overshooting_task(), epochs=12.0, early_stopping=2)
    assert train(tmp_path, overshooting_task(), epochs=12.0, early_stopping=2)[1] == stopped
    _, rows = train(tmp_path, overshooting_task(), epochs=12.0)
    assert len(rows) == 12
    assert stopped == rows[: np.argmin([row["eval/mean/loss"] for row in rows]) + 3] != rows


def test_an_average_between_two_valleys_is_named(tmp_path, capsys):
    def loss(variables, batch, *, key, train):
        noise = 0.1 * train * jax.random.normal(key, (64,))
        return batch * jnp.mean(((variables.params + noise) ** 2 - 1) ** 2)

    task = trainer.Task(init=lambda _: jnp.zeros(64), loss=loss, train_data=np.ones(1280), eval_data=np.ones(8))
    train(tmp_path, task, num_workers=4, algorithm="alone")
    assert re.search("much worse than the workers' own .*Exchange more often", warnings_in(capsys)[-1])


@pytest.mark.parametrize("missing", [math.nan, math.inf])
def test_the_best_checkpoint_has_the_best_finite_score(missing, tmp_path):
    def scores(means):
        if math.isclose(means["loss"], 0.36, rel_tol=1e-5):
            raise ZeroDivisionError  # only for the starting model
        return {"f1": missing if means["loss"] > 0.2 else 1 - means["loss"]}

    _, rows = train(tmp_path / "run", overshooting_task(scores=scores, best="f1"), epochs=12.0)
    assert not math.isfinite(rows[0]["f1"])
    best = max((row for row in rows if math.isfinite(row["f1"])), key=lambda row: row["f1"])
    assert trainer.export(tmp_path / "run", tmp_path / "model", step="best").step == best["step"]


def test_among_equal_scores_the_best_checkpoint_has_the_lowest_loss(tmp_path):
    task = overshooting_task(scores=lambda means: {"f1": float(means["loss"] < 0.3)}, best="f1")
    with pytest.raises(trainer.Preempted):
        train(tmp_path / "run", task, epochs=12.0, rate=0.05, on_step=sigterm_at(9))
    _, rows = train(tmp_path / "run", task, epochs=12.0, rate=0.05)
    tied = [row for row in rows if row["f1"] == 1]
    best = min(tied, key=lambda row: row["eval/mean/loss"])
    assert tied[0]["step"] < 9 < best["step"]
    assert trainer.export(tmp_path / "run", tmp_path / "model", step="best").step == best["step"]


@pytest.mark.parametrize(("rate", "is_unfinished"), [(0.003, True), (0.2, False)])
def test_a_run_that_ends_far_from_its_minimum_says_so(rate, is_unfinished, tmp_path, capsys):
    _, rows = train(tmp_path, epochs=8.0, rate=rate)
    assert (rows[-1]["eval/mean/loss"] > 0.5 * np.mean(task_with().eval_data["y"] ** 2)) == is_unfinished
    assert ("note: the model was still improving fast" in capsys.readouterr().out) == is_unfinished


def test_a_metric_that_is_not_finite_is_named_once_and_ends_nothing(tmp_path, capsys, pictures):
    def loss(variables, batch, *, key, train):
        errors = (variables.params - batch) ** 2
        return trainer.Loss(errors, metrics={"accuracy": errors / batch, "ratio": batch / batch})

    targets = np.arange(1280, dtype=np.float32) / 1280
    task = trainer.Task(init=lambda _: jnp.ones(()), loss=loss, train_data=targets, eval_data=targets)
    _, rows = train(tmp_path / "run", task, epochs=2.0, num_workers=4)
    assert rows[-1]["eval/mean/loss"] == pytest.approx(targets.var(), rel=0.05)
    assert trainer.export(tmp_path / "run", tmp_path / "model", task=task).accuracy == math.inf
    assert "ratio" in page_of(tmp_path / "run")
    named = [re.search(r"metric (\S+ is \w+)", warning)[1] for warning in warnings_in(capsys)]
    assert sorted(named) == [
        f"{part}/{x}" for part in ("eval/mean", "train") for x in ("accuracy is inf", "ratio is nan")
    ]


def test_progress_is_complete_only_after_the_last_evaluation(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(progress, "INTERVAL", 0.0)
    train(tmp_path)
    output = capsys.readouterr().out
    assert output.index("step 7 of 8") < output.index("held-out loss") < output.index("100 %")


LOSS = Criteria("-loss", 400, "Exchange")
ACCURACY = LOSS._replace(best="accuracy", chance_loss=math.log(10))


@pytest.mark.parametrize(
    ("criteria", "losses", "accuracies", "train_losses", "expected"),
    [
        (LOSS, [2.0, 1.96], None, [1.9], None),
        (LOSS, [5.0, 0.0005, 0.002], None, [0.1, 0.0001], None),
        (LOSS, [-1.0, -3.0, -2.95], None, [-3.0, -3.1], None),
        (ACCURACY, [2.3, 0.3, 0.4], [0.1, 0.92, 0.90], [0.3, 0.1], None),
        (ACCURACY, [0.5, 0.6], [0.8, 0.9], [0.9], None),
        (LOSS, [2.0, 1.999], None, [2.0], "did not improve.*Raise --lr"),
        (LOSS, [2.0, 9.0], None, [8.0], "did not improve.*Lower --lr"),
        (LOSS, [2.0, 2.5], None, [0.1], "did not improve.*another kind"),
        (ACCURACY, [3.5, 2.302], [0.09, 0.11], [2.3], "did not improve.*Guessing gives 2.303. Lower"),
        (ACCURACY, [2.3, 0.3, 0.9], [0.1, 0.9, 0.8], [0.3, 0.01], "overfitted: its held-out accuracy"),
        (LOSS, [2.0, 1.0, 1.5], None, [1.0, 1.5], "become worse.*--step=best.*--lr"),
        (LOSS._replace(has_batch_norm=True), [2.0, 1.5], None, [0.4], "--batch_norm=recalibrate"),
    ],
)
def test_only_poor_runs_get_a_warning(criteria, losses, accuracies, train_losses, expected):
    before, *later = ({"loss": x, "accuracy": y} for x, y in zip(losses, accuracies or losses, strict=True))
    history = History(before)
    for step, (figures, train_loss) in enumerate(zip(later, train_losses, strict=True), 1):
        history.add(Evaluation(step, figures, train_loss), criteria)
        history = History.from_json(json.loads(json.dumps(history.as_json())))
    assert re.search(expected or "^$", "".join(history.warnings))
