"""Each layout is read with the right labels, or questioned; and what is not used is named."""

import json
import re

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from crossover_jax.finetuning.data import images
from crossover_jax.finetuning.data.images.detection import looks_like_images
from crossover_jax.finetuning.data.images.locations import open_location
from crossover_jax.finetuning.data.images.packed import ArrowFile, PackedImages
from crossover_jax.trainer.data import cache
from crossover_jax.trainer.data.account import Account
from tests.finetuning.documents.reading import accepting
from tests.finetuning.images.labelled import (
    DECLARED,
    PETS,
    check_labels_and_count,
    lines,
    pack_images,
    parquet,
    pictures,
    png,
    write,
)

OTHERS = [(0, "dog"), (1, "cat"), (2, "dog")]  # under the same numbers as other classes in `PETS`
FLAT = pictures("{n}.png")
SORTED = pictures("{c}/{n}.png")
LABELS = lines("file_name,label\n", "{n}.png,{c}")
OTHER_LABELS = lines("file_name,label\n", "{n}.png,{c}", OTHERS)
HELD_OUT = (6, 2)
SPLIT = (8, 3)


def two(first, second):
    return pictures(first + "/{n}.png") | pictures(second + "/{n}.png", OTHERS)


def table(header, pattern, name="labels.csv"):
    return {name: lines(header, pattern)}


SPLIT_NAMES = ["TrainSet TestSet", "trainset valset", "TRAININGDATA TESTDATA", "PetsTrain PetsVal", "trainval holdout"]
LAYOUTS = {
    **{names: (two(*(name + "/{c}" for name in names.split())), SPLIT) for names in SPLIT_NAMES},
    "splits inside classes": (two("pets/{c}/train", "pets/{c}/TestImages"), SPLIT),
    "years inside classes": (pictures("{c}/2023/{n}.png", PETS[:4]) | pictures("{c}/2024/{n}.png", PETS[4:]), HELD_OUT),
    "csv": (FLAT | {"labels.csv": LABELS}, HELD_OUT),
    "ids": (pictures("img/00{n}.png") | table(",id,breed\n", "{dog},{n},{c}"), HELD_OUT),
    "unknown names": (FLAT | table("Tier;Datei\n", "{c};{n}.PNG"), HELD_OUT),
    "a title": (FLAT | table("Pets,May\n\nImage Name,Class\n", "{n}.png, {c}"), HELD_OUT),
    "no header": (FLAT | table("", "{n}.png,{c}"), HELD_OUT),
    "a list": (pictures("my images/{n}.png") | table("", "my images/{n}.png {c}", "meta/train.txt"), HELD_OUT),
    "another machine": (pictures("img/{n}.png") | table("path,label\n", r"C:\me\img\{n}.png,{c}"), HELD_OUT),
    "one-hot": (FLAT | table("filename, cat, dog\n", "{n}.png, {cat}, {dog}", "_classes.csv"), HELD_OUT),
    "a mapping": (FLAT | {"labels.json": json.dumps({f"{n}.png": c for n, c in PETS})}, HELD_OUT),
    "jsonl": (FLAT | table("", '{{"file_name": "{n}.png", "labels": ["{c}"]}}', "metadata.jsonl"), HELD_OUT),
    "metadata.parquet": (
        FLAT | {"metadata.parquet": parquet({"file_name": list(FLAT), "label": [c for _, c in PETS]})},
        HELD_OUT,
    ),
    "metadata of splits": (
        two("train", "test") | {"train/metadata.csv": LABELS, "test/metadata.csv": OTHER_LABELS},
        SPLIT,
    ),
    "tables of splits": (two("train_images", "val_images") | {"train.csv": LABELS, "val.csv": OTHER_LABELS}, SPLIT),
    "a competition": (
        two("train", "test")
        | {"train.csv": LABELS, "test.csv": "id\n0.png\n"}
        | table("id,label\n", "{n}.png,cat", "sample_submission.csv"),
        HELD_OUT,
    ),
    "a column of splits": (
        two("x/a", "x/b")
        | {"metadata.csv": lines(lines("file,label,split\n", "a/{n}.png,{c},Training"), "b/{n}.png,{c},val", OTHERS)},
        SPLIT,
    ),
    "parts": (
        pictures("part_1/{n}.png", PETS[:4]) | pictures("part_2/{n}.png", PETS[4:]) | {"a.csv": LABELS},
        HELD_OUT,
    ),
    "a folder that sounds like a split": (
        pictures("test_tube/{n}.png", PETS[::2]) | pictures("yard/{n}.png", PETS[1::2]) | {"metadata.csv": LABELS},
        HELD_OUT,
    ),
    "folders and their numbers": (SORTED | table("file,label\n", "{c}/{n}.png,{dog}"), HELD_OUT),
    "parquet of the Hub": (
        {
            "data/train-00000-of-00002.parquet": pack_images(0, PETS[:5]),
            "data/train-00001-of-00002.parquet": pack_images(0, PETS[5:]),
            "data/validation-00000-of-00001.parquet": pack_images(1, OTHERS),
            "data/test-00000-of-00001.parquet": pack_images(2, label=[-1] * 8),
            "cover.png": png(0, "eel"),
        },
        SPLIT,
    ),
    "parquet of paths": (
        FLAT | {"a.parquet": pack_images(0, image=[{"bytes": None, "path": p} for p in FLAT])},
        HELD_OUT,
    ),
    "parquet of bytes": ({"a.parquet": parquet({"img": list(FLAT.values()), "kind": [c for _, c in PETS]})}, HELD_OUT),
    "save_to_disk": (
        {
            "dataset_dict.json": '{"splits": ["train", "test"]}',
            "train/data-00000-of-00001.arrow": pack_images(0, is_arrow=True),
            "train/cache-0a1b.arrow": pack_images(2, is_arrow=True),
            "test/data-00000-of-00001.arrow": pack_images(1, OTHERS, is_arrow=True),
        },
        SPLIT,
    ),
}


