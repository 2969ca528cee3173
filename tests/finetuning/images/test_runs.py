"""What a run keeps of its reading: in its export, and for other sites. And what `inspect` shows."""

import pathlib
import shutil

import numpy as np
import pytest
from PIL import Image

from crossover_jax import trainer
from crossover_jax.finetuning.tasks.images import inspection, pretrained
from crossover_jax.finetuning.tasks.images.training import shared_settings
from crossover_jax.trainer import export, tasks, train
from crossover_jax.trainer.tasks.images import classify
from tests.finetuning.hub_server import hub  # noqa: F401  # a fixture
from tests.finetuning.images import resnets
from tests.finetuning.images.labelled import check_labels_and_count, pack_images, pictures, write
from tests.finetuning.images.test_layouts import LAYOUTS, OTHERS, SPLIT, two
from tests.finetuning.images.test_task import config_for
from tests.released.archives import unpack_archive

# Version 0.3 took TestSet and TrainSet for the classes, and left five grey levels of these images of 10 bits. The
# archive has its checkpoint of step 3, and its metrics up to step 6.
MISREAD = pathlib.Path(__file__).with_name("0.3-misread.tar.xz")


@pytest.fixture
def config(tmp_path, monkeypatch):
    """That of the archive's run, which is unpacked into the current folder."""
    unpack_archive(MISREAD, tmp_path)
    monkeypatch.chdir(tmp_path)
    keys = {"num_workers": 2, "simulate": "yes", "batch_size": 8, "eval_batch_size": 8, "steps": 6, "log_every": 3}
    keys |= {"eval_every": 100, "model.options": {"hidden": (8,), "image_size": 6}}
    return trainer.load_config(model="mlp", data="photos", **keys)


def held_out_loss(model):
    files = sorted(pathlib.Path("photos/TestSet").glob("*/*"))
    return np.mean([-np.log(row[file.parent.name]) for file, row in zip(files, classify(model, files), strict=True)])


def test_a_new_run_reads_those_files_rightly_and_its_export_keeps_the_scale(config):
    train.train(config, "new")
    loss = export.export("new", "out").loss
    assert pretrained.find("out", {}).preprocessing.pixel_range == (0, 1023)
    assert held_out_loss("out") == pytest.approx(loss, abs=1e-4)


def test_a_site_that_lacks_a_class_gets_the_labels_and_pixels_of_the_run(config):
    config.dataset.classes = "dog,cat"
    founder = tasks.make_task(config)
    expected = founder.train_data.read(np.arange(4), None)
    for split in ("TrainSet", "TestSet"):
        shutil.rmtree(f"photos/{split}/dog")  # which has all values above 400
    config.update_from_flattened_dict(shared_settings(founder))
    joiner = tasks.make_task(config)
    np.testing.assert_equal(joiner.train_data.read(np.arange(4), None), expected)
    assert expected["label"].tolist() == [1] * 4
    assert shared_settings(joiner) == {"dataset.classes": '["dog", "cat"]', "dataset.pixel_range": "0,1023"}


@pytest.mark.parametrize("layout", ["parquet of the Hub", "metadata of splits", "TrainSet TestSet"])
def test_a_data_set_of_the_hub_is_read_at_its_commit(layout, hub, tmp_path):
    commit = hub.publish("me/pets", write(tmp_path / "first", LAYOUTS[layout][0]), "dataset")
    hub.publish("me/pets", write(tmp_path / "later", {"train.zip": b"PK"}), "dataset")
    assert check_labels_and_count("hf://datasets/me/pets", revision=commit) == SPLIT
    with pytest.raises(ValueError, match=r"with train\.zip: download the data set, unpack it"):
        check_labels_and_count("hf://datasets/me/pets")


@pytest.mark.parametrize(
    "files", [two("a/{c}", "b/{c}"), {"a/1.parquet": pack_images(0), "b/1.parquet": pack_images(1, OTHERS)}]
)
def test_the_splits_of_a_card_count(files, hub, tmp_path, capsys):
    card = "---\nconfigs:\n- data_files: [{split: train, path: a/**}, {split: test, path: b/**}]\n---\n"
    hub.publish("me/pets", write(tmp_path, files | {"README.md": card, "c/1.parquet": pack_images(2)}), "dataset")
    assert check_labels_and_count("hf://datasets/me/pets") == SPLIT
    assert "c/1.parquet" in capsys.readouterr().out


def test_inspect_needs_no_weights_and_its_sheet_has_the_images_of_each_class(hub, tmp_path, capsys):
    hub.publish("me/resnet", resnets.write(tmp_path / "base", "original"))
    config = config_for("me/resnet", write(tmp_path / "photos", pictures("{c}/{n}.png")))
    assert inspection.inspect_images(config, tmp_path / "sheet.png") == 6
    assert not [request for request in hub.requests if request.endswith(".safetensors")]
    said = " ".join(capsys.readouterr().out.split())
    assert "training evaluation class 3 1 cat 3 1 dog" in said
    assert "median 10 x 12" in said
    with Image.open(tmp_path / "sheet.png") as sheet:
        for row in (0, 1):
            top = 2 * inspection.CAPTION + row * (inspection.CAPTION + inspection.TILE)
            assert np.mean(sheet.crop((10, top, 100, top + 100)), (0, 1)).argmax() == row  # red, then green
    assert inspection.inspect_images(config, tmp_path / "sheet.png") == 6
    with pytest.raises(ValueError, match="must be a new file or an earlier sheet"):
        inspection.inspect_images(config, tmp_path / "photos/cat/0.png")
