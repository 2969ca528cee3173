"""Data are learnt as they were meant, or are refused with the flag that accepts them. Oracle: the rows themselves."""

import shutil

import pytest

from crossover_jax.finetuning.data import images
from crossover_jax.finetuning.data.documents import encoder, pieces
from tests.finetuning.documents import stored
from tests.finetuning.documents.chats import assistant, user, with_template
from tests.finetuning.documents.reading import (
    accepting,
    jsonl,
    load,
    load_whole_file,
    mark_trained_text,
    table,
    texts,
    write_data_file,
)
from tests.trainer import photos

PROSE = "The quay lies to the north of the old town."
CALL = [{"name": "f", "arguments": {"x": "y"}}]


def pairs(count=20, **more):
    return [{"question": f"Q{n}", "answer": f"A{n}", **more} for n in range(count)]


def chats(answer):
    return [{"messages": [user(f"Q{n}"), answer, user("And?"), assistant("B")]} for n in range(20)]


@pytest.mark.parametrize(
    ("rows", "template", "cause"),
    [
        (chats(assistant("<think>Twice four.</think>8")), "no thoughts", "drops the thoughts"),
        (chats(assistant("8", reasoning_content="Twice four.")), "content only", "drops `reasoning_content`"),
        (chats(assistant("", tool_calls=CALL)), "content only", "with tools or their calls"),
        (chats(assistant("", tool_calls=CALL)), "no calls", "a turn of only `tool_calls`"),
        (chats(assistant("8", Note=PROSE)), "full", "the field `[Nn]ote`"),
        (chats(assistant("8", weight=0.5)), "full", "a weight other than 0 or 1"),
        (pairs(**{"Report, long": PROSE}), "full", "the column `Report, long`"),
        ([{"text": f"T{n}", "body": PROSE if n == 19 else "-"} for n in range(20)], "full", "the column `body`"),
        (pairs(label=1) + pairs(label=0), "full", "`label` marks them"),
        (pairs() + pairs(1, answer="a" * 300, hint="h"), "full", r"(?s)`hint`.*sequence=\d+|sequence=\d+.*`hint`"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_lost_text_is_refused_once_with_all_flags_that_accept_it(rows, template, cause, tmp_path):
    path = write_data_file(tmp_path / "a.jsonl", jsonl(rows))
    with pytest.raises(ValueError, match=cause) as refusal:
        load(path, using=with_template(template), columns="id=ignore")
    assert accepting(refusal.value).get("columns", "id=ignore").count("id") == 1
    load(path, using=with_template(template), **accepting(refusal.value))
    with pytest.raises(ValueError, match=cause):
        load(path, using=with_template(template), accept="pixels")


@pytest.mark.parametrize(
    "row",
    [
        {"instruction": "Add.", "input": "1 2", "output": "3", "text": f"{PROSE}\n### Add.\n### 1 2\n### 3"},
        {"text": "a", "title": PROSE, "url": "https://example.org/wiki/Zürich", "language_score": 0.9, "label": 1},
        {"prompt": "Q", "chosen": "A", "rejected": "B", "score_chosen": 8, "prompt_id": "x", "meta": {"a": PROSE}},
        {"prompt": "Q", "completion": "A", "label": True, "split": "train"},
    ],
    ids=["Alpaca", "Wikipedia", "preference", "KTO"],
)
def test_the_usual_further_columns_need_no_flag(row, tmp_path):
    assert len(texts(load_whole_file(write_data_file(tmp_path / "a.jsonl", jsonl([row]))))) == 1


def test_one_row_or_image_in_a_hundred_may_be_lost_and_no_more(tmp_path, capsys):
    long = pairs(1, answer="a" * 300)
    folder = photos.write(tmp_path / "photos", {"cat": 50, "dog": 49})
    (folder / "cat" / "a.png").touch()
    load(write_data_file(tmp_path / "a.jsonl", jsonl(pairs(99) + long)))
    images.load(folder, held_out=0.1)
    assert capsys.readouterr().out.count("warning: 1 of 100 ") == 2
    (folder / "cat" / "b.png").touch()
    with pytest.raises(ValueError, match="2 of 101 rows"):
        load(write_data_file(tmp_path / "a.jsonl", jsonl(pairs(99) + 2 * long)))
    with pytest.raises(ValueError, match="2 of 101 images"):
        images.load(folder, held_out=0.1)


@pytest.mark.parametrize(
    ("column", "values", "columns"),
    [
        ("Split", ["train", "", "test_sft"], None),
        ("set", ["Train", "train", "dev"], None),
        ("is_test", [0, False, "yes"], None),
        ("use", ["train", "train", "test"], "use=split"),
    ],
)
def test_a_column_splits_the_rows_of_text(column, values, columns, tmp_path):
    rows = [{"text": text, column: value} for text, value in zip("abc", values, strict=True)]
    write_data_file(tmp_path / "a.csv", table(rows))
    write_data_file(tmp_path / "b.txt", "d")
    assert list(map(texts, load(tmp_path, columns=columns))) == [["a", "b", "d"], ["c"]]
    assert sum(map(len, map(texts, load(tmp_path, columns=f"{column}=ignore")))) == 4


def test_sheets_and_rows_give_the_split_that_is_asked_for(tmp_path):
    names = ("train", "validation", "test")
    book = write_data_file(tmp_path / "a.xlsx", stored.workbook(**{name: [["text"], [name]] for name in names}))
    rows = write_data_file(tmp_path / "b.jsonl", jsonl({"text": name, "split": name} for name in names))
    for path in (book, rows):
        assert list(map(texts, load(path))) == [["train"], ["validation"]]
        assert list(map(texts, load(path, eval_split="test"))) == [["train"], ["test"]]
        assert list(map(texts, load(write_data_file(tmp_path / "c.txt", "c"), path))) == [["c"], ["validation"]]
    with pytest.raises(ValueError, match="columns=split=ignore"):
        load(write_data_file(rows, jsonl([{"text": "a", "split": "test"}])))


def test_a_sheet_that_is_a_table_and_cannot_be_read_is_refused(tmp_path):
    book = stored.workbook(first=[["text"], ["a"]], second=[["Frage", "Antwort"], ["Wo?", "Da"], ["Wann?", "Nie"]])
    with pytest.raises(ValueError, match=r"(?s)`second` not read.*accept=unread"):
        load_whole_file(write_data_file(tmp_path / "a.xlsx", book))


def test_text_that_both_sides_have_stays_on_one_whatever_the_hashes(tmp_path, monkeypatch):
    for module in (encoder, pieces):
        monkeypatch.setattr(module, "hash_text", lambda text: 7)
    for name, rows in (("train", "abc"), ("val", "cd")):
        write_data_file(tmp_path / f"{name}.jsonl", jsonl({"text": text} for text in rows))
    assert list(map(texts, load(tmp_path))) == [["a", "b"], ["c", "d"]]
    assert list(map(texts, load(tmp_path, accept="copies"))) == [["a", "b", "c"], ["d"]]
    shutil.copy(tmp_path / "train.jsonl", tmp_path / "val.jsonl")
    with pytest.raises(ValueError, match=r"all of which is also in.*accept=copies"):
        load(tmp_path)


def test_images_that_both_sides_have_stay_on_one(tmp_path):
    photos.write(tmp_path / "train", {"cat": 3, "dog": 3})
    photos.write(tmp_path / "val", {"cat": 1, "dog": 1}, seed=99)
    shutil.copy(tmp_path / "train/cat/1.png", tmp_path / "val/cat/copy.png")
    for accept, sizes in ((None, (5, 3)), ("copies", (6, 2))):
        train, evaluation, *_ = images.load(tmp_path, held_out=0.1, accept=accept)
        assert (len(train), len(evaluation)) == sizes
        assert set(train.hashes).isdisjoint(evaluation.hashes)
    shutil.copytree(tmp_path / "train/dog", tmp_path / "val/dog", dirs_exist_ok=True)
    with pytest.raises(ValueError, match=r"none for dog.*accept=copies"):
        images.load(tmp_path, held_out=0.1)


@pytest.mark.parametrize(
    ("name", "delimiter", "top", "extra"),
    [
        ("a.txt", "\t", "", "Ticket ID"),
        ("a.txt", "\t", "", "No."),
        ("a.txt", "\t", "Our FAQ\t\t\n\t\t\n", "Price (€)"),
        ("a.txt", "\t", "Our FAQ\n\n", "id"),
        ("a.txt", ",", "", "Ticket ID"),
        ("a.txt", ";", "sep=;\n", "id"),
        ("a.csv", ";", "Source:;Desk;2024\n", "No."),
    ],
)
def test_a_spreadsheets_export_gives_the_chats_of_the_clean_table(name, delimiter, top, extra, tmp_path):
    path = write_data_file(tmp_path / name, (top + table(pairs(2, **{extra: 1}), delimiter=delimiter)).encode("utf-16"))
    clean = write_data_file(tmp_path / "clean.csv", table(pairs(2)))
    assert mark_trained_text(load_whole_file(path)) == mark_trained_text(load_whole_file(clean))


@pytest.mark.parametrize(
    "prose",
    ["First, text, then more\nOne, two, three", "| Question | Answer |\n|---|---|", "A\nB\nC\ninput\toutput\n1\t2"],
)
def test_prose_that_resembles_a_table_stays_prose(prose, tmp_path):
    assert texts(load_whole_file(write_data_file(tmp_path / "a.txt", prose))) == [prose]
