"""From a folder of photos and --model to an export, and from that export to the next run."""

import json
import os
import pathlib
import shutil
import subprocess
import sys
from typing import NamedTuple

import jax
import numpy as np
import orbax.checkpoint as ocp
import pytest

from crossover_jax.finetuning.huggingface import hub
from crossover_jax.finetuning.tasks.images import pretrained
from crossover_jax.trainer import export, tasks, train
from crossover_jax.trainer.configs import images
from crossover_jax.trainer.data import cache
from crossover_jax.trainer.tasks.images import classify
from tests.finetuning.images import resnets
from tests.released.archives import unpack_archive
from tests.trainer import photos
from tests.trainer.test_evaluation import run_card, run_eval

ROOT = pathlib.Path(__file__).parents[3]


class Run(NamedTuple):
    data: pathlib.Path
    workdir: pathlib.Path
    out: pathlib.Path
    figures: export.Figures


def config_for(model, data, options=None, **changes):
    config = images.get_config()
    config.model.name = os.fspath(model)
    config.model.options = options or {}
    config.dataset.data_dir = os.fspath(data)
    config.update(num_workers=2, simulate="yes", batch_size=8, eval_batch_size=8, micro_batches=1, steps=6)
    config.update_from_flattened_dict({key.replace("__", "."): value for key, value in changes.items()})
    return config


def run(folder, model, options=None, **changes):
    layout = {f"{split}/{name}": count for split, count in (("train", 6), ("val", 2)) for name in photos.COLOURS}
    data = photos.write(folder / "photos", layout)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(cache.VARIABLE, str(folder / "cache"))
        train.train(config_for(model, data, options, **changes), folder / "run")
        return Run(data, folder / "run", folder / "out", export.export(folder / "run", folder / "out"))


@pytest.fixture(scope="module")
def mlp(tmp_path_factory):
    return run(tmp_path_factory.mktemp("mlp"), "mlp", {"hidden": (8,), "image_size": 6}, schedule__learning_rate=0.02)


@pytest.fixture(scope="module")
def of_hub(tmp_path_factory):
    folder = tmp_path_factory.mktemp("hub")
    return run(folder, resnets.write(folder / "base", "original", id2label={0: "a", 1: "b", 2: "c"}), steps=3)


@pytest.fixture
def data(tmp_path):
    return photos.write(tmp_path / "photos", {"cat": 2, "dog": 2, "eel": 2})


def saved(folder):
    with ocp.StandardCheckpointer() as checkpointer:
        return checkpointer.restore(folder / "model")


def by_name(tree):
    leaves = jax.tree.leaves_with_path(tree)
    return {jax.tree_util.keystr(path, simple=True, separator="/"): np.asarray(leaf) for path, leaf in leaves}


def held_out_loss(model, data):
    files = sorted(data.glob("val/*/*"))
    return np.mean([-np.log(row[file.parent.name]) for file, row in zip(files, classify(model, files), strict=True)])


@pytest.mark.parametrize(
    ("name", "options", "side"), [("mlp", {}, 32), ("resnet8", {"image_size": 20}, 20), ("resnet18", {}, 224)]
)
def test_our_models_have_a_size_of_images_and_a_head_for_the_classes(name, options, side, data):
    task = tasks.make_task(config_for(name, data, options))
    assert task.train_data.shapes(5)["image"].shape == (5, side, side, 3)
    assert jax.eval_shape(task.init, jax.random.key(0)).params["fc"]["bias"].shape == (3,)
    assert task.pretrained is None


def test_a_prepared_set_gives_our_models_its_own_shape(data_dir):
    config = config_for("mlp", data_dir, dataset__train_split="train[:20]", dataset__eval_split="test[:4]")
    assert tasks.make_task(config).train_data.shapes(5)["image"].shape == (5, 28, 28, 1)


def test_the_export_has_learned_the_classes_by_their_names(mlp):
    assert json.loads((mlp.out / "config.json").read_text())["classes"] == ["cat", "dog", "eel"]
    assert mlp.figures.accuracy == 1
    assert held_out_loss(mlp.out, mlp.data) == pytest.approx(mlp.figures.loss, abs=1e-4)


def test_the_lines_of_the_card_run(mlp, tmp_path):
    dog = np.array(photos.photo(1234, colour=photos.COLOURS["dog"]).resize((6, 6)))
    names = run_card(shutil.copytree(mlp.out, tmp_path / "moved"), dog[None])
    assert [names["model"].classes[label] for label in names["predictions"].tolist()] == ["dog"]


def test_eval_leaves_out_the_photos_that_the_run_has_trained_on(mlp, tmp_path, capsys):
    other = shutil.copytree(mlp.data / "train", tmp_path / "other")
    photos.write(other, {"dog/new": 3}, seed=999)
    assert run_eval(capsys, mlp.out, f"--eval_data={other}")["data"] == f"3 images of {other}"


def test_eval_scores_other_photos_of_fewer_classes(mlp, tmp_path, capsys):
    other = photos.write(tmp_path / "other", {"val/dog": 3, "val/eel": 2})
    table = run_eval(capsys, mlp.out, f"--eval_data={other / 'val'}")
    assert (table["data"], table["loss"]) == (
        f"5 images of {other / 'val'}",
        pytest.approx(held_out_loss(mlp.out, other), abs=1e-4),
    )


def test_an_export_keeps_its_head_for_its_classes_and_gets_a_new_one_for_others(mlp, data):
    weights = by_name(saved(mlp.out)["params"])
    np.testing.assert_equal(by_name(tasks.make_task(config_for(mlp.out, data)).pretrained.params), weights)
    (data / "eel").rename(data / "fox")
    task = tasks.make_task(config_for(mlp.out, data))
    np.testing.assert_equal(by_name(task.pretrained.params), {k: x for k, x in weights.items() if "fc" not in k})
    np.testing.assert_array_equal(task.init(jax.random.key(0)).params["fc"]["kernel"], np.zeros((8, 3)))


