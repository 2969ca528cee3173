"""Token ids are those of transformers, and only answers are trained."""

import json
import os
import pathlib
import subprocess

import pytest
import tokenizers

from crossover_jax.finetuning.huggingface import hub, tokenizer
from tests.finetuning.documents import tokenizer_cases as cases
from tests.finetuning.documents.reading import (
    BYTES,
    EOS,
    iterate_documents,
    jsonl,
    load_whole_file,
    mark_trained_text,
    write_data_file,
)
from tests.needs import skip_or_fail_in_ci

STORED = [json.loads(line) for line in pathlib.Path(__file__).with_name("transformers.jsonl").read_text().splitlines()]


def assert_same_ids(ours, theirs, folder):
    assert ours.eos_id == theirs["eos"]
    assert [ours.encode(text) for text in cases.TEXTS] == theirs["texts"]
    assert [ours.chat(chat[:-1], add_generation_prompt=True) for chat in cases.CHATS] == theirs["prompts"]
    rows = [{"messages": chat} for chat in cases.CHATS] + [{"text": text} for text in cases.TEXTS]
    expected = theirs["chats"] + [[*ids, theirs["eos"]] for ids in theirs["texts"]]
    if theirs["tools"]:
        rows.append({"messages": cases.CALLS, "tools": cases.TOOLS})
        expected.append(theirs["tools"])
    split = load_whole_file(
        write_data_file(folder / "a.jsonl", jsonl(rows)), using=ours, sequence=512, accept="template"
    )
    assert sorted(ids for ids, _ in iterate_documents(split)) == sorted(expected)


@pytest.mark.parametrize("theirs", STORED, ids=lambda theirs: theirs["name"])
def test_ids_equal_those_of_transformers(theirs, tiny, tmp_path):
    assert_same_ids(tiny[theirs["name"]], theirs, tmp_path)


@pytest.mark.parametrize("theirs", STORED, ids=lambda theirs: theirs["name"])
def test_a_saved_tokenizer_json_alone_gives_the_ids_of_training(theirs, tmp_path):
    base = cases.write(theirs["name"], tmp_path / "base")
    write_data_file(base / "tokenizer.model", b"pieces")
    tokenizer.load(base).save(tmp_path)
    alone = tokenizers.Tokenizer.from_file(str(tmp_path / "tokenizer.json"))
    if hasattr(alone, "compile"):
        alone = alone.compile()
    assert [alone.encode(text).ids for text in cases.TEXTS] == theirs["texts"]
    assert_same_ids(tokenizer.load(tmp_path), theirs, tmp_path)
    assert tokenizer.load(tmp_path).meaning == tokenizer.load(base).meaning
    assert (tmp_path / "tokenizer.model").read_bytes() == b"pieces"


def test_the_meaning_of_ids_tells_a_vocabulary_from_a_template(tiny, tmp_path):
    write_data_file(cases.write("smol", tmp_path) / "chat_template.jinja", cases.THINKING)
    meaning = tokenizer.load(tmp_path).meaning
    assert meaning["vocabulary"] == tiny["smol"].meaning["vocabulary"] != tiny["qwen"].meaning["vocabulary"]
    assert meaning["chat template"] == tiny["qwen"].meaning["chat template"] != tiny["smol"].meaning["chat template"]


@pytest.mark.slow
def test_ids_equal_those_of_transformers_for_smollm2_and_for_saved_tokenizers(tiny, tmp_path):
    python = os.environ.get("CROSSOVER_JAX_ORACLE")
    if not python:
        skip_or_fail_in_ci("$CROSSOVER_JAX_ORACLE names no Python with transformers")
    try:
        smol = hub.model_folder("HuggingFaceTB/SmolLM2-135M-Instruct", weights=False)
    except ValueError as error:
        skip_or_fail_in_ci(str(error))
    ours = {**tiny, "bytes": BYTES, "smollm2": tokenizer.load(smol)}
    for name, each in ours.items():
        each.save(tmp_path / name)
    lines = subprocess.check_output([python, cases.__file__, *(tmp_path / name for name in ours), smol]).splitlines()
    for each, line in zip([*ours.values(), ours["smollm2"]], lines, strict=True):
        assert_same_ids(each, json.loads(line), tmp_path)


