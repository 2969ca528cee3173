"""Held-out data are never trained on silently, and stored runs keep their splits."""

import json
import pathlib

import pytest

from crossover_jax import trainer
from crossover_jax.trainer.data import images
from crossover_jax.trainer.data.documents import listing
from crossover_jax.trainer.settings.resolve import with_config_rules
from crossover_jax.trainer.settings.revisions import pin_revisions
from crossover_jax.trainer.settings.stored import StoredSettings
from tests.trainer.data.hub_layouts import write
from tests.trainer.documents import stored
from tests.trainer.documents.reading import jsonl, load, load_whole_file, texts, write_data_file
from tests.trainer.hub_server import hub  # noqa: F401  # pytest finds fixtures by name
from tests.trainer.images import photos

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
def test_text_is_held_out_by_its_name_but_not_in_a_stored_run(pair, tmp_path, capsys):
    train, held_out = (f"{name}.jsonl" for name in pair)
    write(tmp_path, [train, held_out])
    assert list(map(texts, load(tmp_path))) == [[train], [held_out]]
    assert "warning" not in capsys.readouterr().out
    other = write_data_file(tmp_path / ".other.txt", "other")
    assert texts(load(tmp_path, other, reader_version=2)[0]) == sorted([train, held_out])
    assert "warning: 1 file trained on despite the name" in capsys.readouterr().out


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


def test_a_stored_run_keeps_its_images_and_sheets(tmp_path):
    assert len(images.load(tables(tmp_path, ["train", "tests"]), held_out=0.1, reader_version=2).train) == 6
    book = stored.workbook(trn=[["text"], ["a"]], tst=[["text"], ["b"]])
    assert texts(load_whole_file(write_data_file(tmp_path / "a.xlsx", book), reader_version=2)) == ["a", "b"]


def test_only_a_new_run_takes_the_latest_rules(tmp_path):
    config = trainer.load_config(model="decoder", data=str(write(tmp_path, ["a.txt"])))
    assert with_config_rules(config).dataset.reader_version == 3
    assert with_config_rules(config, StoredSettings({"dataset.reader_version": 2})).dataset.reader_version == 2


def test_what_may_be_held_out_under_another_name_is_a_warning(tmp_path, capsys):
    load(write(tmp_path / "a", ["train.jsonl", "unseen.jsonl"]))
    assert "warning: 1 file of no split trained on" in capsys.readouterr().out
    images.load(tables(tmp_path / "b", ["train", "unseen"]), held_out=0.1)
    assert "warning: 1 table of no split" in capsys.readouterr().out
    for row in ({"text": "a"}, {"question": "q", "answer": "a"}):
        load_whole_file(write_data_file(tmp_path / "c.jsonl", jsonl(row | {"use": use} for use in ("train", "Test"))))
        assert "warning: 2 of 2 rows with the column `use`" in capsys.readouterr().out


def test_a_link_does_not_bring_held_out_text_into_training(tmp_path):
    write(tmp_path, ["train/a.txt", "test/b.txt"])
    (tmp_path / "train" / "more").symlink_to("../test")
    assert list(map(texts, load(tmp_path))) == [["train/a.txt"], ["test/b.txt"]]
    assert texts(load(tmp_path, reader_version=2)[0]) == ["test/b.txt", "train/a.txt"]


@pytest.mark.parametrize("theirs", OF_DATASETS, ids=lambda theirs: theirs["files"])
def test_a_repository_has_the_splits_that_datasets_gives_it(theirs, hub, tmp_path):  # noqa: F811  # a fixture
    hub.publish("me/set", write(tmp_path, theirs["files"].split()), kind="dataset")
    train, held_out = (
        [source.name.removeprefix(f"{URL}/") for source in part] for part in listing.files(URL, None)[:2]
    )
    assert (train, held_out) == (theirs["train"], theirs.get("validation", theirs.get("test", [])))


def test_a_stored_run_keeps_its_files_of_the_hub(hub, tmp_path):  # noqa: F811  # a fixture
    names = ["data/train-00000-of-00001.jsonl", "raw/dump.jsonl", "requirements.txt"]
    hub.publish("me/set", write(tmp_path, names), kind="dataset")
    assert texts(load_whole_file(URL, reader_version=2)) == names


@pytest.mark.parametrize("revision", ["refs%2Fconvert%2Fparquet", "refs/convert/parquet"])
def test_a_branch_may_have_slashes(revision, hub, tmp_path):  # noqa: F811  # a fixture
    commit = hub.publish("me/set", write(tmp_path, ["en/a.txt"]), kind="dataset", branch="refs/convert/parquet")
    config = trainer.load_config(model="decoder", data=f"{URL}@{revision}/en")
    pin_revisions(config)
    assert config.dataset.revision == commit
    assert texts(load_whole_file(config.dataset.data_dir)) == ["en/a.txt"]
