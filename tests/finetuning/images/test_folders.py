"""Folders as people have them: which images are trained on, which are held out, and what the user is told."""

import collections
import os
import shutil

import numpy as np
import pytest

from crossover_jax import trainer
from crossover_jax.finetuning.data import images
from crossover_jax.finetuning.data.images import examples
from crossover_jax.trainer import data
from crossover_jax.trainer.data import cache
from crossover_jax.trainer.data.split import Draw
from crossover_jax.trainer.models.preprocessing import Preprocessing
from crossover_jax.trainer.tasks import builtin
from tests.trainer import photos

SMALL = Preprocessing(height=8, width=8, shorter_side=8)


def load(folder, eval_data=None, held_out=0.25, **options):
    return images.load(folder, eval_data, held_out=held_out, **options)


def counts(found):
    return dict(collections.Counter(found.train.classes)), dict(collections.Counter(found.evaluation.classes))


def digests(found):
    return [images.Images(each, found.classes, SMALL).digest for each in (found.train, found.evaluation)]


@pytest.fixture
def folder(tmp_path):
    return photos.write(tmp_path / "photos", {"cat": 8, "dog": 4})


def test_each_image_has_the_label_of_its_folder(tmp_path):
    found = load(photos.write(tmp_path, {"eel": 4, "cat": 4, "dog": 4}))
    assert found.classes == ["cat", "dog", "eel"]
    for each in (found.train, found.evaluation):
        split = images.Images(each, found.classes, SMALL)
        for _ in range(2):  # the second time from memory
            batch = split.read(np.arange(len(split))[::-1], None)
            assert np.shape(batch["image"]) == split.shapes(len(split))["image"].shape
            np.testing.assert_array_equal(np.mean(batch["image"], (1, 2)).argmax(-1), batch["label"])


def test_a_part_of_each_class_is_held_out_but_never_all_of_it(tmp_path):
    found = load(photos.write(tmp_path, {"a": 30, "b": 3, "c": 2, "d": 1}), held_out=0.1)
    assert counts(found) == ({"a": 27, "b": 2, "c": 1, "d": 1}, {"a": 3, "b": 1, "c": 1})
    assert not set(found.train.indices) & set(found.evaluation.indices)


def test_copies_of_an_image_stay_on_one_side(folder):
    for file in list(folder.glob("*/*")):
        shutil.copy(file, file.with_stem(f"{file.stem} (copy)"))
    found = load(folder)
    assert counts(found) == ({"cat": 12, "dog": 6}, {"cat": 4, "dog": 2})
    assert not set(found.train.hashes) & set(found.evaluation.hashes)


def test_the_digest_follows_contents_and_classes_not_places_and_names(folder, tmp_path):
    before = digests(load(folder))
    moved = shutil.copytree(folder, tmp_path / "elsewhere" / "pictures")
    (moved / "cat" / "2020" / "May").mkdir(parents=True)
    (moved / "cat" / "0.png").rename(moved / "cat" / "2020" / "May" / "zz.PNG")
    (moved / "cat" / "1.png").rename(moved / "cat" / "without an ending")
    (moved / "cat" / "2.png").rename(moved / "cat" / os.fsdecode(b"caf\xe9.jpeg"))
    assert digests(load(moved)) == before
    photos.photo(99).save(moved / "dog" / "0.png")
    assert digests(load(moved)) != before
    (folder / "dog").rename(folder / "wolf")
    assert not set(digests(load(folder))) & set(before)


def test_stray_files_change_nothing_and_nothing_is_written_among_them(folder, capsys):
    before = digests(load(folder))
    photos.write(folder, {"__MACOSX/cat": 1, "cat/.ipynb_checkpoints": 1, ".git": 1, "dog/@eaDir": 1, "unused": 0}, 50)
    for name in (".DS_Store", "cat/._0.png", "cat/Thumbs.db", "cat/notes.txt", "labels.csv"):
        (folder / name).write_text("BMW, P1")
    photos.photo(60).save(folder / "cover.jpg")
    os.mkfifo(folder / "dog" / "pipe")
    listing = {path: path.lstat().st_mtime_ns for path in [folder, *folder.rglob("*")]}
    capsys.readouterr()
    assert digests(load(folder)) == before
    assert {path: path.lstat().st_mtime_ns for path in [folder, *folder.rglob("*")]} == listing
    said = capsys.readouterr().out.replace(f"{folder}/", "")
    assert "not images are passed over (3): labels.csv, cat/notes.txt, dog/pipe\n" in said
    assert "folders without images are passed over (1): unused\n" in said
    assert "in no class of training or evaluation are passed over (1): cover.jpg\n" in said