def test_ids_of_the_byte_tokenizer_are_bytes(tmp_path):
    text = "".join(map(chr, range(300))) + "字🙂"
    BYTES.save(tmp_path)
    for each in (BYTES, tokenizer.load(tmp_path)):
        assert each.encode(text + EOS) == [*text.encode(), 256]
        assert each.decode([*text.encode(), 999]) == text
        assert (each.vocab_size, each.meaning) == (257, BYTES.meaning)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        (
            "smol",
            "<|im_start|>system\nBe kind.<|im_end|>\n<|im_start|>user\nCafe\u0301?<|im_end|>\n<|im_start|>assistant\n"
            "«the 字<|im_end|>»\n<|im_start|>user\nthe 字<|im_end|>\n<|im_start|>assistant\n«no<|im_end|>»\n",
        ),
        (
            "llama3",
            "<|begin|><|head|>system<|body|>\n\nBe kind.<|eot|><|head|>user<|body|>\n\nCafe\u0301?<|eot|>"
            "<|head|>assistant<|body|>\n\n«the 字<|eot|>»<|head|>user<|body|>\n\nthe 字<|eot|>"
            "<|head|>assistant<|body|>\n\n«no<|eot|>»",
        ),
        (
            "qwen",
            "<|im_start|>system\nBe kind.<|im_end|>\n<|im_start|>user\nCafé?<|im_end|>\n<|im_start|>assistant\n"
            "«the 字<|im_end|>»\n<|im_start|>user\nthe 字<|im_end|>\n<|im_start|>assistant\n"
            "«<think></think>no<|im_end|>»\n",
        ),
        (
            "tagged",
            "<|begin|>[system]\nBe kind.<|eot|>[user]\nCafe\u0301?<|eot|>[assistant]\n«the 字<|eot|>»[user]\n"
            "the 字<|eot|>[assistant]\n«no<|eot|>»",
        ),
        ("sentencepiece", "<s>[INST] Cafe\u0301? [/INST]« the 字 </s>»[INST] Be kind. the 字 [/INST]« no </s>»"),
        ("legacy", "<s> [INST] Cafe\u0301? [/INST]« the 字 </s>» [INST] Be kind. the 字 [/INST]« no </s>»"),
        ("mistral", "<s> [INST] Cafe\u0301? [/INST]« the 字 </s>» [INST] Be kind. the 字 [/INST]« no </s>»"),
        (
            "gemma",
            "<bos><start_of_turn>user\nBe kind.\n\nCafe\u0301?<end_of_turn>\n<start_of_turn>model\n"
            "«the 字<end_of_turn>»\n<start_of_turn>user\nthe 字<end_of_turn>\n<start_of_turn>model\n"
            "«no<end_of_turn>»\n",
        ),
    ],
    ids=lambda value: value if value in cases.FOLDERS else "",
)
def test_only_answers_are_trained_with_their_end_of_turn(name, expected, tiny, tmp_path):
    path = write_data_file(tmp_path / "a.jsonl", jsonl([{"messages": cases.CHATS[1]}]))
    assert mark_trained_text(load_whole_file(path, using=tiny[name]), tiny[name]) == [expected]


def test_calls_of_tools_and_thoughts_are_trained_and_results_are_not(tiny, tmp_path):
    path = write_data_file(tmp_path / "a.jsonl", jsonl([{"messages": cases.CALLS, "tools": json.dumps(cases.TOOLS)}]))
    (text,) = mark_trained_text(
        load_whole_file(path, using=tiny["qwen"], sequence=512, accept="template"), tiny["qwen"]
    )
    assert [part.partition("»")[0] for part in text.split("«")[1:]] == [
        '<call>{"name": "add"}</call><|im_end|>',
        "two<|im_end|>",
        "<think>well</think>yes<|im_end|>",
    ]