@pytest.mark.parametrize(("files", "sizes"), LAYOUTS.values(), ids=LAYOUTS)
def test_a_layout_gives_each_image_its_class_without_a_warning(files, sizes, tmp_path, capsys):
    assert looks_like_images(str(write(tmp_path, files)))
    assert check_labels_and_count(tmp_path) == sizes
    said = capsys.readouterr().out
    assert "warning:" not in said.lower()
    assert ("held out for evaluation" in said) == (sizes != SPLIT)


QUESTIONED = {
    "batches": (two("batch_1/{c}", "batch_2/{c}"), (8, 3)),
    "years": (two("all/2023/{c}", "all/2024/{c}"), (8, 3)),
    "sites with splits": (two("site1/train/{c}", "site2/val/{c}"), SPLIT),
    "names of files": (pictures("{c}.{n}.png"), HELD_OUT),
    "other folders": (
        pictures("big/{n}.png", PETS[:4]) | pictures("small/{n}.png", PETS[4:]) | {"a.csv": LABELS},
        HELD_OUT,
    ),
}


@pytest.mark.parametrize(("files", "sizes"), QUESTIONED.values(), ids=QUESTIONED)
def test_a_doubtful_layout_is_refused_with_the_flag_that_reads_it(files, sizes, tmp_path):
    with pytest.raises(ValueError, match=r"--config\.dataset\.columns=") as refusal:
        check_labels_and_count(write(tmp_path, files))
    assert check_labels_and_count(tmp_path, columns=re.search(r"columns=(\w+=label)", str(refusal.value))[1]) == sizes