def test_unreadable_images_are_counted_named_and_skipped(folder, capsys):
    before = digests(load(folder))
    (folder / "cat" / "a.JPG").touch()
    (folder / "cat" / "b.png").write_bytes((folder / "cat" / "0.png").read_bytes()[:200])
    (folder / "cat" / "c.HEIC").write_bytes(b"\0\0\0\x18ftypheic")
    (folder / "cat" / "d.jpg").write_text("<html>404</html>")
    (folder / "cat" / "e.jpg").symlink_to("nowhere")
    with pytest.raises(ValueError, match=r"(?s)5 of 17 images skipped.*accept=skipped$"):
        load(folder)
    assert digests(load(folder, accept="skipped")) == before
    said = capsys.readouterr().out.replace(f"{folder}/cat/", "")
    assert "5 of 17 images skipped: a.JPG is empty; b.png is damaged (" in said
    assert "c.HEIC is HEIC, which Pillow cannot read: convert it" in said
    assert "d.jpg is not an image that Pillow can read; e.jpg is a link to nothing" in said


def test_a_class_without_a_readable_image_is_refused(folder):
    (folder / "eel").mkdir()
    (folder / "eel" / "1.heic").touch()
    with pytest.raises(ValueError, match="must have an image that can be read, got none for eel: convert"):
        load(folder)


def test_links_are_followed_but_not_in_circles(folder, tmp_path):
    linked = tmp_path / "linked"
    (linked / "dog").mkdir(parents=True)
    (linked / "cat").symlink_to(folder / "cat")
    for file in (folder / "dog").iterdir():
        (linked / "dog" / file.name).symlink_to(file)
    before = digests(load(folder))
    (linked / "dog" / "up").symlink_to("..")
    (linked / "dog" / "far up").symlink_to(tmp_path)
    (linked / "dog" / "itself").symlink_to("itself")
    assert digests(load(linked)) == before


def test_names_of_classes_are_the_same_text_on_every_system(tmp_path):
    found = load(photos.write(tmp_path, {"train/cafe\u0301": 2, "train/猫, 1": 2, "val/caf\u00e9": 1}))
    assert counts(found) == ({"caf\u00e9": 2, "猫, 1": 2}, {"caf\u00e9": 1})


OWN = ({"a": 2, "b": 3}, {"b": 1})
HELD_OUT = ({"a": 1, "b": 2}, {"a": 1, "b": 1})
LAYOUTS = {
    **{name: ({"train/a": 2, "train/b": 3, f"{name}/b": 1}, OWN) for name in ("val", "valid", "validation", "test")},
    "validation before test": ({"Training/a": 2, "Training/b": 3, "Test/a": 4, "Validation/b": 1}, OWN),
    "unpacked twice": ({"x/seg_train/seg_train/a": 2, "x/seg_train/seg_train/b": 3, "x/seg_test/seg_test/b": 1}, OWN),
    "more beside": ({"train/a": 2, "train/b": 3, "val/b/2020": 1, "samples": 2}, OWN),
    "validation beside classes": ({"a": 2, "b": 3, "val/b": 1}, OWN),
    "wrapped": ({"photos/a": 2, "photos/b": 3}, HELD_OUT),
    "only training": ({"train/a": 2, "train/b": 3}, HELD_OUT),
    "tests without classes": ({"train/a": 2, "train/b": 3, "test": 4}, HELD_OUT),
    "tests of an unknown class": ({"train/a": 2, "train/b": 3, "test/unknown": 4}, HELD_OUT),
    "vehicles": ({"car": 2, "train": 3}, ({"car": 1, "train": 2}, {"car": 1, "train": 1})),
    "vehicles in splits": ({"train/car": 2, "train/train": 3, "val/train": 1}, ({"car": 2, "train": 3}, {"train": 1})),
}


@pytest.mark.parametrize(("layout", "expected"), LAYOUTS.values(), ids=LAYOUTS)
def test_splits_are_found_by_their_names(layout, expected, tmp_path):
    assert counts(load(photos.write(tmp_path, layout))) == expected


@pytest.mark.parametrize("place", ["other", "photos/mine", "photos/val"])
def test_eval_data_replace_the_own_folder_and_are_never_trained_on(place, tmp_path):
    photos.write(tmp_path, {"photos/a": 2, "photos/b": 3, "photos/test/a": 4, f"{place}/b": 1})
    found = load(tmp_path / "photos", tmp_path / place)
    assert counts(found) == OWN
    assert images.Images(found.evaluation, found.classes, SMALL).read(np.array([0]), None)["label"] == [1]


def test_copies_across_classes_and_splits_are_pointed_out(folder, capsys):
    shutil.copy(folder / "cat" / "3.png", folder / "dog" / "x.png")
    with pytest.raises(ValueError, match="accept=labels"):
        load(folder)
    load(folder, folder, accept="labels")
    said = capsys.readouterr().out.replace(f"{folder}/", "")
    assert "1 of 13 images also in another class, such as cat/3.png and dog/x.png" in said
    assert "the images for evaluation are also trained on" in said


