"""Files that version 0.3 read. With that version on the path, this prints the digests of their tokens:

python -m tests.trainer.documents.released_files > tests/trainer/documents/released.json
"""

import contextlib
import json
import pathlib
import sys
import tempfile

from crossover_jax.trainer.huggingface import tokenizer
from tests.trainer.documents import stored, tokenizer_cases
from tests.trainer.documents.reading import jsonl, load, table, write_data_file


def repeat_rows(*rows):
    """Repeat rows twelve times, with the repetition's number in place of each `#`."""
    return [json.loads(json.dumps(row).replace("#", str(number))) for number in range(12) for row in rows]


def make_tool_call_chat(arguments):
    call = {"type": "function", "function": {"name": "f", "arguments": arguments}}
    return {"messages": [CHAT[0], {"role": "assistant", "content": None, "tool_calls": [call]}]}


CHAT = tokenizer_cases.conversation(("user", "the # ?"), ("assistant", "then #"))
TEXTS = jsonl(repeat_rows({"text": "the #"}))
MIXED = repeat_rows(
    {"text": "the #", "label": 0},
    {"text": "long # " * 99, "source": "a", "target": "b"},
    {"messages": CHAT, "prompt": "the # ?", "system": "S"},
    {"conversations": [{"from": "human", "value": "#"}, {"from": "gpt", "value": [{"text": "a"}, "b"]}]},
    {"prompt": "# is", "completion": " the"},
    {"prompt": "", "completion": "the #"},
    {"prompt": [*CHAT, CHAT[0]], "completion": CHAT[1:]},
    {"instruction": "#", "input": "i", "context": "c", "response": 2},
    {"instruction": "", "input": "#", "output": "o"},
    {"question": "#", "answer": ""},
    {"messages": tokenizer_cases.CALLS, "tools": [{"name": "add"}]},
    make_tool_call_chat({"x": "#"}),
)
READ_RIGHTLY = {
    "mixed": {"a.jsonl": jsonl(MIXED), "b.txt": "the text " * 99, "c.json": json.dumps({"data": MIXED[:9]})},
    "tables": {
        "train.csv": "Title\n" + table(repeat_rows({"id": "#", "Question": "q#", "Answer": "a"})),
        "test.parquet": stored.parquet(
            stored.to_struct_table(repeat_rows(make_tool_call_chat({"x": 1}), make_tool_call_chat({"y": "#"})))
        ),
    },
    "classes": {"a.jsonl": jsonl(repeat_rows({"question": "q#", "answer": "a", "label": "#"}))},
    "stray workbook": {"a.jsonl": TEXTS, "costs.xlsx": stored.workbook(costs=[["item", "price"], ["ink", 3]])},
}
MISREAD = {
    "answer": {"a.jsonl": jsonl(repeat_rows({"text": "t#", "question": "q", "answer": "a"}))},
    "history": {"a.jsonl": jsonl(repeat_rows({"instruction": "#", "output": "o", "history": [["a", "b"]]}))},
    "label": {"a.jsonl": jsonl(repeat_rows({"messages": CHAT, "label": False}, {"messages": CHAT, "label": True}))},
    "arguments": {"a.jsonl": jsonl(repeat_rows(make_tool_call_chat('{"x": #}')))},
    "nulls": {
        "a.parquet": stored.parquet(
            stored.to_struct_table(repeat_rows(make_tool_call_chat({"x": 1}), make_tool_call_chat({"content": "#"})))
        )
    },
    "splits": {"train.jsonl": TEXTS, "test_data.jsonl": TEXTS.upper()},
    "workbook": {"a.jsonl": TEXTS, "b.xlsx": stored.workbook(rows=[["text"], ["more"]])},
    "table as text": {"a.txt": "query\tresponse\n" + "".join(f"q{number}\tr\n" for number in range(200))},
}


def digests(files, folder, using, **options):
    for name, content in files.items():
        write_data_file(folder / name, content)
    return [split.digest for split in load(folder, using=using, **options)]


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch, contextlib.redirect_stdout(sys.stderr):
        root = pathlib.Path(scratch)
        qwen = tokenizer.load(tokenizer_cases.write("qwen", root / "model"))
        results = {name: digests(files, root / name, qwen) for name, files in (READ_RIGHTLY | MISREAD).items()}
    print(json.dumps(results, indent=1))
