"""The same rows give the same tokens however they are saved, or one sentence with file, line and cause."""

import bz2
import csv
import gzip
import io
import json
import lzma

import pyarrow
import pyarrow.parquet
import pytest

from crossover_jax.finetuning.data.documents import cells, json_rows, layouts, sources, tables
from crossover_jax.trainer.data.account import Account
from tests.finetuning.documents.reading import (
    EOS,
    jsonl,
    load,
    load_whole_file,
    mark_trained_text,
    table,
    texts,
    write_data_file,
)

TEXTS = [
    "Café; 字, 🙂",
    'She said "no".\n\nThen\tyes\u2028.',
    " {braces} \\ ",
    "1984",
    *(f"row {i}" for i in range(16)),
]
ROWS = [{"id": number, "text": text} for number, text in enumerate(TEXTS)]
LINES = jsonl(ROWS)
USER = {"role": "user", "content": "Hi"}
ANSWER = {"role": "assistant", "content": "Yo"}
CHAT = f"user:\nHi{EOS}assistant:\n«Yo{EOS}»"


def parquet(rows):
    file = io.BytesIO()
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), file, row_group_size=7)
    return file.getvalue()


def zstd(text):
    return pyarrow.compress(text.encode(), "zstd", asbytes=True)


SAME = {
    "bom-crlf.jsonl": "\ufeff" + LINES.replace("\n", "\r\n"),
    "cr.ndjson": LINES.replace("\n", "\r").rstrip(),
    "blank-lines.jsonl": "\n \n" + LINES.replace("\n", "\n\n"),
    "joined.jsonl": "\ufeff" + jsonl(ROWS[:3]) + "\ufeff" + jsonl(ROWS[3:]),
    "unescaped.jsonl": "\n".join(json.dumps(row, ensure_ascii=False) for row in ROWS),
    "pretty.jsonl": "".join(json.dumps(row, indent=2) for row in ROWS),
    "number-null-nan.jsonl": LINES.replace('"1984"', "1984") + '{"text": null}\n{"text": NaN}\nnull\n{}',
    "letter-case.JSONL": LINES.replace('"text"', '" Text "'),
    "utf-16.jsonl": LINES.encode("utf-16"),
    "utf-16-be-unmarked.jsonl": LINES.encode("utf-16-be"),
    "utf-32.jsonl": LINES.encode("utf-32"),
    "two-members.jsonl.gz": gzip.compress(LINES[:99].encode()) + gzip.compress(LINES[99:].encode()),
    "a.jsonl.bz2": bz2.compress(LINES.encode()),
    "a.jsonl.XZ": lzma.compress(LINES.encode()),
    "two-frames.jsonl.zst": zstd(LINES[:99]) + zstd(LINES[99:]),
    "no-suffix": LINES,
    "lines.json": LINES,
    "list.json": json.dumps(ROWS, indent=1),
    "strings.json": json.dumps(TEXTS),
    "holder.json": json.dumps({"version": 1.25, "by": [{"name": "a"}], "data": ROWS, "tags": []}),
    "contents.json": json.dumps({"contents": ROWS}),
    "a.csv": table(ROWS),
    "excel.csv": "\ufeffsep=;\r\n" + table(ROWS, delimiter=";").replace("\n", "\r\n") + ";\r\n",
    "title.csv": "My texts;\n\n" + table(ROWS, delimiter=";", quoting=csv.QUOTE_ALL).replace('"text"', '"TEXT "'),
    "joined.csv": table(ROWS[:3]) + table(ROWS[3:]),
    "one-column.csv": table([{"text": text} for text in TEXTS], delimiter=";"),
    "a.tsv.gz": gzip.compress(table(ROWS, delimiter="\t").encode()),
    "a.parquet": parquet([*ROWS, {"id": 99, "text": None}]),
    "bytes.parquet": parquet([{"Text": text.encode()} for text in TEXTS]),
}
MISNAMED = {"lines.txt": LINES, "unicode.txt": table(ROWS, delimiter="\t").encode("utf-16")}


@pytest.mark.parametrize("name", SAME | MISNAMED)
def test_the_same_rows_give_the_same_tokens_and_the_same_held_out_part(name, tmp_path, monkeypatch):
    expected = load(write_data_file(tmp_path / "plain.jsonl", LINES))
    if name in SAME:
        monkeypatch.setattr(sources, "BLOCK", 7)  # so that blocks end inside characters, strings and line breaks
        monkeypatch.setattr(json_rows, "SMALL_OBJECT_LENGTH", 40)
    train, held_out = load(write_data_file(tmp_path / name, (SAME | MISNAMED)[name]))
    assert sorted(texts(train) + texts(held_out)) == sorted(TEXTS)
    assert [train.digest, held_out.digest] == [split.digest for split in expected]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32"])
def test_a_text_file_is_one_document(encoding, tmp_path):
    path = write_data_file(tmp_path / "a.md", "# Café\r\n\r\ntext, more\r\n".encode(encoding))
    assert texts(load_whole_file(path)) == ["# Café\n\ntext, more\n"]


