"""Which files are read, what is held out, how rows are packed, and the cache."""

import concurrent.futures
import gzip
import json
import os
import random
import re
import tracemalloc

import numpy as np
import pytest

from crossover_jax import trainer
from crossover_jax.finetuning.data.documents import formats, json_rows, packing, pieces, sources, store, tokenizing
from crossover_jax.finetuning.data.documents.reading import Reading
from crossover_jax.finetuning.huggingface import tokenizer
from crossover_jax.trainer import data
from crossover_jax.trainer.data import text
from crossover_jax.trainer.data.split import Split
from crossover_jax.trainer.tasks import builtin
from tests.finetuning.documents import reading, tokenizer_cases
from tests.finetuning.documents.reading import jsonl, load, load_whole_file, texts, write_data_file


def prose(num_words, seed=0):
    return " ".join(random.Random(seed).choices(["the", "theme", "other,", "22", "é\n\n", "one ", "字"], k=num_words))


def rows_of(documents):
    return jsonl({"text": document} for document in documents)


def folder_of(root, names):
    """Each file holds its own name."""
    for name in names:
        write_data_file(root / name, rows_of([name]) if ".json" in name else name)
    return root


# Files


def test_a_folder_gives_separate_documents_without_stray_and_hidden_files(tmp_path, capsys):
    wanted = ["a.txt", "deep/er/b.MD", "deep/c.jsonl", "driving test.txt", "train ride.txt"]
    stray = ["README.md", "dataset_info.json", "photo.jpg", "__MACOSX/a.txt", "~$a.csv", ".a.txt", ".git/b.txt"]
    root = folder_of(tmp_path / "texts [1]", wanted + stray)
    write_data_file(root / "empty.txt", "")
    before = sorted(root.rglob("*"))
    train, held_out = load(root)
    assert sorted(texts(train) + texts(held_out)) == sorted(wanted)
    assert len(texts(held_out)) == 1
    said = capsys.readouterr().out
    assert all(f"{root}/{name.removesuffix('/b.txt')}" in said for name in stray)
    assert sorted(root.rglob("*")) == before


def test_a_pattern_may_name_any_suffix(tmp_path):
    root = folder_of(tmp_path, ["a.tex", "b/c.tex", "d.txt"])
    assert texts(load_whole_file(f"{root}/**/*.tex")) == ["a.tex", "b/c.tex"]


@pytest.mark.parametrize(
    ("train", "held_out", "unused"),
    [
        (["train.jsonl"], ["validation.jsonl"], ["test.jsonl", "all.jsonl"]),
        (["Train/a.txt", "Train/test.txt"], ["val/a.txt"], []),
        (["d/train-00000-of-00002-a9f.txt", "d/train-00001-of-00002-3bc.txt"], ["d/test-00000-of-00001-d4e.txt"], []),
        (["train.jsonl"], ["test_data.jsonl"], []),
        (["TrainSet/a.txt"], ["TestSet/a.txt"], []),
        (["a.txt", "contest.txt"], ["held-out.txt"], []),
        (["chat_train.jsonl"], ["chat_dev.jsonl"], []),
        (["a.txt", "b.txt"], ["valid.txt"], []),
    ],
)
def test_the_splits_of_a_folder_are_respected(train, held_out, unused, tmp_path):
    root = folder_of(tmp_path / "test", train + held_out + unused)
    assert list(map(texts, load(root))) == [train, held_out]


def test_eval_data_is_never_trained_on(tmp_path):
    root = folder_of(tmp_path, ["a.txt", "b.txt", "test.txt"])
    assert list(map(texts, load(root, root / "b.txt"))) == [["a.txt"], ["b.txt"]]


def test_a_place_without_text_is_named(tmp_path):
    with pytest.raises(ValueError, match=f"`--eval_data` must be a file, .* got {tmp_path}/no, where there is no file"):
        load(write_data_file(tmp_path / "a.tex", "a"), tmp_path / "no")
    with pytest.raises(ValueError, match=rf"`--data` must hold files that end in \.txt, .* got only {tmp_path}/a.tex"):
        load(tmp_path)


