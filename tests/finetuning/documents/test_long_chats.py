"""The work for a chat follows its length, and its masks are those that rendering all of it for each turn gives."""

import random

import pytest

from crossover_jax.finetuning.huggingface import template, tokenizer
from crossover_jax.trainer.data import cache
from tests.finetuning.documents import tokenizer_cases as cases
from tests.finetuning.documents.chats import assistant, turns, user
from tests.finetuning.documents.reading import jsonl, load_whole_file, mark_trained_text, write_data_file


def chat(num_answers, *, with_tools):
    rng = random.Random(0)
    messages = [{"role": "system", "content": "Be kind."}]
    for number in range(num_answers):
        if with_tools and number and rng.random() < 0.7:
            messages[-1] |= {"tool_calls": [{"function": {"name": "add"}}], "reasoning_content": "hm"}
            messages.append({"role": "tool", "content": str(number)})
        else:
            messages.append(user(rng.choice(["the", "Cafe\u0301?", " 字\n"])))
        messages.append(assistant(rng.choice(["the", "no 🙂", f" then {number} "]), weight=int(number % 7 != 3)))
    return jsonl([{"messages": messages}])


@pytest.mark.parametrize("name", cases.FOLDERS)
def test_masks_are_those_of_the_whole_chat(name, tiny, tmp_path, monkeypatch):
    path = write_data_file(tmp_path / "a.jsonl", chat(30, with_tools=name == "qwen"))
    (ours,) = mark_trained_text(load_whole_file(path, using=tiny[name], sequence=4096, accept="template"), tiny[name])
    monkeypatch.setattr(tokenizer, "FEW_OFFSETS", 999)
    monkeypatch.setattr(template, "EXCERPT_TURNS", 999)
    monkeypatch.setenv(cache.VARIABLE, str(tmp_path / "cache"))  # or the first tokens would be read again
    assert [ours] == mark_trained_text(
        load_whole_file(path, using=tiny[name], sequence=4096, accept="template"), tiny[name]
    )
    assert ours.count("«") == 26


@pytest.mark.parametrize("name", ["smol", "qwen", "mistral", "sentencepiece"])
def test_ten_times_the_turns_take_ten_times_the_rendering_and_tokenizing(name, tiny, tmp_path, monkeypatch):
    render, encode = template.Template.render, tokenizer.Tokenizer.encode
    characters = []

    def counted(text):
        characters[-1] += len(text)
        return text

    monkeypatch.setattr(template.Template, "render", lambda *arguments: counted(render(*arguments)))
    monkeypatch.setattr(tokenizer.Tokenizer, "encode", lambda self, text, **more: encode(self, counted(text), **more))
    for count in (20, 200):
        characters.append(0)
        load_whole_file(
            write_data_file(tmp_path / "a.jsonl", chat(count, with_tools=name == "qwen")),
            using=tiny[name],
            sequence=2**15,
            accept="template",
        )
    assert characters[1] < 15 * characters[0]


def test_a_template_that_numbers_its_turns_is_read_whole_up_to_a_limit():
    numbering = template.Template(turns("{{ loop.index }}{{ m.content }}"), {"eos_token": "$"}, ["$"], [])

    def answers(count):
        messages = [user("q"), assistant("a")] * count
        text = numbering.render(messages, False, {})
        return [text[start:stop] for start, stop in numbering.spans(text, messages, range(1, 2 * count, 2), {})]

    assert answers(30) == [f"{number}a$" for number in range(2, 61, 2)]
    with pytest.raises(ValueError, match="at most 2,048 messages"):
        answers(1025)
