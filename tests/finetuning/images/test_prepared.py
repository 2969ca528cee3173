"""Data sets that TFDS itself has written, with names and splits of their own."""

import io
import shutil
import struct

import numpy as np
import pytest
import tensorflow_datasets as tfds
from array_record.python.array_record_module import ArrayRecordReader

from crossover_jax.finetuning.data import images
from crossover_jax.trainer.data import cache
from crossover_jax.trainer.models.preprocessing import Preprocessing
from tests.trainer.photos import COLOURS, photo

CLASSES = ["eel", "dog", "cat"]  # blue, green, red
SMALL = Preprocessing(height=8, width=8, shorter_side=8)


def prepare(data_dir, splits, *, supervised=True, shape=(None, None, 3)):
    """Splits of these sizes. Those called "test" have no labels."""

    class Pets(tfds.core.GeneratorBasedBuilder, skip_registration=True):
        VERSION = tfds.core.Version("1.10.0")
        pkg_dir_path = tfds.core.tfds_path("image_classification")

        def _info(self):
            features = {
                "picture": tfds.features.Image(shape=shape),
                "age": tfds.features.ClassLabel(num_classes=2),
                "species": tfds.features.ClassLabel(names=CLASSES),
            }
            keys = ("picture", "species") if supervised else None
            return tfds.core.DatasetInfo(
                builder=self, features=tfds.features.FeaturesDict(features), supervised_keys=keys
            )

        def _split_generators(self, dl_manager):
            return {split: self._generate_examples(split, seed) for seed, split in enumerate(splits)}

        def _generate_examples(self, split, seed):
            for i in range(splits[split]):
                file = io.BytesIO()
                photo(100 * seed + i, shape[1] or 20 + i, shape[0] or 30, COLOURS[CLASSES[i % 3]]).save(file, "PNG")
                file.seek(0)
                yield i, {"picture": file, "age": i % 2, "species": -1 if split == "test" else i % 3}

    Pets(data_dir=data_dir, file_format="array_record").download_and_prepare(
        download_config=tfds.download.DownloadConfig(try_download_gcs=False)
    )
    return data_dir / "pets" / "1.10.0"


@pytest.fixture(scope="module")
def pets(tmp_path_factory):
    return prepare(tmp_path_factory.mktemp("tfds"), {"train": 12, "test": 5, "validation": 4})


def load(folder, eval_data=None, **options):
    return images.load(folder, eval_data, held_out=0.25, **options)


def sizes(found):
    return len(found.train), len(found.evaluation)


def digests(found):
    return [images.Images(each, found.classes, SMALL).digest for each in (found.train, found.evaluation)]


def test_features_classes_and_splits_are_those_of_the_metadata(pets):
    before = sorted(pets.parents[1].rglob("*"))
    found = load(pets)
    assert (found.classes, found.shape, sizes(found)) == (CLASSES, (None, None, 3), (12, 4))
    batch = images.Images(found.train, found.classes, SMALL).read(np.arange(12), None)
    np.testing.assert_array_equal(2 - np.mean(batch["image"], (1, 2)).argmax(-1), batch["label"])
    assert digests(load(pets.parent)) == digests(load(pets.parents[1])) == digests(found)
    assert sorted(pets.parents[1].rglob("*")) == before


def test_splits_can_be_named(pets):
    assert sizes(load(pets, train_split="train[:9]", eval_split="train[9:]")) == (9, 3)
    assert sizes(load(pets, pets, eval_split="validation[:2]")) == (12, 2)
    assert sum(sizes(load(pets, train_split="train+validation"))) == 16  # "test" has no labels: a part is held out
    with pytest.raises(ValueError, match=r"must select examples from the splits of .* got 'extra'"):
        load(pets, eval_split="extra")
    with pytest.raises(ValueError, match=r"got none: example 0 of .*\[test\[:2\]\] has no label"):
        load(pets, eval_split="test[:2]")


def test_the_newest_version_is_taken_and_several_sets_are_refused(pets, tmp_path):
    shutil.copytree(pets, tmp_path / "pets" / "1.10.0")
    shutil.copytree(pets, tmp_path / "pets" / "1.9.0")
    assert load(tmp_path).train.source.name.endswith("1.10.0[train]")
    shutil.copytree(pets, tmp_path / "others" / "1.0.0")
    with pytest.raises(ValueError, match=r"must be one data set, got .*others/1.0.0, .*pets/1.10.0: name one"):
        load(tmp_path)


def test_a_set_with_two_labels_and_no_choice_is_refused(tmp_path, capsys):
    with pytest.raises(ValueError, match="must have one feature of type ClassLabel for image classification, got 2"):
        load(prepare(tmp_path, {"train": 3}, supervised=False))
    assert load(tmp_path, tmp_path, columns="species=label").classes == CLASSES
    assert "with the unused feature `age`" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("pattern", "message"),
    [("*-train.*", "cannot be read .*: copy or prepare"), ("features.json", "must have metadata that TFDS can read")],
)
def test_damage_is_found_at_the_start_although_the_set_was_whole_before(pattern, message, pets, tmp_path):
    copy = shutil.copytree(pets, tmp_path / "copy")
    load(copy)
    (file,) = copy.glob(pattern)
    file.write_bytes(file.read_bytes()[:300])
    with pytest.raises(ValueError, match=message):
        load(copy)


def test_tfrecord_is_converted_outside_the_users_folder(pets, tmp_path):
    old = shutil.copytree(pets, tmp_path / "old")
    for shard in old.glob("*.array_record-*"):
        records = ArrayRecordReader(str(shard)).read_all()
        framed = [struct.pack("<QI", len(record), 0) + record + bytes(4) for record in records]
        shard.with_name(shard.name.replace("array_record", "tfrecord")).write_bytes(b"".join(framed))
        shard.unlink()
    (old / "dataset_info.json").write_text((old / "dataset_info.json").read_text().replace("array_record", "tfrecord"))
    before = sorted(tmp_path.rglob("*"))
    assert digests(load(old)) == digests(load(old)) == digests(load(pets))
    assert sorted(tmp_path.rglob("*")) == before
    (old / "species.labels.txt").write_text("ant\nbee\nmoth\n")
    assert load(old).train.source._dataset.builder.info.features["species"].names == ["ant", "bee", "moth"]


@pytest.mark.slow
def test_a_set_in_a_bucket_is_the_same(pets, bucket):
    cache.upload(sorted(pets.iterdir()), bucket / "pets" / "1.10.0")
    assert digests(load(f"{bucket}/pets")) == digests(load(pets))


def test_another_label_does_not_take_the_cached_classes_of_the_first(pets):
    assert sorted(load(pets).train.classes) == sorted(4 * CLASSES)
    assert sorted(load(pets, columns="age=label").train.classes) == sorted(6 * "01")