@pytest.mark.slow
def test_a_bucket_is_read_like_a_folder(bucket):
    (bucket / "texts" / "train.jsonl.gz").write_bytes(gzip.compress(rows_of("ab").encode()))
    (bucket / "texts" / "test.txt").write_text("c")
    assert list(map(texts, load(f"{bucket}/texts"))) == [["a", "b"], ["c"]]
    (bucket / "texts" / "test.csv").write_text("id\n1")
    with pytest.raises(ValueError, match=f"^{bucket}/texts/test.csv, line 1"):
        load(f"{bucket}/texts/t*")


# Too little text


def test_an_empty_file_is_named_with_its_size_and_the_size_needed(tmp_path):
    with pytest.raises(ValueError, match=r"a\.jsonl \(0 bytes\) has nothing to train on .* \(about 1,200 bytes\)"):
        load(write_data_file(tmp_path / "a.jsonl", ""))


def test_a_short_text_is_named_with_a_size_that_is_enough(tmp_path):
    path = write_data_file(tmp_path / "a.txt", "a" * 2000)
    with pytest.raises(ValueError, match=r"a\.txt \(2,000 bytes\) has too little text") as error:
        load(path, sequence=4096)
    needed = int(re.search(r"about ([\d,]+) bytes", str(error.value))[1].replace(",", ""))
    assert needed < 5000
    assert list(map(len, load(write_data_file(path, "a" * needed), sequence=4096))) == [1, 1]


@pytest.mark.parametrize("size", [0, 2000])
def test_too_few_bytes_for_the_data_set_text_are_named_with_a_size_that_is_enough(size, tmp_path):
    splits = ["train", "validation[0%:1%]+validation[10%:11%]"]
    with pytest.raises(ValueError, match=rf"a\.txt has {size:,} bytes of text, and needs") as error:
        text.require_enough(write_data_file(tmp_path / "a.txt", "a" * size), 64, splits)
    needed = int(re.search(r"needs ([\d,]+)", str(error.value))[1].replace(",", ""))
    assert needed < 70_000
    enough = write_data_file(tmp_path / "b.txt", "a" * needed)
    assert all(len(data.load("text", split, data_dir=enough, sequence=64)) for split in splits)


@pytest.mark.parametrize(
    ("name", "content", "is_refused"),
    [("a.txt", '\ufeff{"text": "a"}\n', True), ("a.CSV", "id,a\n", True), ("a.txt", "\ufeff{a}", False)],
)
def test_the_data_set_text_reads_bytes_that_look_structured_only_if_asked(name, content, is_refused, tmp_path):
    config = trainer.load_config("lm")
    path = write_data_file(tmp_path / name, content * 2000)
    config.update_from_flattened_dict({"dataset.data_dir": str(path), "dataset.sequence": 8})
    if is_refused:
        with pytest.raises(ValueError, match=r"looks like JSON or a table.*accept=bytes"):
            builtin.load_data(config)
        config.dataset.accept = "bytes"
    dataset, _ = builtin.load_data(config)
    assert dataset.source.image.tobytes() == (content * 2000).encode()[: 8 * len(dataset)]


# The held-out part


def test_whole_documents_are_held_out_with_their_copies_in_any_order(tmp_path):
    documents = [f"{i:03}" * 20 for i in range(200)]

    def numbers(split):
        return {piece[:3] for piece in texts(split)}

    train, held_out = load(write_data_file(tmp_path / "a.jsonl", rows_of(documents)), sequence=24)
    assert len(numbers(held_out)) == 20
    assert len(numbers(train)) == 180
    _, again = load(write_data_file(tmp_path / "b.jsonl", rows_of(documents[::-1] * 2)), sequence=48)
    assert numbers(again) == numbers(held_out)


