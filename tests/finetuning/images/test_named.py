"""Data sets of TFDS by their names, against what TFDS itself reads."""

import dataclasses
import json
import shutil

import numpy as np
import pytest
import tensorflow_datasets as tfds

from crossover_jax import trainer
from crossover_jax.finetuning.data import named
from crossover_jax.finetuning.tasks.images import training
from crossover_jax.trainer import data, tasks
from crossover_jax.trainer.data import augment, search
from crossover_jax.trainer.data.split import Draw
from crossover_jax.trainer.settings.request import make_request
from tests.finetuning.images.test_prepared import CLASSES, prepare
from tests.trainer.test_evaluation import run_card


def load_data(plan):
    return named.load(plan.dataset)


DRAW = Draw(seed=3, step=5, rows=np.arange(4), batch_size=4)


@pytest.fixture(scope="module")
def pets(tmp_path_factory):
    return prepare(tmp_path_factory.mktemp("tfds"), {"train": 24, "validation": 6, "test": 5}, shape=(8, 8, 3))


def config_of(preset, folder, **keys):
    keys = {"name": "pets", "data_dir": str(folder.parents[1]), "eval_split": "validation"} | keys
    return trainer.load_config(preset, **{f"dataset.{key}": value for key, value in keys.items()})


def read_by_tfds(folder, split, feature, **options):
    return [example[feature] for example in tfds.builder_from_directory(folder).as_data_source(split=split, **options)]


@pytest.mark.parametrize(("columns", "label"), [(None, "species"), ("age=label", "age")])
def test_the_preset_of_cifar_shifts_them_as_it_shifts_cifar(pets, columns, label):
    train, evaluation = load_data(
        make_request(config_of("cifar10_resnet", pets, train_split="train[4:8]", columns=columns))
    )
    arrays = data.Arrays(*(np.array(read_by_tfds(pets, "train[4:8]", feature)) for feature in ("picture", label)))
    cifar = dataclasses.replace(data.describe("cifar10"), source=arrays)
    np.testing.assert_equal(train.read(np.arange(4), DRAW), cifar.read(np.arange(4), DRAW))
    assert (train.mean, train.image_shape, len(evaluation)) == (cifar.mean, (8, 8, 3), 6)


def test_the_preset_of_imagenet_crops_them_as_it_crops_imagenet(pets):
    train, _ = load_data(make_request(config_of("imagenet", pets, name="pets:1.10.0")))
    encoded = read_by_tfds(pets, "train[:4]", "picture", decoders={"picture": tfds.decode.SkipDecoding()})
    crops = augment.random_crops(encoded, size=(224, 224), flip=True, seed=3, step=5, rows=range(4))
    expected = {"image": crops, "label": read_by_tfds(pets, "train[:4]", "species")}
    np.testing.assert_equal(train.read(np.arange(4), DRAW), expected)
    assert (
        train.digest
        != load_data(make_request(config_of("imagenet", pets, name="pets:1.10.0", columns="age=label")))[0].digest
    )


def test_images_of_several_sizes_are_cropped_with_a_warning(tmp_path, capsys):
    train, _ = load_data(make_request(config_of("cifar10_resnet", prepare(tmp_path, {"train": 4, "validation": 1}))))
    assert np.shape(train.read(np.arange(4), DRAW)["image"]) == (4, 32, 32, 3)
    assert "WARNING: the images of pets differ in size" in capsys.readouterr().out


def test_a_run_learns_the_classes_and_its_export_names_them(pets, tmp_path):
    config = config_of("fashion_mnist", pets)
    config.update(num_workers=2, batch_size=8, steps=12, eval_every=4.0, simulate="yes")
    config.schedule.learning_rate *= 8 / 256  # for the smaller batch
    trainer.train(config, tmp_path / "run")
    rows = map(json.loads, (tmp_path / "run" / "metrics.jsonl").read_text().splitlines())
    assert [row["eval/mean/accuracy"] for row in rows if "eval/mean/accuracy" in row][-1] == 1
    trainer.export(tmp_path / "run", tmp_path / "out")
    names = run_card(tmp_path / "out", np.array(read_by_tfds(pets, "validation", "picture")))
    assert names["predictions"].tolist() == read_by_tfds(pets, "validation", "species")
    assert names["model"].classes == CLASSES


@pytest.mark.parametrize("variable", ["TFDS_DATA_DIR", "HOME"])
def test_it_is_found_where_tfds_looks_and_validation_replaces_a_missing_test(variable, tmp_path, monkeypatch):
    folder = tmp_path / "tensorflow_datasets"
    prepare(folder, {"train": 4, "validation": 3}, shape=(8, 8, 3))
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("TFDS_DATA_DIR", raising=False)
    monkeypatch.setenv(variable, str(tmp_path if variable == "HOME" else folder))
    _, evaluation = load_data(make_request(trainer.load_config(**{"dataset.name": "pets"})))
    assert (evaluation.split, len(evaluation)) == ("validation", 3)
    (folder / "mnist").mkdir()  # as after a failed download
    assert search.find_data_dir("mnist", "data") == "data"
    shutil.copytree(folder, "data")
    assert search.find_data_dir("pets", "data") == "data"


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"name": "cifar100"}, "got 'cifar100': (?s:.*) with --data(?s:.*)pip install tensorflow"),
        ({"eval_split": "test"}, "eval_split` must select examples with labels, got 'test'"),
        ({"eval_split": "dev"}, "eval_split` must select examples from the splits of"),
        ({"columns": "breed=label"}, "must have one feature of type ClassLabel"),
    ],
)
def test_what_cannot_be_read_is_refused(pets, tmp_path, keys, message):
    with pytest.raises(ValueError, match=message):
        trainer.train(config_of("fashion_mnist", pets, **keys), tmp_path)


@pytest.mark.parametrize(
    ("name", "train_split", "eval_split", "shared"),
    [
        ("fashion_mnist", "train[:1000]", "train[800:1000]", "200 of the 200"),
        ("fashion_mnist", "train[:1000]", "train[1000:1100]+test[:50]", None),
        ("pets", "train[:10]+train[5:12]", "train[8:]", "4 of the 16"),
        ("pets", "train+validation", "validation", "6 of the 6"),
        ("text", "trainval", "validation[:7]+test[:3]", "7 of the 10"),
        ("text", "trainval", "test", None),
    ],
)
def test_evaluation_on_training_examples_is_refused(pets, data_dir, capsys, name, train_split, eval_split, shared):
    folder = {"fashion_mnist": data_dir, "pets": pets.parents[1], "text": __file__}[name]
    keys = dict(name=name, data_dir=str(folder), train_split=train_split, eval_split=eval_split)
    preset = "lm" if name == "text" else "fashion_mnist"
    if shared:
        with pytest.raises(ValueError, match=f"{shared} examples for evaluation.*accept=splits"):
            tasks.make_task(make_request(config_of(preset, pets, **keys)))
        keys["accept"] = "splits"
    tasks.make_task(make_request(config_of(preset, pets, **keys)))
    warnings = [line for line in capsys.readouterr().out.splitlines() if "also trained on" in line]
    assert [line.partition(" examples")[0] for line in warnings] == ([f"WARNING: {shared}"] if shared else [])


def test_with_data_a_given_test_split_is_taken(pets):
    keys = {"model": "mlp", "data": str(pets), "dataset.columns": "age=label"}
    default = trainer.load_config(**keys)
    given = trainer.load_config(**keys, **{"dataset.eval_split": "test"})
    splits = [
        training.classifier_and_data(make_request(config))[1].evaluation.source.split for config in (default, given)
    ]
    assert splits == ["validation", "test"]
