"""No name, suffix or cell makes data leave a run unasked. Oracle: each file, row and image is known by its content."""

import json
import pathlib

import pytest

from crossover_jax.finetuning.data import images
from crossover_jax.finetuning.data.images.detection import looks_like_images
from tests.finetuning.documents import stored
from tests.finetuning.documents.reading import accepting, jsonl, load, table, texts, write_data_file
from tests.finetuning.hub_server import hub as hub
from tests.finetuning.images import labelled
from tests.trainer import photos

URL = "hf://datasets/me/set"
HASHED = "a held-out part of"


def pages(*folders, suffix=".md", count=10):
    return [f"{folder}page{number}{suffix}" for folder in folders or [""] for number in range(count)]


def write(root, names):
    """Write files of one size, each of which holds its own name."""
    for name in names:
        text = name.ljust(100)
        write_data_file(root / name, json.dumps({"text": text}) if name.endswith(".jsonl") else text)
    return root


def names_in(*splits):
    return sorted(text.strip() for split in splits for text in texts(split))


def assert_all_is_used(names, splits):
    assert names_in(*splits) == sorted(names)
    assert splits[1].origin.startswith(HASHED)


WHOLE = {
    "a page on tests": [*pages(), "unit-testing.md"],
    "two pages": [*pages(), "training.md", "evaluation.md"],
    "pages named like splits": [*pages(), "train.md", "test.md", "validation.md"],
    "a short manual": ["intro.rst", "install.rst", "training.rst", "testing.rst"],
    "a page and its tests": [*pages(), "unit.md", "unit-testing.md"],
    "nested pages": [*pages("", "modes/"), "modes/train.md", "modes/val.md"],
    "nested text": [*pages(suffix=".txt"), "library/test.txt", "howto/unit-testing.txt"],
    "a small chapter": [*pages(), "dev/setup.md", "dev/style.md"],
    "chapters with further words": pages("guide/", "dev-tools/", "load-testing/", "model-training/"),
    "a README for each chapter": [f"{chapter}/{page}" for chapter in "abc" for page in ("README.md", "more.md")],
    "nested changelogs": [*pages(), "api/changelog.md", "legal/license.md"],
    "one topic among many tables": [*pages(suffix=".jsonl", count=100), "blood_test.jsonl", "dog_training.jsonl"],
}


@pytest.mark.parametrize("names", WHOLE.values(), ids=WHOLE)
def test_a_few_names_do_not_decide_for_a_folder(names, tmp_path):
    assert_all_is_used(names, load(write(tmp_path, names)))


def test_programs_are_no_splits(tmp_path):
    names = [*pages(suffix=".py"), "train.py", "eval.py", "test_train.py", *(f"test_{name}.py" for name in "abcdefg")]
    assert_all_is_used(names, load(f"{write(tmp_path, names)}/**/*.py"))


CHAPTERS = {
    "dev and testing": pages("guide/", "dev/", "testing/"),
    "dev": pages("guide/", "dev/"),
    "validation": pages("guide/", "api/", "validation/"),
    "training and evaluation": pages("guide/", "training/", "evaluation/"),
    "text": pages("guide/", "training/", "evaluation/", suffix=".txt"),
    "nested": pages("docs/guide/", "docs/tests/", "blog/"),
    "tables": pages("guide/", "dev/", "testing/", suffix=".jsonl"),
    "departments": ["sales.jsonl", "dev.jsonl", "testing.jsonl"],
}


@pytest.mark.parametrize("names", CHAPTERS.values(), ids=CHAPTERS)
def test_chapters_named_like_splits_are_refused_with_a_flag_that_trains_on_all(names, tmp_path):
    with pytest.raises(ValueError, match=r"despite the name.*--eval_data") as refusal:
        load(write(tmp_path, names))
    assert_all_is_used(names, load(tmp_path, **accepting(refusal.value)))