def test_a_cell_may_be_larger_than_the_limit_of_the_csv_module(tmp_path):
    rows = [{"text": 'a "b"\n' * 50_000}]
    assert (
        load_whole_file(write_data_file(tmp_path / "a.csv", table(rows))).digest
        == load_whole_file(write_data_file(tmp_path / "a.txt", rows[0]["text"])).digest
    )


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.jsonl", jsonl([{"Messages": [{"Role": "User", "Content": "Hi"}, ANSWER], "text": "User: Hi, Bot: Yo"}])),
        ("a.jsonl", jsonl([[USER, ANSWER]])),
        ("a.json", json.dumps({"messages": [USER, ANSWER]}, indent=2)),
        ("a.json", json.dumps({"conversations": [{"messages": [USER, ANSWER]}]})),
        ("a.jsonl", jsonl([{"conversations": [{"from": "human", "value": "Hi"}, {"from": "gpt", "value": "Yo"}]}])),
        ("a.jsonl", jsonl([{"messages": [{**USER, "content": [{"type": "text", "text": "H"}, "i"]}, ANSWER]}])),
        ("a.jsonl", jsonl([{"prompt": [USER], "completion": [ANSWER]}])),
        ("a.jsonl", jsonl([{"prompt": [USER], "completion": "Yo"}])),
        ("a.jsonl", jsonl([{"instruction": "Hi", "input": "", "output": "Yo"}])),
        ("a.csv", "Question, Answer\nHi, Yo\n"),
        ("a.csv", table([{"messages": json.dumps([USER, ANSWER]), "tools": ""}])),
        ("a.csv", table([{"messages": [USER, ANSWER]}])),  # as pandas writes a list
        ("a.csv", table([{"prompt": json.dumps([USER]), "completion": json.dumps([ANSWER])}])),
        ("a.parquet", parquet([{"messages": [{**USER, "name": "me"}, ANSWER], "text": None}])),
    ],
    ids=lambda value: value if str(value).startswith("a.") else "",
)
def test_the_same_chat_gives_the_same_tokens_and_mask(name, content, tmp_path):
    assert mark_trained_text(load_whole_file(write_data_file(tmp_path / name, content))) == [CHAT]


def test_turns_in_a_prompt_and_turns_of_weight_zero_are_context(tmp_path):
    rows = [
        {"prompt": [USER, ANSWER, USER], "completion": [ANSWER]},
        {"messages": [USER, {**ANSWER, "weight": 0}, USER, ANSWER]},
    ]
    context = CHAT.replace("«", "").replace("»", "")
    assert (
        mark_trained_text(load_whole_file(write_data_file(tmp_path / "a.jsonl", jsonl(rows)))) == [context + CHAT] * 2
    )


def test_alpaca_rows_keep_their_input_and_system_message(tmp_path):
    row = {"system": "S", "instruction": "Add", "input": "1 1", "output": 2}
    expected = f"system:\nS{EOS}user:\nAdd\n\n1 1{EOS}assistant:\n«2{EOS}»"
    assert mark_trained_text(load_whole_file(write_data_file(tmp_path / "a.jsonl", jsonl([row])))) == [expected]


@pytest.mark.parametrize("answer", ['[{"from": "Oslo", "to": "Rome"}]', '[{"role": "CEO"}]', '[{"value": 3}] or so'])
def test_an_answer_in_json_is_not_taken_for_messages(answer, tmp_path):
    rows = jsonl([{"prompt": "Extract: ", "completion": answer}])
    assert mark_trained_text(load_whole_file(write_data_file(tmp_path / "a.jsonl", rows))) == [
        f"Extract: «{answer}{EOS}»"
    ]


def test_parquet_adds_no_keys_to_the_calls_of_tools(tiny, tmp_path):
    calls = [{"function": {"a": 1}}, {"function": {"b": 2}}]
    rows = [{"messages": [USER, {"role": "assistant", "content": None, "tool_calls": [call]}]} for call in calls]
    files = [write_data_file(tmp_path / "a.jsonl", jsonl(rows)), write_data_file(tmp_path / "a.parquet", parquet(rows))]
    assert len({load_whole_file(path, using=tiny["qwen"]).digest for path in files}) == 1