@pytest.mark.parametrize(
    ("layout", "message"),
    [
        ({}, "must hold images in one sub-folder per class, got .* with no files"),
        ({".": 3}, "at least two classes, .* with none: sort"),
        ({"cat": 3}, "at least two classes, .* with cat: sort"),
        ({"train": 3, "test": 3}, "at least two classes, .*train with none: sort"),
        ({"a": 1, "b": 1}, "must have a class with two different images"),
        ({"train/a": 2, "train/b": 2, "val/A": 1}, "must be among those of training, a, b, got A: rename"),
        ({"train/a": 2, "train/b": 2, "extra": 2}, "must show whether .*train is a class or has the classes"),
    ],
)
def test_a_folder_that_cannot_be_trained_on_gets_a_sentence(layout, message, tmp_path):
    with pytest.raises(ValueError, match=message):
        load(photos.write(tmp_path, layout))


def test_what_is_no_folder_of_images_gets_a_sentence(folder, tmp_path):
    (tmp_path / "texts").mkdir()
    (tmp_path / "texts" / "a.txt").touch()
    with pytest.raises(ValueError, match=r"with only .*a.txt \(for text, name a language model"):
        load(tmp_path / "texts")
    with pytest.raises(ValueError, match=r"`--data` must be a folder of images, got .* where there is a file"):
        load(tmp_path / "texts" / "a.txt")
    with pytest.raises(ValueError, match=r"`--eval_data` must be a folder of images, got .* where there is nothing"):
        load(folder, tmp_path / "missing")
    with pytest.raises(ValueError, match="`--eval_data` must have sub-folders with the names of classes"):
        load(folder, photos.write(tmp_path, {"flat": 1}) / "flat")
    with pytest.raises(ValueError, match=r"`config.dataset.train_split` must be one of the labelled splits"):
        load(folder, train_split="train[:50%]")


def test_a_folder_of_photos_as_data_dir_is_not_written_to_and_names_the_flag(folder):
    with pytest.raises(ValueError, match=f"to train on these files, pass --data={folder} in its place"):
        data.load("fashion_mnist", "train", data_dir=folder)
    assert sorted(os.listdir(folder)) == ["cat", "dog"]


def test_photos_beside_a_data_set_that_0_2_wrote_among_them_are_not_mistaken_for_it(folder, data_dir):
    before = digests(load(folder))
    shutil.copytree(data_dir / "fashion_mnist", folder / "fashion_mnist")
    assert digests(load(folder)) == before
    config = trainer.load_config()
    config.dataset.data_dir = str(folder)
    with pytest.raises(ValueError, match=f"to train on them, pass --data={folder} in its place.*accept=unread"):
        builtin.load_data(config)
    config.dataset.accept = "unread"
    assert builtin.load_data(config)[0].name == "fashion_mnist"


def test_only_new_and_changed_files_are_decoded_again(folder, cache_folder, monkeypatch):
    decoded = []
    decode = examples.deep_extent  # the first to look into a file
    monkeypatch.setattr(examples, "deep_extent", lambda file, **how: decoded.append(file.name) or decode(file, **how))
    before = digests(load(folder))
    assert digests(load(folder)) == before
    assert len(decoded) == 12
    (folder / "cat" / "0.png").write_bytes(b"")
    assert sum(map(len, load(folder, accept="skipped")[:2])) == 11
    assert decoded[12:] == [str(folder / "cat" / "0.png")]
    (notes,) = cache_folder.glob("images/*.json")
    notes.write_text('{"cut')
    assert sum(map(len, load(folder, accept="skipped")[:2])) == 11
    monkeypatch.setenv(cache.VARIABLE, str(notes / "cannot be made"))
    assert sum(map(len, load(folder, accept="skipped")[:2])) == 11


def test_augmentation_follows_from_seed_step_and_row_alone(folder):
    found = load(folder)
    split = images.Images(found.train, found.classes, SMALL)

    def read(rows, seed=0, step=0):
        return np.stack(split.read(np.zeros(len(rows), int), Draw(seed, step, np.array(rows), 4))["image"])

    whole = read([0, 1, 2, 3])
    np.testing.assert_array_equal(read([3, 2]), whole[[3, 2]])
    central = split.read(np.array([0]), None)["image"]
    assert len({x.tobytes() for x in [*whole, *read([0], seed=1), *read([0], step=1), *central]}) == 7


def test_a_file_that_goes_during_a_run_is_named(folder):
    found = load(folder)
    shutil.rmtree(folder / "cat")
    with pytest.raises(ValueError, match=r"cat/\d.png could be read when the run began, but is missing"):
        images.Images(found.train, found.classes, SMALL).read(np.array([0]), None)


@pytest.mark.slow
def test_a_bucket_gives_what_a_disk_gives_and_forgets_what_was_deleted(folder, bucket):
    (folder / "cat" / "._0.png").touch()
    for name in ("cat", "dog"):
        cache.upload(sorted((folder / name).iterdir()), bucket / "photos" / name)
    assert digests(load(f"{bucket}/photos/")) == digests(load(folder))
    (bucket / "photos" / "cat" / "0.png").unlink()
    (folder / "cat" / "0.png").unlink()
    assert digests(load(f"{bucket}/photos")) == digests(load(folder))
    with pytest.raises(ValueError, match="below which there is nothing"):
        load(f"{bucket}/phot")