@pytest.mark.parametrize(
    ("train", "held_out", "unused"),
    [
        (pages(), pages("val/"), []),
        (pages("train/"), pages("dev/", count=2), pages("test/", count=2)),
        (pages(suffix=".txt"), pages("test/", suffix=".txt", count=2), []),
        (pages(suffix=".txt"), pages("TestSet2/", suffix=".txt"), []),
        (pages(suffix=".jsonl"), pages("test/", suffix=".jsonl"), []),
        (["en/corpus.txt"], ["en/valid.txt"], ["en/test.txt"]),
        (["chat.jsonl"], ["chat_dev.jsonl"], ["chat_test.jsonl"]),
        (["a.jsonl", "b.jsonl"], ["validation.jsonl"], ["test.jsonl"]),
        (["wiki.train.txt"], ["wiki.valid.txt"], ["wiki.test.txt", "README.md", "LICENSE", "prepare.py"]),
        (["de/train.jsonl", "en/train.jsonl"], ["de/dev.jsonl", "en/dev.jsonl"], ["de/README.md", "en/README.md"]),
        ([*pages(), "train.jsonl"], ["test.jsonl"], []),
    ],
    ids=lambda names: "".join(names[-1:]),
)
def test_what_plainly_is_a_split_stays_one(train, held_out, unused, tmp_path):
    splits = load(write(tmp_path, train + held_out + unused))
    assert list(map(names_in, splits)) == [sorted(train), held_out]


LOST = {
    "suffix .adoc": ["a.adoc", "b.adoc"],
    "suffix .py": pages(suffix=".py", count=4),
    "no suffix": ["notes"],
    "suffix .bak": ["chat.jsonl.bak"],
    "suffix .pdf": ["paper.pdf"],
}


@pytest.mark.parametrize("cause", LOST)
def test_text_in_other_formats_counts_by_its_size(cause, tmp_path):
    write(tmp_path, pages() + LOST[cause])
    lost = 100 * len(LOST[cause])
    with pytest.raises(ValueError, match=rf"{lost} of {1000 + lost:,} bytes .*\({cause}\)") as refusal:
        load(tmp_path)
    assert_all_is_used(pages(), load(tmp_path, **accepting(refusal.value)))
    write_data_file(tmp_path / "long.md", "word " * 20 * lost)
    load(tmp_path)


def test_a_split_that_may_be_none_counts_if_it_is_unused(tmp_path):
    write(tmp_path, [*pages(suffix=".jsonl"), "dev.jsonl", "testing.jsonl"])
    with pytest.raises(ValueError, match=r"not read \(test split\): \S+testing.jsonl"):
        load(tmp_path)


def test_files_for_evaluation_are_not_cut_down_to_one_by_its_name(tmp_path):
    write(tmp_path, ["a.txt", *pages("other/", suffix=".txt"), "other/testing.txt"])
    with pytest.raises(ValueError, match="no split"):
        load(tmp_path / "a.txt", tmp_path / "other")


def test_no_flag_is_offered_that_would_train_on_a_remnant(tmp_path):
    write(tmp_path, ["design.rst", "usage.rst", *pages(suffix=".py")])
    with pytest.raises(ValueError, match=r"'\*\*/\*\.py'\nThat is most of the data") as refusal:
        load(tmp_path)
    assert "accept" not in str(refusal.value).replace(str(tmp_path), "")
    assert names_in(*load(tmp_path, accept="unread")) == ["design.rst", "usage.rst"]  # as a stored run may ask


def test_what_accompanies_pages_is_passed_over(tmp_path):
    write(tmp_path, [*pages(count=60), "README.md", "conf.py", "Makefile", "logo.svg", "requirements.txt"])
    write_data_file(tmp_path / "font.woff", bytes(5000))
    write_data_file(tmp_path / "package.json", '{"name": "docs"}')
    write_data_file(tmp_path / "test.json", "[1, 2]")
    write_data_file(tmp_path / "sizes.csv", "width,height\n1,2\n")
    assert_all_is_used(pages(count=60), load(tmp_path))


def test_a_table_with_other_columns_counts_and_the_main_one_gets_roles_suggested(tmp_path):
    write(tmp_path, pages(suffix=".jsonl"))
    write_data_file(tmp_path / "more.csv", "body\n" + "word\n" * 20)
    with pytest.raises(ValueError, match=r"unknown columns\): \S+more.csv"):
        load(tmp_path)
    assert names_in(*load(tmp_path, columns="body=text")).count("word") == 20
    write_data_file(tmp_path / "more.csv", "body\n" + "word\n" * 2000)
    with pytest.raises(ValueError, match="columns=body=text"):
        load(tmp_path)