@pytest.mark.parametrize("content", [prose(9000), rows_of(["the same"] * 200)], ids=["one text", "copies"])
def test_pieces_are_held_out_if_documents_cannot_be(content, tmp_path):
    train, held_out = load(write_data_file(tmp_path / "a", content), sequence=64)
    assert held_out.part.tokens / (train.part.tokens + held_out.part.tokens) == pytest.approx(0.1, abs=0.01)


# Rows


@pytest.mark.parametrize("name", tokenizer_cases.FOLDERS)
def test_a_long_text_is_cut_into_rows_with_the_tokens_that_it_has_whole(name, tiny, tmp_path, monkeypatch):
    monkeypatch.setattr(pieces, "SECTION", 64)
    monkeypatch.setattr(pieces, "BATCH", 256)
    monkeypatch.setattr(sources, "BLOCK", 100)
    content = prose(2000)
    ids = [*tiny[name].encode(content), tiny[name].eos_id]
    expected = [ids[start : start + 50] for start in range(0, len(ids) - 1, 50)]
    for path in (
        write_data_file(tmp_path / "a.txt", content),
        write_data_file(tmp_path / "a.jsonl", rows_of([content])),
    ):
        assert [
            piece for piece, _ in reading.iterate_documents(load_whole_file(path, using=tiny[name], sequence=50))
        ] == expected


def test_rows_are_full_and_their_arrays_describe_each_document(tmp_path, monkeypatch):
    monkeypatch.setattr(packing, "WINDOW", 128)
    documents = [f"{i} " + "x" * random.Random(i).randrange(90) for i in range(500)]
    split = load_whole_file(write_data_file(tmp_path / "a.jsonl", rows_of(documents)), sequence=128)
    batch = split.read(np.arange(len(split)), None)
    assert isinstance(split, Split)
    assert texts(split) == sorted(documents)
    assert (batch["segments"] > 0).mean() > 0.97
    for segments, positions in zip(batch["segments"], batch["positions"], strict=True):
        padding, *lengths = np.bincount(segments)
        assert positions.tolist() == [*np.concatenate([np.arange(length) for length in lengths]), *[0] * padding]
    np.testing.assert_array_equal(batch["trained"], batch["positions"] > 0)
    assert split.mean_weight == batch["trained"].sum() / len(split)
    shapes = split.shapes(len(split))
    assert all((shapes[key].shape, shapes[key].dtype) == (batch[key].shape, batch[key].dtype) for key in shapes)


def test_rows_that_are_left_out_and_one_example_are_shown_at_every_start(tmp_path, capsys):
    rows = [{"prompt": f"{i}+1=", "completion": i + 1} for i in range(10)]
    rows += [{"prompt": "a" * 70, "completion": "b"}, {"prompt": "a" * 90, "completion": "b"}, {"text": " "}]
    rows += [{"prompt": "a", "completion": None}, {"messages": [{"role": "user", "content": "a"}]}]
    path = write_data_file(tmp_path / "a.jsonl", jsonl(rows))
    train, _ = load(path, sequence=64, accept="skipped")
    cold = capsys.readouterr()
    assert train.mean_weight == train.read(np.arange(len(train)), None)["trained"].sum() / len(train)
    assert re.search(rf"2 of 15 rows .* 64 tokens \(--config.dataset.sequence=92 .* first {path}, line 11", cold.out)
    assert re.search(rf"2 of 15 rows left out with nothing to train .* first {path}, line 14", cold.out)
    assert f"1 of 15 rows left out as empty, first {path}, line 13" in cold.out
    assert "  masked   '0+1='\n  trained  '1<|endoftext|>'\n" in cold.out
    assert "100%" in cold.err
    load(path, sequence=64, accept="skipped")
    assert capsys.readouterr() == (cold.out, "")