REFUSED = {
    "segmentation": two("images", "masks"),
    "cat, dog again in pets": two("{c}", "pets/{c}"),
    "at least two classes": two("TrainSet", "TestSet"),
    "Captions, boxes": FLAT | table("file_name,text\n", "{n}.png,a {c}", "metadata.csv"),
    "measurements": FLAT | table("file,target\n", "{n}.png,0.{n}5"),
    "must be one class": FLAT | table("", '{{"file_name": "{n}.png", "objects": {{"bbox": []}}}}', "metadata.jsonl"),
    "several labels": FLAT | table("file,cat,old\n", "{n}.png,{cat},1"),
    "line 10: 0.png must have one class, got cat and dog": FLAT | {"a.csv": LABELS + "0.png,dog\n"},
    "0.png must be one file": two("batch1/x", "batch2/x") | {"metadata.csv": LABELS},
    "line 10": FLAT | {"a.csv": LABELS + "8.png,dog,old\n"},
    "want of the image": {"a.csv": LABELS},
    "must be a whole Parquet": {"a.parquet": pack_images(0), "b.parquet": pack_images(1)[:-9]},
    "one of the 3 declared classes, got 7": {"a.parquet": pack_images(0, label=[7] * 8)},
    "must be one data set": {f"{subset}/train-00000-of-00001.parquet": pack_images(subset) for subset in "ab"},
    "train_split` must be one of .* 1, 0": FLAT | table("file,label,split\n", "{n}.png,{c},{cat}"),
    "unpack them": {"train.zip": b"PK", "00000.tar": b""},
    "arrays need a task": {"MNIST/raw/train-images-idx3-ubyte": b"\0\0\x08\x03"},
}


@pytest.mark.parametrize("cause", REFUSED)
def test_what_is_no_classification_is_refused_with_the_cause(cause, tmp_path):
    with pytest.raises(ValueError, match=cause):
        images.load(write(tmp_path, REFUSED[cause]), held_out=0.25)


DOUBTED = {
    "2 folders taken for classes, although they have the same .*folder2=label": two("Lernen/{c}", "Probe/{c}"),
    "3 images in a class called `unlabeled`": two("{c}", "unlabeled"),
    "3 images in a class called `test`": two("{c}", "test"),
    "3 images in the class `c_at`, beside `Cat`": two("Cat", "c_at"),
    "1 image in a class whose name lists other": FLAT | {"a.csv": LABELS.replace("0.png,cat", "0.png,cat dog")},
    "1 row left out for want of a label: .*a.csv, line 3": FLAT | {"a.csv": LABELS.replace("1.png,dog", "1.png,")},
    "1 row left out for want of the image": two("train", "val")
    | {"train.csv": LABELS, "val.csv": OTHER_LABELS + "7.png,cat"},
    "3 images neither trained nor evaluated on": FLAT | pictures("x{n}.png", OTHERS) | {"a.csv": LABELS},
    "8 rows with the unused column `species`": FLAT | table("file,label,species\n", "{n}.png,{c},x"),
    "8 images of the unused split `extra`": {f"{s}-00000-of-00001.parquet": pack_images(s) for s in ("train", "extra")},
    "3 images named as for evaluation": pictures("{c}/train_{n}.png") | pictures("{c}/test_{n}.png", OTHERS),
    "1 table not used, .*columns=author=label": SORTED | table("file,author\n", "{n}.png,me", "metadata.csv"),
    "1 image alone in a class: 'cta'": FLAT | {"a.csv": LABELS.replace("0.png,cat", "0.png,cta")},
    "1 archive not read": SORTED | {"eel.zip": b"PK"},
}


@pytest.mark.parametrize("cause", DOUBTED)
def test_what_changes_the_model_is_refused_with_a_flag_that_accepts_it(cause, tmp_path, capsys):
    with pytest.raises(ValueError, match="would not learn the data") as refusal:
        images.load(write(tmp_path, DOUBTED[cause]), held_out=0.25)
    assert re.search(f"^warning: {cause}", capsys.readouterr().out, re.MULTILINE)
    images.load(tmp_path, held_out=0.25, **accepting(refusal.value))


@settings(max_examples=60, suppress_health_check=list(HealthCheck))
@given(st.data())
def test_any_further_file_is_used_or_named(tmp_path_factory, capsys, data):
    files, sizes = LAYOUTS[data.draw(st.sampled_from(sorted(LAYOUTS)))]
    parents = data.draw(st.sampled_from(sorted(files))).split("/")[:-1]
    parents = parents[: data.draw(st.integers(0, len(parents)))]
    name = data.draw(st.sampled_from(["0-marker.png", ".marker.png", "0-marker.doc", "0-marker.csv"]))
    content = png(0, "eel") if name.endswith(".png") else "a,b\nx,y\n"
    folder = write(tmp_path_factory.mktemp("data"), files | {"/".join([*parents, name]): content})
    loaded = images.load(folder, held_out=0.25, accept="all")
    is_named = "marker" in capsys.readouterr().out
    assert len(loaded.train) + len(loaded.evaluation) == sum(sizes) + (not is_named)


