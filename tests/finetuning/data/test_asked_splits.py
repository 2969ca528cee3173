"""Every kind of data gives the split that is asked for, or refuses. Splits differ in size, and in their scores."""

import shutil

import numpy as np
import pytest

from crossover_jax import trainer
from crossover_jax.trainer import tasks
from crossover_jax.trainer.configs.config import given_values
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.settings.request import make_request
from crossover_jax.trainer.settings.stored import StoredSettings, restore_plan
from crossover_jax.trainer.task import Task
from tests.finetuning.documents.reading import write_data_file
from tests.finetuning.images.test_prepared import prepare
from tests.trainer import photos
from tests.trainer.test_evaluation import run_eval

SIZES = {"train": 8, "validation": 4, "test": 6}
SMALL = {"model.options.image_size": 6, "num_workers": 2, "batch_size": 4, "eval_batch_size": 4}


def write_folders(root, sizes):
    return photos.write(
        root, {f"{split}/{name}": size // 2 for split, size in sizes.items() for name in ("cat", "dog")}
    )


def write_folders_in_classes(root, sizes):
    return photos.write(
        root, {f"{name}/{split}": size // 2 for split, size in sizes.items() for name in ("cat", "dog")}
    )


def write_tables(root, sizes):
    photos.write(root, {"all": sum(sizes.values())})
    numbers = iter(range(100))
    for split, size in sizes.items():
        rows = "".join(f"{next(numbers)}.png,c{row % 2}\n" for row in range(size))
        write_data_file(root / f"{split}.csv", f"file,label\n{rows}")
    return root


def write_text(root, sizes):
    """A line and its end fill one sequence of 16 bytes."""
    for split, size in sizes.items():
        write_data_file(root / f"{split}.jsonl", "".join(f'{{"text": "{split:.<12}{i:03}"}}\n' for i in range(size)))
    return root


def load(write, root, sizes, split):
    keys = {"model": "mlp", **SMALL}
    if write is write_text:
        keys = {"model": "decoder", "dataset.sequence": 16, "model.options.num_layers": 1}
    asked = {} if split is None else {"dataset.eval_split": split}
    return make_request(trainer.load_config(data=root if root.exists() else write(root, sizes), **keys, **asked))


@pytest.mark.parametrize("write", [write_folders, write_folders_in_classes, write_tables, write_text])
def test_each_split_is_given_or_refused(write, tmp_path):
    for split, size in (SIZES | {None: 4, "val": 4}).items():
        assert len(tasks.make_task(load(write, tmp_path / "all", SIZES, split)).eval_data) == size
    with pytest.raises(ValueError, match=r"eval_split.*validation.*got 'nonsense'"):
        tasks.make_task(load(write, tmp_path / "all", SIZES, "nonsense"))
    for missing, other in (("test", "validation"), ("validation", "test")):
        with pytest.raises(ValueError, match=rf"eval_split.*{other}.*got '{missing}'"):
            tasks.make_task(load(write, tmp_path / other, {"train": 8, other: 4}, missing))


def test_a_test_split_of_tfds_without_labels_is_refused(tmp_path):
    prepare(tmp_path / "pets", SIZES)
    assert len(tasks.make_task(load(None, tmp_path / "pets", SIZES, "validation")).eval_data) == 4
    with pytest.raises(ValueError, match=r"\[test\] has no label"):
        tasks.make_task(load(None, tmp_path / "pets", SIZES, "test"))


@pytest.mark.parametrize("write", [write_tables, write_text])
@pytest.mark.parametrize(("before", "allowed"), [(None, []), ("validation", []), ("test", [])])
def test_a_stored_run_that_is_now_asked_for_the_test_split_gets_it(write, before, allowed, tmp_path):
    began = load(write, tmp_path / "all", SIZES, before)
    recorded = StoredSettings(as_json(began) | {"dataset.prefer_test": False}, given_values(began), allowed)
    config = restore_plan(load(write, tmp_path / "all", SIZES, "test"), recorded)
    assert len(tasks.make_task(config).eval_data) == SIZES["test"]


def test_eval_of_the_training_split_leaves_out_what_the_run_has_held_out(tmp_path, capsys):
    root = photos.write(tmp_path / "photos", {"cat": 30, "dog": 30})
    trainer.train(trainer.load_config(data=root, model="mlp", steps=1, **SMALL), tmp_path / "run")
    for split in ("train", "training"):
        assert run_eval(capsys, tmp_path / "run", f"--split={split}")["data"] == "54 images of the training data"


def test_eval_scores_and_names_the_test_split_whose_classes_are_swapped(tmp_path, capsys):
    root = write_folders(tmp_path / "photos", SIZES)
    for old, new in (("cat", "was_cat"), ("dog", "cat"), ("was_cat", "dog")):
        shutil.move(root / "test" / old, root / "test" / new)
    trainer.train(trainer.load_config(data=root, model="mlp", steps=20, **SMALL), tmp_path / "run")
    assert f"4 images of {root / 'validation'}" in capsys.readouterr().out
    table = run_eval(capsys, tmp_path / "run", "--split=test")
    assert (table["data"], table["accuracy"]) == (f"6 images of {root / 'test'}", 0.0)
    on_test = trainer.load_config(data=root, model="mlp", steps=21, **SMALL, **{"dataset.eval_split": "test"})
    with pytest.raises(ValueError, match=r"--allow_config_change=data\.$"):
        trainer.train(on_test, tmp_path / "run", resume=trainer.Resume(allow=["steps", "dataset.eval_split"]))
    resume = trainer.Resume(allow=["steps", "data", "schedule.learning_rate"])
    _, rows = trainer.train(on_test, tmp_path / "run", resume=resume)
    assert rows[-1]["eval/mean/accuracy"] == 0


def make_deaf_task():
    data = np.ones((8, 1), np.float32)
    return Task(
        init=lambda key: np.ones(1, np.float32),
        loss=lambda v, x, **_: x @ (0 * v.params + 1),
        train_data=data,
        eval_data=data,
    )


def make_task(config):
    data = np.full((8, 1), 2.0 if config.dataset.eval_split == "train" else 1.0, np.float32)
    return Task(**vars(make_deaf_task()) | {"eval_data": data})


def test_a_task_gives_the_splits_that_it_knows(tmp_path, capsys):
    keys = {"num_workers": 1, "batch_size": 4, "steps": 1}
    with pytest.raises(ValueError, match=r"eval_split=validation.*does not read"):
        trainer.train(
            trainer.load_config(task=make_deaf_task, **keys, **{"dataset.eval_split": "validation"}), tmp_path
        )
    trainer.train(trainer.load_config(task=f"{__file__}:make_task", **keys), tmp_path / "run")
    assert [run_eval(capsys, tmp_path / "run", f"--split={split}")["loss"] for split in ("train", "test")] == [2, 1]
    with pytest.raises(SystemExit, match=r"--split.*got nonsense"):
        run_eval(capsys, tmp_path / "run", "--split=nonsense")
    with pytest.raises(SystemExit, match=r"--split=test.*does not read"):
        run_eval(capsys, tmp_path / "run", "--split=test", f"--task={__file__}:make_deaf_task")
