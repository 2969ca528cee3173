"""Held-out data are never trained on silently."""

import json
import pathlib

import pytest

from crossover_jax import trainer
from crossover_jax.finetuning.data import images
from crossover_jax.finetuning.data.documents import listing
from crossover_jax.finetuning.data.documents.reading import Reading
from crossover_jax.finetuning.data.images import doubts
from crossover_jax.finetuning.revisions import pin_revisions
from crossover_jax.trainer.configs.config import freeze
from crossover_jax.trainer.data.account import Account
from tests.finetuning.data.hub_layouts import write
from tests.finetuning.documents import stored
from tests.finetuning.documents.reading import accepting, jsonl, load, load_whole_file, texts, write_data_file
from tests.finetuning.hub_server import hub  # noqa: F401  # pytest finds fixtures by name
from tests.trainer import photos

URL = "hf://datasets/me/set"
OF_DATASETS = list(map(json.loads, pathlib.Path(__file__).with_name("datasets.jsonl").read_text().splitlines()))
PAIRS = [
    ("train", "validate"),
    ("trn", "tst"),
    ("ChatTrain", "ChatTest"),
    ("TrainChats", "DevChats"),
    ("train", "tests"),
    ("train", "evals"),
    ("train", "test_public"),
    ("sft_train_v2", "sft_test"),
]


@pytest.mark.parametrize("pair", [*PAIRS, ("chat", "chat_test")], ids=" ".join)
def test_text_is_held_out_by_its_name(pair, tmp_path, capsys):
    train, held_out = (f"{name}.jsonl" for name in pair)
    write(tmp_path, [train, held_out])
    assert list(map(texts, load(tmp_path))) == [[train], [held_out]]
    assert "warning" not in capsys.readouterr().out


def tables(root, names):
    photos.write(root, {"all": 4 * len(names)})
    for number, name in enumerate(names):
        write_data_file(
            root / f"{name}.csv", "file,label\n" + "".join(f"{4 * number + row}.png,c{row % 2}\n" for row in range(4))
        )
    return root


@pytest.mark.parametrize(("train", "held_out"), PAIRS)
def test_images_and_sheets_have_the_same_words(train, held_out, tmp_path):
    counts = {f"{train}/cat": 2, f"{train}/dog": 2, f"{held_out}/cat": 2, f"{held_out}/dog": 2}
    for root in (photos.write(tmp_path / "a", counts), tables(tmp_path / "b", [train, held_out])):
        data = images.load(root, held_out=0.1)
        assert (len(data.train), len(data.evaluation)) == (4, 4)
    book = stored.workbook(**{name: [["text"], [name]] for name in (train, held_out)})
    assert texts(load_whole_file(write_data_file(tmp_path / "a.xlsx", book))) == [train]


def write_flagged_table(root, header, training, held_out):
    """Write a table of twelve photos, whose last four rows end in `held_out`."""
    photos.write(root, {"all": 12})
    rows = "".join(f"{row}.png,c{row % 2},{training if row < 8 else held_out}\n" for row in range(12))
    write_data_file(root / "labels.csv", f"file,label,{header}\n{rows}")
    return root


@pytest.mark.parametrize(
    "columns",
    [
        ("is_valid", "False", "True"),
        ("Is Valid", "FALSE", "TRUE"),
        ("isValidation", "no", "yes"),
        ("is-test", "0.0", "1.0"),
        ("is_training_image", "1", "0"),
        ("Is Val?", "", "x"),
        ("is_train,is_val,is_test", "1,0,0", "0,1,0"),
    ],
    ids=lambda columns: columns[0],
)
def test_a_column_of_yes_and_no_splits_the_rows(columns, tmp_path):
    root = write_flagged_table(tmp_path, *columns)
    assert sorted(images.load(root, held_out=0.5).evaluation.source.entries[i].key for i in range(4)) == sorted(
        f"{row}.png" for row in range(8, 12)
    )


@pytest.mark.parametrize("columns", [("use", "train", "test"), ("valid", "0", "1")], ids=lambda columns: columns[0])
def test_an_unused_column_that_may_split_the_rows_is_refused_with_advice_that_works(columns, tmp_path):
    root = write_flagged_table(tmp_path, *columns)
    with pytest.raises(
        ValueError, match=f"12 rows with the unused column `{columns[0]}`.*{columns[0]}=split"
    ) as refusal:
        images.load(root, held_out=0.5)
    assert len(images.load(root, held_out=0.5, **accepting(refusal.value)).train) == 6
    assert len(images.load(root, held_out=0.5, columns=f"{columns[0]}=split").train) == 8


def test_a_label_that_stands_for_a_missing_value_or_an_error_is_a_warning():
    placeholders = ["NaN", "#DIV/0!", "inf", "-Infinity", "#N/A", "#NAME?", "#WERT!", "<NA>", "None", "\\N", "Err:502"]
    for name in [*placeholders, "infant", "#1", "none", "nat"]:
        account = Account()
        doubts.check_class_names({"cat": 2, name: 2}, account)
        assert any("in a class called" in line for line in account.lines()) == (name in placeholders), name


def test_what_may_be_held_out_under_another_name_is_named(tmp_path, capsys):
    load(write(tmp_path / "a", ["train.jsonl", "unseen.jsonl"]))
    assert "1 file of no split trained on" in capsys.readouterr().out
    with pytest.raises(ValueError, match=r"(?s)trained on despite the name.*accept=splits"):
        load(write(tmp_path / "d", ["chats.jsonl", "blood_test.jsonl"]))
    images.load(tables(tmp_path / "b", ["train", "unseen"]), held_out=0.1)
    assert "1 table of no split" in capsys.readouterr().out
    for row in ({"text": "a"}, {"question": "q", "answer": "a"}):
        path = write_data_file(tmp_path / "c.jsonl", jsonl(row | {"use": use} for use in ("train", "Test")))
        with pytest.raises(ValueError, match=r"2 of 2 rows with the column `use`.*the role split"):
            load_whole_file(path)


def test_a_link_does_not_bring_held_out_text_into_training(tmp_path):
    write(tmp_path, ["train/a.txt", "test/b.txt"])
    (tmp_path / "train" / "more").symlink_to("../test")
    assert list(map(texts, load(tmp_path))) == [["train/a.txt"], ["test/b.txt"]]


@pytest.mark.parametrize("theirs", OF_DATASETS, ids=lambda theirs: theirs["files"])
def test_a_repository_has_the_splits_that_datasets_gives_it(theirs, hub, tmp_path):  # a fixture
    hub.publish("me/set", write(tmp_path, theirs["files"].split()), kind="dataset")
    train, held_out = (
        [source.name.removeprefix(f"{URL}/") for source in part] for part in listing.files(URL, None, Reading(8))[:2]
    )
    assert (train, held_out) == (theirs["train"], theirs.get("validation", theirs.get("test", [])))


@pytest.mark.parametrize("revision", ["refs%2Fconvert%2Fparquet", "refs/convert/parquet"])
def test_a_branch_may_have_slashes(revision, hub, tmp_path):  # a fixture
    commit = hub.publish("me/set", write(tmp_path, ["en/a.txt"]), kind="dataset", branch="refs/convert/parquet")
    config = trainer.load_config(model="decoder", data=f"{URL}@{revision}/en")
    config = pin_revisions(freeze(config))
    assert config["dataset.revision"] == commit
    assert texts(load_whole_file(config.dataset.data_dir)) == ["en/a.txt"]
