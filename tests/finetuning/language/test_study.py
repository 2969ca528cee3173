"""The study of fine-tuning, on a tiny random model."""

import jax
import numpy as np
import optax
import pytest

import crossover_jax as cj
from crossover_jax.trainer.files import csv_rows
from experiments.finetuning import __main__ as study
from experiments.finetuning import arms, model, report, training
from tests.finetuning.language import tiny


def test_sites_keep_their_text_and_shuffled_data_are_the_same_rows():
    runs = (training.Run("seeds", data, "int4", 6, 0.1, 0) for data in ("sites", "shuffled"))
    sites, shuffled = (np.stack(training.order(run, 50), -1) for run in runs)
    assert [set(sites[:, worker, 0]) for worker in range(4)] == [{0}, {1}, {2}, {3}]
    assert len(set(shuffled[:, 0, 0])) > 1
    assert sorted(sites.reshape(-1, 2).tolist()) == sorted(shuffled.reshape(-1, 2).tolist())


def test_bytes_are_those_of_arithmetic():
    params = {"w": np.zeros(12 * 1024, np.float32)}
    ring, int4 = 2 * 3 / 4, (128 + 4) / 1024
    models = {
        arms.ALLREDUCE: 64 * ring,
        arms.ONE_AVERAGE: ring,
        arms.DILOCO: 4 * ring / 2,
        arms.QUARTER: 64 * int4 / 4 + ring,
        arms.OVERLAPPED: 64 * int4 / 4 + ring,
    }
    for arm, count in models.items():
        assert training.sent_bytes(training.Run("seeds", "sites", arm, 64, 0.1, 0), params) == count * 4 * 12 * 1024


@pytest.mark.parametrize(("axes", "parts"), [(1, 2), (2, 6)])
def test_a_ratio_per_part_is_that_of_a_leaf_for_each_part(axes, parts):
    rng = np.random.default_rng(0)
    grads = rng.standard_normal((4, 2, 3, 50), np.float32) + np.arange(6, dtype=np.float32).reshape(1, 2, 3, 1)

    def last_update(tx, grads):
        state = tx.init(grads[0])
        for grad in grads:
            update, state = jax.jit(tx.update)(grad, state, grad)
        return np.ravel(update)

    per_leaf = cj.gossip_adamw(0.1, 4, weight_decay=0)
    expected = last_update(per_leaf, [list(g.reshape(parts, *g.shape[axes:])) for g in grads])
    np.testing.assert_allclose(last_update(arms.gossip_adam_by_parts(0.1, axes), grads), expected, atol=1e-6)


@pytest.mark.slow
def test_the_study_has_the_models_loss_reports_and_repeats_no_run(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(model, "TOP", 1)
    folder, out = tmp_path / "model", tmp_path / "out"
    tiny.write("plain", folder)
    texts = [tmp_path / f"{i}.txt" for i in range(4)]
    for i, path in enumerate(texts):
        path.write_text(" ".join(map(str, range(600 * i, 600 * i + 600))))
    command = ["--texts", *map(str, texts), f"--out={out}", f"--model={folder}", "--steps=16", "--length=8"]
    command += ["--held_out=1", "--rates=0.01", "--seeds=1", "--arms", arms.ALLREDUCE, arms.ONE_AVERAGE]
    command += ["--stages", "seeds", "long", "order", "lora"]
    study.main(command)
    before, *rows = csv_rows.read(out / "runs.csv")
    assert [row["stage"] for row in rows] == ["tuning"] * 2 + ["seeds"] * 4 + ["long"] * 2 + ["order"] * 4 + [
        "lora"
    ] * 2
    assert rows[8]["loss"] != rows[9]["loss"]  # the two orders
    assert rows[-2]["product_gap"] < 1e-6 < rows[-1]["product_gap"]
    report.main([str(out / "runs.csv"), f"--picture={out / 'loss.svg'}"])
    assert f"{rows[3]['loss'] - rows[2]['loss']:+.3f}" in capsys.readouterr().out.replace("\u2212", "-")
    assert arms.ONE_AVERAGE in (out / "loss.svg").read_text()
    monkeypatch.setattr(training, "train", None)
    study.main(command)
    assert csv_rows.read(out / "runs.csv") == [before, *rows]

    own = model.Model(str(folder), texts, num_rows=66, length=8, cache=out)
    tokens, labels = own.tokens[:, 1, :-1], own.tokens[:, 1, 1:]
    logits = own.whole.logits(own.whole(tokens, np.indices(tokens.shape)[1], np.ones_like(tokens)))
    logits = np.where(np.isin(np.arange(logits.shape[-1]), own.tokens[..., 1:]), logits, -np.inf)
    expected = optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()
    of_lora = training.held_out_loss(own.lora.first(0), own.lora, range(1, 2))
    np.testing.assert_allclose([before["loss"], of_lora], expected, rtol=1e-5)
