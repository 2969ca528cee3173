"""Workbooks, code pages, saved data sets and the Hub, and what a file has beside its rows."""

import datetime
import json
import os
import re

import pytest

from crossover_jax import trainer
from crossover_jax.finetuning.data import hub_datasets
from crossover_jax.finetuning.data.documents import parallel, sources, tokenizing
from crossover_jax.finetuning.huggingface import tokenizer
from crossover_jax.trainer.planning.inspection import inspect_data
from tests.finetuning.documents import stored, tokenizer_cases
from tests.finetuning.documents.chats import assistant, user, with_template
from tests.finetuning.documents.reading import (
    EOS,
    jsonl,
    load,
    load_whole_file,
    mark_trained_text,
    texts,
    write_data_file,
)
from tests.finetuning.hub_server import hub as hub

CHATS = [{"messages": [user(f"Double {number}"), assistant(str(2 * number))], "id": number} for number in range(40)]
SENTENCES = {
    "cp1250": ["Dzień dobry, jak się masz? Było miło.", "Příliš těžké, děkuji."],
    "cp1251": ["Где причал?"],
    "cp1254": ["İskele kuzeyde değil."],
    "gbk": ["码头在北边。"],
    "shift_jis": ["これはペンです"],
    "mac_roman": ["Café für alle"],
    "cp850": ["Café für alle"],
}


