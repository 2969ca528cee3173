"""A user's own language model on --data."""

import json
import pathlib

import numpy as np
import pytest

from crossover_jax import trainer

EXAMPLE = pathlib.Path(__file__).parents[3] / "examples" / "tasks" / "text_task.py"


@pytest.mark.finetuning
def test_the_example_learns_what_can_be_known_of_packed_documents_and_no_more(tmp_path):
    # A document is one of four letters, and a random one of eight that fills the rest of it.
    rng = np.random.default_rng(0)
    texts = [f"{rng.choice(list('ABCD'))}{rng.choice(list('abcdefgh')) * 6}" for _ in range(2000)]
    (folder := tmp_path / "text").mkdir()
    for name, part in {"train": texts, "test": [f"E{letter * 6}" for letter in "abcdefgh" * 4]}.items():
        (folder / f"{name}.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in part))
    keys = {"task": f"{EXAMPLE}:make_task", "data": str(folder), "dataset.sequence": 16, "num_workers": 1}
    config = trainer.load_config(
        **keys, steps=80, batch_size=32, schedule={"learning_rate": 0.01}, checkpoint={"every": None}
    )
    _, rows = trainer.train(config, tmp_path / "run")
    # Of a document's seven targets, only the first is unknown. A model that saw its target would lose nothing.
    assert rows[-1]["train/loss"] == pytest.approx(np.log(8) / 7, rel=0.1)


@pytest.mark.finetuning
def test_text_must_be_named():
    with pytest.raises(ValueError, match="pass --data"):
        trainer.load_text(trainer.load_config(task=f"{EXAMPLE}:make_task"))