GOOD = '{"text": "a"}\n'
BAD = [
    (
        "a.jsonl",
        GOOD + '\n{"text": "b"\n' + GOOD,
        "line 3: the row must be valid JSON .expecting ',' delimiter in line 4",
    ),
    ("a.jsonl", GOOD + '{"text": "cut of', "line 2: the row must be valid JSON .unterminated string"),
    ("a.jsonl", GOOD + "{'text': 'b'}\n", "line 2: the row must be valid JSON .expecting property name"),
    ("a.json", '[\n{"text": "a"},\n{"text": "b"}\n', "line 4: the file must be valid JSON, got the end of the file"),
    ("a.json", json.dumps({"train": ROWS, "test": ROWS}), "line 1: an object must hold one list of rows"),
    ("a.json", '{"data": [{"q": "a"}]}', r"line 1: a row must have the column `text`, .* got `data\[q\]`"),
    ("a.json", '{"text": {"0": "a"}}', "line 1: `text` must be a string, got .*orient='records'"),
    ("a.jsonl", GOOD + '{"prompt": "a", "best": "b"}', "line 2: a row must have .* got `prompt`, `best`"),
    ("a.jsonl", GOOD + '{"text": "a", "Text": "b"}', "line 2: a row must have one column `text`"),
    ("a.jsonl", GOOD + "7\n", "line 2: a row must be an object"),
    ("a.jsonl", GOOD + '{"text": "\\ud83d"}', "line 2: the text has half of a surrogate pair"),
    ("a.jsonl", GOOD + '{"text": ' + "[" * 10**5, "line 2: the row is nested too deeply"),
    ("a.jsonl", jsonl([{"messages": [USER, {"role": "asistant", "content": "a"}]}]), "line 1: message 2 .*'asistant'"),
    ("a.jsonl", jsonl([{"messages": [{"role": "user", "txt": "a"}]}]), "line 1: message 1 must have a `role` and a"),
    ("a.jsonl", jsonl([{"messages": [{**USER, "content": [{"type": "image"}]}]}]), "line 1: message 1 must hold only"),
    ("a.csv", "messages\nhello\n", "line 2: `messages` must be a JSON list, got 'hello'"),
    ("a.csv", "\nid;body\n1;a\n", "line 2: a row must have the column `text`, .* got `id`, `body`"),
    ("a.csv", ",type,body\n0,image,a\n1,text,b\n2,text,c\n", "line 1: a row must have .* `type`, `body`"),
    ("a.csv", 'id,text\n1,"a\nb"\n2,c, d\n', "line 4: the row must have 2 cells like the header, got 3"),
    ("a.csv", "text,id\na\nb,1\n", "line 2: the row must have 2 cells like the header, got 1"),
    ("a.csv", 'id,text\n1,a\n2,"b\n3,c\n', "line 3: the row's quotes do not match"),
    ("a.csv", "text,text\na,b\n", "line 1: the table must have one column `text`"),
    ("a.txt", "a\r\nb\r\n Привет".encode("cp1251"), "line 3: the text must be Unicode .* --config.dataset.encoding"),
    ("a.txt", b"plain\nb\0", "line 2: the file must be text"),
    ("a.jsonl.gz", gzip.compress(LINES.encode())[:-20], "the file is damaged or incomplete"),
    ("a.jsonl.gz", LINES, "the file is damaged or incomplete .* rename it"),
    ("a.jsonl", gzip.compress(LINES.encode()), "the file must be .* add .gz to its name"),
    ("a.jsonl.xz", lzma.compress(LINES.encode())[:-20], "the file is damaged or incomplete"),
    ("a.jsonl.zst", zstd(LINES)[:-20], "the file is damaged or incomplete"),
    ("a.parquet", parquet(ROWS)[:-20], "the file is damaged or is not Parquet"),
    ("a.parquet", parquet([{"body": "a"}]), "a row must have the column `text`, .* got `body`"),
    ("a.parquet", parquet([{"text": None}, {"text": ["a"]}]), "row 2: `text` must be a string"),
    ("a.parquet", "version https://git-lfs.github.com/spec/v1\n", "the file must be .* `git lfs pull`"),
    ("a.xlsx", b"PK\x03\x04\x14\0", "the workbook is damaged"),
    ("a.docx", b"PK\x03\x04\x14\0", "the file must be .* a file of Word"),
    ("a.arrow", b"\xff\xff\xff\xff\x14\0", "the file is damaged or is not Arrow"),
]


@pytest.mark.parametrize(("name", "content", "sentence"), BAD, ids=[f"{name} {cause[:50]}" for name, _, cause in BAD])
def test_bad_input_gets_one_sentence_and_leaves_no_entry(name, content, sentence, tmp_path, cache_folder):
    with pytest.raises(ValueError, match=f"^{tmp_path / name}[,:] {sentence}") as error:
        load(write_data_file(tmp_path / name, content))
    assert "\n" not in str(error.value)
    assert [path.suffix for path in (cache_folder / "tokens").iterdir()] == [".lock"]


@pytest.mark.parametrize(
    ("read", "beginning"), [(json_rows.read, GOOD + '{"text": "'), (tables.read_csv, 'text\n"')], ids=["json", "csv"]
)
def test_an_endless_row_is_refused_once_it_passes_the_limit(read, beginning):
    def endless():
        yield beginning
        for _ in range(sources.MAX_ROW // 2**20 + 2):
            yield "a" * 2**20
        pytest.fail("it reads on")

    with pytest.raises(sources.BadInput, match="a row must have at most 33,554,432 characters") as error:
        list(read(endless(), layouts.schema({}), Account()))
    assert error.value.number == 2


def test_the_limit_holds_for_parquet(tmp_path, monkeypatch):
    monkeypatch.setattr(cells, "MAX_ROW", 20)
    with pytest.raises(ValueError, match="row 2: a row must have at most"):
        load(write_data_file(tmp_path / "a.parquet", parquet(ROWS)))