def test_a_head_that_is_kept_keeps_its_order_of_classes(data, tmp_path):
    task = tasks.make_task(config_for(resnets.write(tmp_path / "base", "original"), data))
    head = resnets.make_tensors("original")["classifier.1.weight"]
    np.testing.assert_array_equal(np.asarray(task.pretrained.params["fc"]["kernel"]), head.T)
    batch = task.train_data.read(np.arange(3), None)
    assert [resnets.CLASSES[label] for label in batch["label"]] == ["cat", "dog", "eel"]
    assert np.mean(batch["image"], (1, 2)).argmax(-1).tolist() == [0, 1, 2]


@pytest.mark.slow
def test_a_resnet_of_the_hub_is_trained_from_its_weights_and_leaves_in_its_format(of_hub, capsys):
    assert run_eval(capsys, of_hub.out)["loss"] == pytest.approx(of_hub.figures.loss, abs=1e-4)
    shape = pretrained.find(str(of_hub.out), {}).preprocessing.shape
    assert run_card(of_hub.out, np.zeros((2, *shape), np.uint8))["predictions"].shape == (2,)
    config = json.loads((of_hub.out / "config.json").read_text())
    assert config["id2label"] == {"0": "cat", "1": "dog", "2": "eel"}
    assert held_out_loss(of_hub.out, of_hub.data) == pytest.approx(of_hub.figures.loss, abs=1e-4)
    before, after = (pretrained.find(str(folder), {}) for folder in (of_hub.out.with_name("base"), of_hub.out))
    assert after.preprocessing == before.preprocessing
    old, new = (
        np.asarray(each.weights.read(each.shapes(3)[1:])[0]["stem"]["conv1"]["kernel"]) for each in (before, after)
    )
    assert 0 < np.abs(new - old).max() < 0.01 < np.abs(old).mean()


def test_an_export_of_0_2_takes_photos_in_grey_as_it_was_trained(data, tmp_path):
    unpack_archive(ROOT / "tests" / "released" / "0.2-images.tar.xz", tmp_path)
    task = tasks.make_task(config_for(tmp_path / "exported", data))
    old = saved(tmp_path / "exported")
    del old["params"]["fc"]
    np.testing.assert_equal(by_name(task.pretrained[:2]), by_name((old["params"], old["model_state"])))
    assert task.train_data.shapes(1)["image"].shape == (1, 28, 28, 1)
    classifier = pretrained.find(str(tmp_path / "exported"), {})
    assert (classifier.preprocessing.mean, classifier.weights.classes[9]) == ((0.286,), "Ankle boot")


def test_a_run_resumes_from_a_moved_folder_and_not_from_other_photos(mlp, tmp_path):
    moved = shutil.copytree(mlp.data, tmp_path / "moved")
    assert export.restore(mlp.workdir, "last", str(moved)).record["step"] == 6
    (moved / "train" / "cat" / "0.png").unlink()
    with pytest.raises(ValueError, match="must hold the data of the run"):
        export.restore(mlp.workdir, "last", str(moved))


def test_what_cannot_be_trained_gets_a_sentence(mlp, data, tmp_path):
    def refused(message, *arguments, **changes):
        with pytest.raises(ValueError, match=message):
            tasks.make_task(config_for(*arguments, **changes))

    refused("must be among image_size, hidden, dropout, dtype for mlp, got width", "mlp", data, {"width": 2})
    refused("image_size` must be a number of pixels, such as 224, got 0", "mlp", data, {"image_size": 0})
    refused("must be among dropout, dtype for .*out, got image_size", mlp.out, data, {"image_size": 8})
    refused("sequence` must stay 256 for mlp, a model of images", "mlp", data, dataset__sequence=8)
    refused("must be an export, got the run .*: run `crossover-jax export`", mlp.workdir, data)
    copy = shutil.copytree(mlp.out, tmp_path / "copy")
    description = json.loads((copy / "config.json").read_text())
    for config, message in [
        (description | {"options": {"hidden": [9]}}, "model must hold the weights of its mlp"),
        (description | {"architecture": "vit"}, "config.json must describe a classifier"),
        ({"model.name": "decoder", "dataset.name": "text"}, "must be the export of an image classifier, got .* text"),
    ]:
        (copy / "config.json").write_text(json.dumps(config))
        refused(message, copy, data)
    (copy / "config.json").write_text(json.dumps(description))
    shutil.rmtree(copy / "model")
    refused("model must hold the weights of its mlp", copy, data)
    with pytest.raises(ValueError, match=r"nothing\.jpg is missing"):
        classify(mlp.out, [tmp_path / "nothing.jpg"])


@pytest.mark.slow
def test_the_commands_work_for_our_models_without_the_extra(data, tmp_path):
    absent = f"import sys; sys.modules.update(dict.fromkeys({hub.PACKAGES}))"
    program = f"{absent}; from crossover_jax.__main__ import main; sys.exit(main(sys.argv[1:]))"
    env = os.environ | {"PYTHONPATH": str(ROOT), "JAX_DISABLE_MOST_OPTIMIZATIONS": "1"}
    for words in (
        "train --data=photos/ --workdir=run --config.steps=2",
        "export run model",
        "report run --out=report.html",
        "train --model=model --data=photos/ --workdir=again --config.steps=2 --config.model.options.image_size=16",
    ):
        command = [sys.executable, "-c", program, *words.split()]
        done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=600)
        assert done.returncode == 0, (words, done.stderr)
    assert "model begins with its weights and its head" in done.stdout