@pytest.mark.parametrize("name", ["a.txt", "a.json", "a.csv"])
def test_memory_does_not_grow_with_the_text(name, tmp_path, monkeypatch):
    monkeypatch.setattr(pieces, "SECTION", 2**10)
    monkeypatch.setattr(pieces, "BATCH", 2**14)
    monkeypatch.setattr(tokenizing, "BATCH", 2**14)
    monkeypatch.setattr(sources, "BLOCK", 2**12)
    monkeypatch.setattr(json_rows, "SMALL_OBJECT_LENGTH", 2**12)
    monkeypatch.setattr(packing, "WINDOW", 2**7)
    monkeypatch.setattr(packing, "hold_out", lambda *_: packing.HeldOut(2**13))  # its tables would hide any growth

    def peak(num_rows):
        rows = [{"text": f"{i} " + "word " * 100} for i in range(num_rows)]
        contents = {
            "a.txt": "word " * 100 * num_rows,
            "a.json": json.dumps({"data": rows}),
            "a.csv": reading.table(rows),
        }
        source = sources.Source(write_data_file(tmp_path / name, contents[name]), name)
        tracemalloc.start()
        store.entry([source], reading.BYTES, Reading(sequence=512), held_out=0.1)
        _, highest = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        return highest

    small = peak(200)
    assert peak(2000) < 1.3 * small


# The cache


@pytest.fixture
def tokenized(monkeypatch):
    """The files that were tokenized."""
    names = []
    read = formats.read

    def noted(source, *rest):
        names.append(source.path.name)
        return read(source, *rest)

    monkeypatch.setattr(formats, "read", noted)
    return names


@pytest.mark.parametrize("large", [0, store.LARGE_FILE_BYTES])
def test_an_entry_follows_the_content_and_not_the_name_or_the_time(large, tmp_path, tokenized, monkeypatch):
    monkeypatch.setattr(store, "LARGE_FILE_BYTES", large)
    path = write_data_file(tmp_path / "a.txt", "one")
    load_whole_file(path)
    assert texts(load_whole_file(write_data_file(tmp_path / "moved" / "b.txt", "one"))) == ["one"]
    assert tokenized == ["a.txt"]
    before = path.stat()
    os.utime(write_data_file(path, "two"), ns=(before.st_atime_ns, before.st_mtime_ns))
    assert texts(load_whole_file(path)) == ["two"]


def test_another_template_or_setting_makes_another_entry(tmp_path):
    path = write_data_file(tmp_path / "a.jsonl", jsonl({"question": i, "answer": i} for i in range(20)))
    folder = tokenizer_cases.write("smol", tmp_path / "model")
    digests = [load(path, using=tokenizer.load(folder))[0].digest]
    write_data_file(folder / "chat_template.jinja", tokenizer_cases.THINKING)
    for settings in ({}, {"sequence": 128}, {"held_out": 0.2}):
        digests.append(load(path, using=tokenizer.load(folder), **settings)[0].digest)
    assert len(set(digests)) == 4


def test_of_several_that_start_at_once_one_tokenizes(tmp_path, tokenized):
    path = write_data_file(tmp_path / "a.txt", prose(50_000))
    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        digests = set(pool.map(lambda _: load(path)[0].digest, range(4)))
    assert len(digests) == 1
    assert tokenized == ["a.txt"]


def test_a_damaged_entry_is_replaced(tmp_path, cache_folder):
    path = write_data_file(tmp_path / "a.txt", "whole")
    load_whole_file(path)
    (tokens,) = cache_folder.glob("tokens/*/tokens")
    os.truncate(tokens, 4)
    assert texts(load_whole_file(path)) == ["whole"]
    assert not list(cache_folder.glob("tokens/*.new"))


def test_a_file_that_grows_meanwhile_and_a_cache_that_cannot_be_written_are_named(tmp_path, monkeypatch):
    path = write_data_file(tmp_path / "a.txt", "first")
    monkeypatch.setattr(pieces.Writer, "flush", lambda _: write_data_file(path, "first and second"))
    with pytest.raises(ValueError, match=r"a\.txt changed while it was tokenized"):
        load_whole_file(path)
    monkeypatch.setenv("CROSSOVER_JAX_CACHE", os.fspath(path))
    with pytest.raises(ValueError, match=r"cannot be written to .* set CROSSOVER_JAX_CACHE"):
        load_whole_file(path)