def test_columns_are_given_roles_or_ignored_and_a_corrected_label_counts(tmp_path, capsys):
    write(tmp_path, FLAT | table("file,label,pet,fold,notes\n", "{n}.png,{dog},{c},f{cat},x"))
    assert images.load(tmp_path, held_out=0.25).classes == ["0", "1"]
    assert "8 rows with the unused column `pet`" in capsys.readouterr().out
    assert check_labels_and_count(tmp_path, columns="Pet=label,notes=ignore") == HELD_OUT
    assert "8 rows with the ignored column `notes`" in capsys.readouterr().out
    folds = {"train_split": "f0", "eval_split": "f1", "classes": ["cat", "dog"]}
    assert check_labels_and_count(tmp_path, columns="pet=label,fold=split", **folds) == (4, 4)
    for wrong in ("pets=label", "pet=label,folds=split", "pet=label,fold=label", "folder3=label"):
        with pytest.raises(ValueError, match=r"config\.dataset\.columns"):
            check_labels_and_count(tmp_path, columns=wrong)


def test_single_tables_can_be_named(tmp_path):
    tables = {"a.csv": lines("file,label\n", "x/{n}.png,{c}"), "lists/b.csv": lines("", "../y/{n}.png,{c}", OTHERS)}
    write(tmp_path, two("x", "y") | tables | {"c.parquet": pack_images(0), "text.csv": "text,image\nHello,1.png\n"})
    assert check_labels_and_count(tmp_path / "a.csv") == check_labels_and_count(tmp_path / "c.parquet") == HELD_OUT
    assert check_labels_and_count(tmp_path / "a.csv", tmp_path / "lists/b.csv") == SPLIT
    assert images.load(tmp_path / "c.parquet", held_out=0.25).classes == DECLARED
    assert [looks_like_images(str(tmp_path / name)) for name in ("a.csv", "c.parquet", "text.csv")] == [
        True,
        True,
        False,
    ]


def test_a_table_for_evaluation_inside_the_data_is_not_trained_on(tmp_path):
    write(tmp_path, {"a.parquet": pack_images(0), "b.parquet": pack_images(1, OTHERS)})
    assert check_labels_and_count(tmp_path, tmp_path / "b.parquet") == SPLIT


@pytest.mark.parametrize("pattern", ["{c}/{n}.png", "train/{c}/2024/{n}.png"])
def test_with_the_classes_of_a_run_one_of_them_is_enough_and_another_is_refused(pattern, tmp_path):
    write(tmp_path, pictures(pattern, PETS[::2]))
    assert check_labels_and_count(tmp_path, classes=DECLARED) == (3, 1)
    write(tmp_path, pictures(pattern))
    with pytest.raises(ValueError, match="must be among those of the run, dog, eel, got cat: rename"):
        check_labels_and_count(tmp_path, classes=DECLARED[:2])


@pytest.mark.slow
def test_tables_in_a_bucket(tmp_path, bucket):
    cache.upload(sorted(write(tmp_path / "a", FLAT | {"labels.csv": LABELS}).iterdir()), bucket / "a")
    cache.upload([write(tmp_path, {"b.parquet": pack_images(0)}) / "b.parquet"], bucket)
    for name in ("a", "a/labels.csv", "b.parquet"):
        assert check_labels_and_count(f"{bucket}/{name}") == HELD_OUT


def test_the_cached_images_of_a_table_follow_its_column_and_its_file(tmp_path):
    for columns in ({"front": [b"a"], "back": [b"b"]}, {"front": [b"another"]}):
        (tmp_path / "t.parquet").write_bytes(parquet(columns))
        table = ArrowFile(open_location("--data", tmp_path, None, Account()), "t.parquet")
        assert {name: [PackedImages(table, name).open(1).read()] for name in columns} == columns