def test_tools_that_the_template_drops_are_reported_and_teach_no_empty_answer(tiny, tmp_path, capsys):
    path = write_data_file(tmp_path / "a.jsonl", jsonl([{"messages": cases.CALLS}]))
    (text,) = mark_trained_text(load_whole_file(path, using=tiny["smol"], accept="template"), tiny["smol"])
    assert [part.partition("»")[0] for part in text.split("«")[1:]] == ["two<|im_end|>", "yes<|im_end|>"]
    assert "1 of 1 rows with tools or their calls" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("name", "prompt", "completion", "expected"),
    [
        ("smol", "Say:\n\n", "the end", "Say:\n\n«the end<|im_end|>»"),  # alone, the prompt has other tokens
        ("smol", "Say ", "the end<|im_end|>", "Say« the end<|im_end|>»"),  # a token has parts of both
        ("smol", "a<|im_end|>b", "c", "a<|im_end|>b«c<|im_end|>»"),
        ("qwen", "e\u0301e\u0301:", "x", "éé:«x<|endoftext|>»"),
        ("tagged", "<|begin|>a", "b", "<|begin|>a«b<|eot|>»"),
        ("sentencepiece", "字 is", " the word", "<s> 字 is« the word</s>»"),
    ],
)
def test_a_completion_is_trained_from_its_first_token(name, prompt, completion, expected, tiny, tmp_path):
    path = write_data_file(tmp_path / "a.jsonl", jsonl([{"prompt": prompt, "completion": completion}]))
    assert mark_trained_text(load_whole_file(path, using=tiny[name]), tiny[name]) == [expected]


@pytest.mark.parametrize("name", cases.FOLDERS)
def test_texts_that_are_tokenized_together_get_the_ids_that_they_have_alone(name, tiny):
    each = tiny[name]
    plain = ["the", " the ", "\n\n", "2", "2 é"] * 9
    for texts in (plain, [*plain, f"a{each.decode([each.eos_id])}b"]):
        ids, stops = each.encode_documents(texts)
        found = [ids[start:stop].tolist() for start, stop in zip([0, *stops], stops, strict=False)]
        assert found == [[*each.encode(text), each.eos_id] for text in texts]


@pytest.mark.parametrize(
    ("template", "cause"),
    [
        (None, "messages need a chat template"),
        ("{% for %}", "the chat template is not valid Jinja .line 1"),
        ("{{ raise_exception('Roles must\nalternate.') }}", r"template refuses the messages \(Roles must alternate\)"),
        ("{{ messages.__class__.__mro__ }}", "'__class__' of 'list' object is unsafe"),
        ("{{ messages[0].__class__.__mro__ }}", "'__class__' of 'dict' object is unsafe"),
        ("{{ messages[0].role.__class__.__mro__ }}", "'__class__' of 'str' object is unsafe"),
        ("{{ messages.pop() }}", "'pop' of 'list' object is unsafe"),
    ],
)
def test_a_template_that_fails_is_named_with_the_row(template, cause, tmp_path):
    folder = cases.write("smol", tmp_path / "model")
    write_data_file(
        folder / "tokenizer_config.json", json.dumps({"eos_token": "<|im_end|>", "chat_template": template})
    )
    path = write_data_file(tmp_path / "a.jsonl", jsonl([{"text": "plain"}, {"messages": cases.CHATS[0]}]))
    with pytest.raises(ValueError, match=f"a.jsonl, line 2: .*{cause}"):
        load_whole_file(path, using=tokenizer.load(folder))


def test_generation_stops_at_the_tokens_of_both_configs(tmp_path):
    folder = cases.write("qwen", tmp_path)
    write_data_file(folder / "generation_config.json", '{"eos_token_id": [266, 264, 9999]}')
    assert tokenizer.load(folder).eos_ids == (264, 266)


def test_a_missing_or_damaged_tokenizer_is_named(tmp_path):
    with pytest.raises(ValueError, match=r"must hold a tokenizer\.json"):
        tokenizer.load(tmp_path)
    write_data_file(tmp_path / "tokenizer.json", '{"model": ')
    with pytest.raises(ValueError, match=f"The tokenizer in {tmp_path} cannot be read"):
        tokenizer.load(tmp_path)