def test_a_table_that_excel_saved_in_western_europe_is_read_with_a_word_to_check(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(sources, "BLOCK", 8)
    rows = ["plain", "Größe: 5 m³ für 3 €", "¿Mañana? Não, você", "« Créée » à Noël… “così”"]
    assert texts(
        load_whole_file(write_data_file(tmp_path / "a.csv", "\r\n".join(["text", *rows]).encode("cp1252")))
    ) == sorted(rows)
    assert re.search("1 file .* cp1252: .*line 3: if 'Größe' is not", capsys.readouterr().out)


@pytest.mark.parametrize("text", ["£5", "20°C", "½ ± ¼", "© 2020"])
def test_a_short_western_file_of_symbols_is_read(text, tmp_path):
    assert texts(load_whole_file(write_data_file(tmp_path / "a.csv", f"text\n{text}".encode("cp1252")))) == [text]


def test_another_code_page_is_refused_far_into_a_file(tmp_path, monkeypatch):
    monkeypatch.setattr(sources, "BLOCK", 8)
    path = write_data_file(tmp_path / "a.txt", ("Café\n" + "plain\n" * 20 + "Było miło").encode("cp1250"))
    with pytest.raises(ValueError, match=r"line 22: .*--config\.dataset\.encoding"):
        load_whole_file(path)


@pytest.mark.parametrize(("encoding", "text"), [(name, text) for name in SENTENCES for text in SENTENCES[name]])
def test_another_code_page_is_refused_until_it_is_named(encoding, text, tmp_path):
    write_data_file(tmp_path / "a.csv", f"text\n{text}".encode(encoding))
    write_data_file(tmp_path / "b.csv", f"text\n{text}")
    with pytest.raises(ValueError, match=r"a\.csv, line 2: .*--config\.dataset\.encoding"):
        load_whole_file(tmp_path)
    assert texts(load_whole_file(tmp_path, encoding=encoding)) == [text, text]


@pytest.mark.parametrize("content", [b"caf\xc3\xa9 \xff", b"\xe9 caf\xc3\xa9", b"caf\xc3"])
def test_damaged_utf8_is_not_taken_for_a_code_page(content, tmp_path):
    with pytest.raises(ValueError, match="must be Unicode"):
        load_whole_file(write_data_file(tmp_path / "a.txt", content))


def test_a_workbook_gives_the_rows_of_its_sheets_and_names_the_rest(tmp_path, capsys):
    book = stored.workbook(
        first=[["My texts"], [], [None, "Text"], [None, 1984], [None, "a\nb", "aside"], []],
        second=[["text"], [0.1 + 0.2], [datetime.date(2020, 1, 31)]],
        notes=[["Ask about the quay"]],
        hidden=[["text"], ["old"]],
        Test=[["text"], ["unseen"]],
    )
    assert texts(load_whole_file(write_data_file(tmp_path / "a.xlsx", book))) == ["0.3", "1984", "2020-01-31", "a\nb"]
    said = capsys.readouterr().out
    for part in (
        "1 line above the header",
        "`#3`",
        "`notes`",
        "`hidden`",
        "of the split `test`",
        "2 of 5 rows with a date",
    ):
        assert part in said


def test_a_folder_of_save_to_disk_is_read_by_its_splits(tmp_path):
    write_data_file(tmp_path / "dataset_dict.json", '{"splits": ["train", "test"]}')
    for split in ("train", "test"):
        for name in ("data-00000-of-00001.arrow", "cache-0123456789abcdef.arrow"):
            write_data_file(tmp_path / split / name, stored.arrow(stored.to_struct_table([{"text": split}])))
        write_data_file(tmp_path / split / "state.json", '{"_data_files": []}')
        write_data_file(tmp_path / split / "dataset_info.json", '{"features": {}}')
    assert list(map(texts, load(tmp_path))) == [["train"], ["test"]]


@pytest.mark.parametrize(
    ("name", "content", "line"),
    [
        ("b.json", '{"system": "S", "data": [{"text": "a"}]}', "warning: 1 object with `system` beside the rows"),
        ("b.csv", "text,x,x\na,,1\n", "1 of 2 rows with the column `x#3`"),
        ("b.pq", stored.parquet(stored.to_struct_table([{"text": "a", "vector": [0.5]}])), "with the column `vector`"),
        ("b.pdf", "%PDF-", r"warning: 5 bytes in files not read \(suffix .pdf\): .*b.pdf"),
        ("train.xlsx", stored.workbook(first=[["text"], ["a"]]), r"1 file not read \(also in another format\)"),
        ("my test.txt", "a", "1 file trained on despite the name"),
        ("b.jsonl", jsonl({"text": "a", f"x{number}": 1} for number in range(300)), "101 places with further parts"),
    ],
    ids=lambda value: value if len(value) < 12 else "",
)
def test_what_belongs_to_no_document_is_named(name, content, line, tmp_path, capsys):
    write_data_file(tmp_path / "train.csv", "text\na")
    write_data_file(tmp_path / name, content)
    load_whole_file(tmp_path, accept="unread")
    assert re.search(line, capsys.readouterr().out)


def test_segments_are_not_taken_for_rows(tmp_path):
    with pytest.raises(ValueError, match="in segments"):
        load_whole_file(write_data_file(tmp_path / "a.jsonl", '{"segments": [{"label": false, "text": "a"}]}'))


@pytest.mark.parametrize("name", stored.WAYS)
def test_a_mapping_holds_in_every_format(name, tmp_path):
    path = write_data_file(tmp_path / name, stored.WAYS[name]([{"Frage": "Q", "n": [{"x": 7}]}]))
    assert mark_trained_text(load_whole_file(path, columns="frage=prompt,n.0.x=completion")) == [f"Q«7{EOS}»"]


@pytest.mark.parametrize(
    ("setting", "cause"),
    [
        ({"columns": "hnit=context"}, "no row has `hnit`"),
        ({"columns": "answer=reply"}, "write reply=answer"),
        ({"columns": "id"}, "pairs COLUMN=ROLE"),
        ({"encoding": "hex"}, "must be an encoding of text"),
    ],
)
def test_a_wrong_setting_is_named(setting, cause, tmp_path):
    with pytest.raises(ValueError, match=cause):
        load(write_data_file(tmp_path / "a.jsonl", jsonl(CHATS)), **setting)


@pytest.mark.parametrize("row", [{"text": "a<new>"}, {"question": "<new>", "answer": "a"}])
def test_a_token_that_the_model_lacks_is_named_with_its_row(row, tiny, tmp_path):
    path = write_data_file(tmp_path / "a.jsonl", jsonl([{"text": "a"}, row, {"text": "b"}]))
    with pytest.raises(ValueError, match=r"line 2: .* 267 tokens, got '<new>'"):
        load_whole_file(path, using=tiny["qwen"], vocab_size=267)


def test_a_template_whose_end_of_turn_is_no_token_is_refused(tmp_path):
    path = write_data_file(tmp_path / "a.jsonl", jsonl(CHATS))
    for name in ("sentencepiece", "qwen"):
        write_data_file(tokenizer_cases.write(name, tmp_path / name) / "chat_template.jinja", tokenizer_cases.CHATML)
    load(path, using=tokenizer.load(tmp_path / "qwen"))
    with pytest.raises(ValueError, match=r"40 of 40 rows .* no stop token.* eos_token"):
        load(path, using=tokenizer.load(tmp_path / "sentencepiece"))


def test_a_template_prints_the_day_of_the_run(tmp_path):
    path = write_data_file(tmp_path / "a.jsonl", jsonl(CHATS))
    then = load_whole_file(path, using=with_template("dated"), date="2025-01-31")
    assert texts(then)[0].startswith("31 Jan 2025")


# The Hub

CARD = """---
configs:
- config_name: north
  data_files:
  - {split: train_sft, path: "n/a-*"}
  - {split: test_sft, path: [n/b.txt]}
  - {split: train_gen, path: n/c.txt}
- {config_name: south, data_dir: s}
---
"""
URL = "hf://datasets/me/quays"


def publish(hub, folder, names, card=None):
    """Each file holds its own name."""
    for name in names:
        write_data_file(folder / name, name)
    write_data_file(folder / "README.md", card or "# Quays")
    return hub.publish("me/quays", folder, kind="dataset")


def test_a_data_set_of_the_hub_is_read_by_its_files_at_a_commit(hub, tmp_path, capsys):
    first = publish(hub, tmp_path, ["data/train-0.txt", "data/validation.txt", "data/test.txt", "quays.py"])
    publish(hub, tmp_path, ["data/train-1.txt"])
    assert list(map(texts, load(URL, revision=first))) == [["data/train-0.txt"], ["data/validation.txt"]]
    said = capsys.readouterr().out
    assert all(part in said for part in (first, f"{URL}/data/test.txt", f"{URL}/quays.py"))
    assert not re.search(r"test\.txt|quays\.py", str(hub.requests))
    assert texts(load(URL)[0]) == ["data/train-0.txt", "data/train-1.txt"]
    splits = load(f"{URL}@{first}/**/train*", f"{URL}/data/test.txt")
    assert list(map(texts, splits)) == [["data/train-0.txt"], ["data/test.txt"]]


def test_the_card_of_a_data_set_says_what_its_subsets_and_splits_are(hub, tmp_path):
    publish(hub, tmp_path, ["n/a-0.txt", "n/a-1.txt", "n/b.txt", "n/c.txt", "s/train.txt", "s/dev.txt"], CARD)
    assert list(map(texts, load(f"{URL}/north"))) == [["n/a-0.txt", "n/a-1.txt"], ["n/b.txt"]]
    assert list(map(texts, load(f"{URL}/south"))) == [["s/train.txt"], ["s/dev.txt"]]
    assert [path.read_text() for path in hub_datasets.snapshot(f"{URL}/north").splits["test"]] == ["n/b.txt"]
    for url, cause in ((URL, "subsets north, south"), (f"{URL}/east", "it has north"), ("hf://me/quays", "OWNER/NAME")):
        with pytest.raises(ValueError, match=cause):
            load(url)


def test_inspect_tells_of_a_run_and_downloads_no_weights(hub, tmp_path, capsys):
    model = tokenizer_cases.write("smol", tmp_path / "model")
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    write_data_file(model / "config.json", json.dumps({"model_type": "llama", "vocab_size": 300, **sizes}))
    write_data_file(model / "model.safetensors", "weights")
    hub.publish("me/model", model)
    write_data_file(tmp_path / "data" / "train.jsonl", jsonl(CHATS))
    publish(hub, tmp_path / "data", ["test.txt"])
    config = trainer.load_config(model="me/model", data=URL)
    config.update_from_flattened_dict({"dataset.sequence": 64, "batch_size": 8, "epochs": 2})
    assert inspect_data(config) == (40, 8, 10)
    said = capsys.readouterr().out
    assert "40 of 40 rows with the column `id`, which is not used" in said
    assert "trained tokens in each of 40 documents: from 2 to 3, median 3" in said
    assert said.count("  trained  ") == 3
    assert "safetensors" not in str(hub.requests)


# Several cores


@pytest.mark.slow
def test_processes_give_the_tokens_account_and_errors_of_one_even_if_one_is_killed(tmp_path, monkeypatch, capsys):
    rows = [row for chat in CHATS for row in (chat, {"text": str(chat["id"])})]
    path = write_data_file(tmp_path / "a.jsonl", jsonl(rows))
    expected = [split.digest for split in load(path)], capsys.readouterr().out
    results = []
    receive = parallel._Process.receive

    def received(process):
        results.append(receive(process))
        if len(results) == 6:
            process._child.kill()
        return results[-1]

    monkeypatch.setenv("CROSSOVER_JAX_CACHE", os.fspath(tmp_path / "cache"))
    monkeypatch.setattr(tokenizing, "BATCH", 8000)
    monkeypatch.setattr(parallel, "START_AFTER_SECONDS", -1)
    monkeypatch.setattr(parallel, "num_cores", lambda: 2)
    monkeypatch.setattr(parallel._Process, "is_ready", lambda process: process._output.read(1))
    monkeypatch.setattr(parallel._Process, "receive", received)
    assert ([split.digest for split in load(path)], capsys.readouterr().out) == expected
    assert all(results[:6])
    assert None in results
    with pytest.raises(ValueError, match="line 81: a row must have"):
        load(write_data_file(path, jsonl([*rows, {"body": "a"}, *rows])))