def test_a_small_held_out_table_with_other_columns_is_not_replaced_by_a_hash(tmp_path):
    write_data_file(write(tmp_path, pages(suffix=".jsonl")) / "dev.csv", "body\na")
    with pytest.raises(ValueError, match=r"dev\.csv, line 1: a row must have"):
        load(tmp_path)


def test_a_long_file_is_not_lost_for_its_name(tmp_path):
    write_data_file(write(tmp_path, pages()) / "CHANGELOG.md", "A change. " * 4000)
    assert sum(split.part.tokens for split in load(tmp_path)) > 41_000
    write_data_file(tmp_path / "state.json", jsonl([{"text": "Ohio"}] * 2000))
    with pytest.raises(ValueError, match=r"not read \(named state.json\)"):
        load(tmp_path)


@pytest.mark.parametrize("rows", [["a", "b", "c"], ["x", "y"]], ids=["more", "others"])
def test_a_workbook_is_left_out_only_if_its_export_has_its_rows(rows, tmp_path):
    write_data_file(tmp_path / "faq.csv", "text\na\nb\n")
    write_data_file(tmp_path / "faq.xlsx", stored.workbook(first=[["text"], *([row] for row in rows)]))
    with pytest.raises(ValueError, match="named like a table with other rows"):
        load(tmp_path)


def test_pages_on_the_hub_are_read_like_a_folder_and_other_tables_count(hub, tmp_path):
    names = WHOLE["two pages"]
    hub.publish("me/set", write(tmp_path / "a", names), kind="dataset")
    assert_all_is_used(names, load(URL))
    names = ["train.jsonl", "test.jsonl", "notes.txt", "make.py"]
    hub.publish("me/plain", write(tmp_path / "b", names), kind="dataset")
    assert list(map(names_in, load("hf://datasets/me/plain"))) == [["train.jsonl"], ["test.jsonl"]]
    names = [*pages(suffix=".jsonl"), "training.jsonl"]
    hub.publish("me/topics", write(tmp_path / "c", names), kind="dataset")
    assert_all_is_used(names, load("hf://datasets/me/topics"))
    hub.publish("me/more", write(tmp_path / "d", ["train.jsonl", "test.jsonl", "more.jsonl"]), kind="dataset")
    with pytest.raises(ValueError, match=r"1 of 3 files not read \(no split\)"):
        load("hf://datasets/me/more")


# Rows


@pytest.mark.parametrize(
    ("column", "kept", "lost"),
    [
        ("label", True, False),
        ("correct", "yes", "false"),
        ("weight", 1, 0),
        ("skip", 0, 25),
        ("exclude", False, True),
        ("train", True, False),
    ],
)
def test_rows_that_a_guessed_filter_leaves_out_count(column, kept, lost, tmp_path):
    rows = [{"question": f"Q{n}", "answer": "A", column: lost if n < 2 else kept} for n in range(101)]
    assert len(names_in(*load(write_data_file(tmp_path / "a.jsonl", jsonl(rows[1:]))))) == 99
    path = write_data_file(tmp_path / "a.jsonl", jsonl(rows))
    with pytest.raises(ValueError, match=f"2 of 101 rows left out, since `{column}`") as refusal:
        load(path)
    assert len(names_in(*load(path, **accepting(refusal.value)))) == 99
    assert len(names_in(*load(path, columns=f"{column}=ignore"))) == 101


@pytest.mark.parametrize("column", ["label", "kto_tag"])
def test_the_labels_of_kto_filter_without_a_flag(column, tmp_path):
    rows = [{"prompt": "Q", "completion": str(n), column: n < 5} for n in range(10)]
    assert names_in(*load(write_data_file(tmp_path / "a.jsonl", jsonl(rows)))) == [f"Q{n}" for n in range(5)]


@pytest.mark.parametrize(("column", "values"), [("set", ("prod", "dev", "test")), ("partition", ("home", "testing"))])
def test_a_column_of_topics_is_no_split(column, values, tmp_path):
    rows = [{"text": f"{value}{n}", column: value} for value in values for n in range(5)]
    path = write_data_file(tmp_path / "a.csv", table(rows))
    with pytest.raises(ValueError, match="the role split") as refusal:
        load(path)
    assert_all_is_used([row["text"] for row in rows], load(path, **accepting(refusal.value)))


