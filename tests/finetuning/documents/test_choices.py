"""An answer that names a choice is trained only with a prompt that shows the names."""

import pytest

from tests.finetuning.documents import stored
from tests.finetuning.documents.chats import encode
from tests.finetuning.documents.reading import jsonl, load_whole_file, texts, write_data_file

ROW = {"question": "Q", "choices": ["stone", "apple"], "answer": 1}


@pytest.mark.parametrize(
    ("choices", "answer", "shown", "warns"),
    [
        (["stone", "apple"], 0, "0. stone\n1. apple", False),
        (["stone", "apple"], "B", "A. stone\nB. apple", False),
        (["stone", "apple"], "(b)", "a. stone\nb. apple", False),
        (["stone", "apple"], "apple", "stone\napple", False),
        (["A) stone", "B) apple"], "B", "A) stone\nB) apple", False),
        (["0.5", "1.5"], 1, "0. 0.5\n1. 1.5", False),
        (["stone", "apple"], "Option 2", "stone\napple", False),
        (["7", "9"], 9, "7\n9", False),
        (["1", "2"], 1, "0. 1\n1. 2", True),
        (["1", "2"], "1", "1\n2", True),
    ],
)
def test_choices_are_labelled_like_the_answer(choices, answer, shown, warns):
    text, account = encode({"question": "Q", "options": choices, "answer": answer})
    assert (text, "warning" in account) == (f"u:Q\n\n{shown}$a:«{answer}$»", warns)


@pytest.mark.parametrize("name", ["lines.jsonl", "pandas.csv", "structs.parquet"])
def test_they_are_in_every_format(name, tmp_path):
    path = write_data_file(tmp_path / name, stored.WAYS[name]([ROW]))
    assert "Q\n\n0. stone\n1. apple" in texts(load_whole_file(path))[0]


@pytest.mark.parametrize("answer", [2, -1, "C"])
def test_an_answer_that_names_no_choice_is_refused(answer, tmp_path):
    with pytest.raises(ValueError, match="line 2: the answer must be one of the 2 `choices`"):
        load_whole_file(write_data_file(tmp_path / "a.jsonl", jsonl([ROW, ROW | {"answer": answer}])))
