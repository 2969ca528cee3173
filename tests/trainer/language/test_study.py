"""The study of fine-tuning, on a tiny random model."""

import argparse

import jax
import numpy as np
import optax
import pytest

from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.huggingface import causal_lm
from experiments import finetuning
from tests.trainer.language import tiny


def test_sites_keep_their_text_and_shuffled_data_are_the_same_rows():
    runs = (finetuning.Run("seeds", data, "int4", 0.1, 0) for data in ("sites", "shuffled"))
    sites, shuffled = (np.array(list(finetuning.order(run, 6, 50))) for run in runs)
    assert [set(sites[:, 0, worker].flat) for worker in range(4)] == [{0}, {1}, {2}, {3}]
    assert len(set(shuffled[:, 0, 0].flat)) > 1
    assert set(zip(sites[:, 0].flat, sites[:, 1].flat, strict=True)) == set(
        zip(shuffled[:, 0].flat, shuffled[:, 1].flat, strict=True)
    )


@pytest.mark.slow
def test_the_study_has_the_models_loss_reports_and_repeats_no_run(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(finetuning, "TOP", 1)
    model, out = tmp_path / "model", tmp_path / "out"
    tiny.write("plain", model)
    texts = [tmp_path / f"{i}.txt" for i in range(4)]
    for i, path in enumerate(texts):
        path.write_text(" ".join(map(str, range(300 * i, 300 * i + 300))))
    command = ["--texts", *map(str, texts), f"--out={out}", f"--model={model}", "--steps=3", "--length=8"]
    command += ["--held_out=1", "--rates=0.01", "--seeds=1", "--arms", "allreduce", "a quarter in int4"]
    finetuning.main(command)
    rows = csv_rows.read(out / "runs.csv")
    assert [row["stage"] for row in rows] == ["tuning"] * 2 + ["seeds"] * 4 + ["long"] * 2 + ["lora"] * 2
    assert rows[-2]["product_gap"] < 1e-6 < rows[-1]["product_gap"]
    assert f"{rows[3]['loss'] - rows[2]['loss']:+.4f}" in capsys.readouterr().out
    assert (out / "loss.png").exists()
    monkeypatch.setattr(finetuning.Study, "train", None)
    finetuning.main(command)
    assert csv_rows.read(out / "runs.csv") == rows

    study = finetuning.Study(argparse.Namespace(model=str(model), texts=texts, out=out, steps=3, length=8, held_out=1))
    tokens, labels = study.tokens[:, 0, :-1], study.tokens[:, 0, 1:]
    whole = causal_lm.merge(study.graphdef, study.weights, study.no_adapters(slice(None)))
    logits = whole.logits(whole(tokens, np.indices(tokens.shape)[1], np.ones_like(tokens)))
    top = jax.tree.map(lambda x: x[-1:], study.weights["layers"])
    expected = optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()
    found = study.loss(False, top, study.weights, study.below_top[:, 0], labels)
    np.testing.assert_allclose(found, expected, rtol=1e-5)