def test_sheets_of_topics_are_no_splits(tmp_path):
    names = ["Guide", "Dev", "Testing"]
    path = write_data_file(tmp_path / "a.xlsx", stored.workbook(**{name: [["text"], [name]] for name in names}))
    with pytest.raises(ValueError, match="`Dev` read despite its name") as refusal:
        load(path)
    assert_all_is_used(names, load(path, **accepting(refusal.value)))


# Images


def count_images(root, **options):
    return sum(labelled.check_labels_and_count(root, **options))


def test_a_manual_with_figures_is_text_and_photos_with_captions_are_not(tmp_path):
    photos.write(write(tmp_path / "docs", pages()), {"img/setup": 10, "img/usage": 10})
    assert not looks_like_images(str(tmp_path / "docs"))
    root = photos.write(tmp_path / "photos", {"cat": 5, "dog": 5})
    write(root, [*(str(path.relative_to(root).with_suffix(".md")) for path in root.glob("*/*")), "cat/README.md"])
    assert looks_like_images(str(root))
    assert not looks_like_images(str(pathlib.Path(__file__).parents[3] / "docs"))


@pytest.mark.parametrize("places", [("field", "dev", "testing"), ("field", "blood_test")], ids=" ".join)
def test_places_named_like_splits_do_not_split_images(places, tmp_path, capsys):
    rows = []
    for place in places:
        labelled.write(tmp_path, labelled.pictures(place + "/{c}/{n}.png"))
        rows += [{"file": f"{place}/{name}/{n}.png", "label": name} for n, name in labelled.PETS]
    assert count_images(tmp_path, columns="folder2=label") == len(rows)
    write_data_file(tmp_path / "labels.csv", table(rows))
    assert count_images(tmp_path / "labels.csv") == len(rows)
    said = capsys.readouterr().out
    assert said.count("held out for evaluation") == said.count("trained on despite the name") == 2


def test_two_photos_named_like_splits_decide_nothing(tmp_path):
    photos.write(tmp_path, {"cat": 4, "dog": 4})
    (tmp_path / "cat" / "0.png").rename(tmp_path / "cat" / "train.png")
    (tmp_path / "dog" / "0.png").rename(tmp_path / "dog" / "test.png")
    assert count_images(tmp_path) == 8


@pytest.mark.parametrize("pattern", ["more/{c}/x{n}.png", "blood_test/x{n}.png"])
def test_images_without_a_label_count_wherever_they_lie(pattern, tmp_path):
    files = labelled.pictures("{n}.png") | {"labels.csv": labelled.lines("file,label\n", "{n}.png,{c}")}
    labelled.write(tmp_path, files | labelled.pictures(pattern, labelled.PETS[:6]))
    with pytest.raises(ValueError, match="6 of 14 images neither trained nor evaluated on"):
        count_images(tmp_path)


def test_files_in_an_unknown_format_count_unless_they_belong_to_an_image(tmp_path):
    photos.write(tmp_path, {"cat": 4, "dog": 4})
    labelled.write(tmp_path, {f"cat/{n}.npy": bytes(9) for n in range(4)})
    assert count_images(tmp_path) == 8
    labelled.write(tmp_path, {f"eel/scan{n}.nii": bytes(9) for n in range(4)})
    with pytest.raises(ValueError, match=r"4 of 12 images in a format that is not read \(.nii\)"):
        count_images(tmp_path)


def test_two_classes_named_like_splits_do_not_displace_the_others(tmp_path):
    classes = ("cooking", "reading", "running", "testing", "training")
    photos.write(tmp_path, {f"{name}/{year}": 2 for name in classes for year in (2023, 2024)})
    with pytest.raises(ValueError, match=r"if it is a class, --config\.dataset\.columns=folder1=label"):
        images.load(tmp_path, held_out=0.25)
    loaded = images.load(tmp_path, held_out=0.25, columns="folder1=label", accept="labels")
    assert (loaded.classes, len(loaded.train) + len(loaded.evaluation)) == (list(classes), 20)
