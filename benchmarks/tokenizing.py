"""Speed and memory of reading text for --data, beside the library `tokenizers` alone.

    python -m benchmarks.tokenizing

The text is the source code of Python's standard library, in documents of 2,000 characters, repeated to the size asked
for. `tokenizers` has the documents in memory, encodes them in batches, and hands out their ids; "bare" is the same
without fetching the ids. Ours starts from a file and ends with packed rows in the cache. Speeds are by the processor
time of all threads, and are medians of rounds in which the contenders take turns. Memory is the peak of a process of
its own that tokenizes one file and reads all rows. Last, ten times as many chats are timed by the clock on 1, 2, 4
and 8 cores, as far as the machine has them. It needs Linux, and 1 GB of disk.
"""

import argparse
import concurrent.futures
import contextlib
import csv
import io
import itertools
import json
import multiprocessing
import os
import pathlib
import re
import statistics
import sysconfig
import tempfile
import time
import unittest.mock
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np
import pyarrow
import pyarrow.parquet
import tokenizers

from crossover_jax.trainer.data import cache, documents
from crossover_jax.trainer.data.documents import parallel
from crossover_jax.trainer.data.documents.packed import Packed
from crossover_jax.trainer.huggingface import hub, tokenizer

DOCUMENT = 2000  # characters
BATCH = 1000  # documents, as `datasets.map` has it
SEQUENCE = 2048
MESSAGE = 100  # characters
THINKING = (  # the last answer looks different from the others
    "{% for m in messages %}<|im_start|>{{ m.role + '\\n' }}"
    "{% if loop.last and m.role == 'assistant' %}<think></think>{% endif %}{{ m.content + '<|im_end|>\\n' }}"
    "{% endfor %}{% if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}"
)
FILES = ("plain.txt", "rows.jsonl", "rows.json", "rows.csv", "rows.parquet", "chats.jsonl")


def corpus(megabytes: float) -> list[str]:
    sources = sorted(pathlib.Path(sysconfig.get_path("stdlib")).glob("*.py"))
    text = "".join(path.read_text(encoding="utf-8") for path in sources)
    different = [text[start : start + DOCUMENT] for start in range(0, len(text), DOCUMENT)]
    return list(itertools.islice(itertools.cycle(different), int(megabytes * 1e6 / DOCUMENT)))


def write(path: pathlib.Path, texts: Sequence[str]) -> pathlib.Path:
    """The texts in the format that the name says. A chat has the two halves of a text as question and answer."""
    if path.suffix == ".parquet":
        pyarrow.parquet.write_table(pyarrow.table({"text": texts}), path, use_dictionary=False)
        return path
    with open(path, "w", encoding="utf-8", newline="") as file:
        if path.suffix == ".txt":
            file.writelines(texts)
        elif path.suffix == ".csv":
            csv.writer(file).writerows([("id", "text"), *enumerate(texts)])
        elif path.suffix == ".json":
            json.dump({"data": [{"text": text} for text in texts]}, file)
        elif path.stem == "rows":
            file.writelines(json.dumps({"text": text}) + "\n" for text in texts)
        else:
            for text in texts:
                question = {"role": "user", "content": text[: DOCUMENT // 2]}
                answer = {"role": "assistant", "content": text[DOCUMENT // 2 :]}
                file.write(json.dumps({"messages": [question, answer]}) + "\n")
    return path


def ours(path: pathlib.Path, loaded: tokenizer.Tokenizer, sequence: int = SEQUENCE) -> Packed:
    """With a cache that is empty."""
    with tempfile.TemporaryDirectory(dir=path.parent) as folder:
        os.environ[cache.VARIABLE] = folder
        with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
            train, _ = documents.load(path, None, loaded, sequence=sequence, held_out=0.05)
    return train


def library(model: pathlib.Path) -> Callable[[Sequence[str]], list]:
    """The fastest way of this version to encode a batch."""
    backend = tokenizers.Tokenizer.from_file(str(model / "tokenizer.json"))
    if hasattr(backend, "compile"):
        return backend.compile().encode_batch
    return backend.encode_batch_fast  # pyrefly: ignore  # only tokenizers before version 1 has it


def alone(encode: Callable[[Sequence[str]], list], texts: Sequence[str], *, fetch: bool) -> None:
    for first in range(0, len(texts), BATCH):
        encodings = encode(texts[first : first + BATCH])
        if fetch:
            for encoding in encodings:
                _ = encoding.ids


def speeds(model: pathlib.Path, folder: pathlib.Path, megabytes: float, rounds: int) -> None:
    texts = corpus(megabytes)
    loaded = tokenizer.load(model)
    encode = library(model)
    contenders = {
        "tokenizers": partial(alone, encode, texts, fetch=True),
        "tokenizers, bare": partial(alone, encode, texts, fetch=False),
        **{name: partial(ours, write(folder / name, texts), loaded) for name in FILES},
    }
    seconds: dict[str, list[float]] = {name: [] for name in contenders}
    for _ in range(rounds):
        for name, run in contenders.items():
            start = time.process_time()
            with unittest.mock.patch.object(parallel, "MAX_PROCESSES", 0):  # their time would not be counted
                run()
            seconds[name].append(time.process_time() - start)
    print(f"tokenizers {tokenizers.__version__}, {megabytes:g} MB")
    print(f"{'':18}{'MB/s':>8}{'ratio':>8}")
    for name, taken in seconds.items():
        median = statistics.median(taken)
        print(f"{name:18}{megabytes / median:8.1f}{statistics.median(seconds['tokenizers']) / median:8.2f}")


def turns(model: pathlib.Path, folder: pathlib.Path, megabytes: float, rounds: int, counts: Sequence[int]) -> None:
    """The same messages in chats of each length, with the model's template and with one like Qwen3's."""
    text = "".join(corpus(megabytes))
    parts = [text[start : start + MESSAGE] for start in range(0, len(text), MESSAGE)]
    messages = [{"role": role, "content": part} for role, part in zip(itertools.cycle(("user", "assistant")), parts)]
    tokenizer.load(model).save(folder / "thinking")
    (folder / "thinking" / "chat_template.jinja").write_text(THINKING)
    print(f"seconds for {megabytes:g} MB in chats of {', '.join(map(str, counts))} messages")
    for name, loaded in (("own", tokenizer.load(model)), ("thinking", tokenizer.load(folder / "thinking"))):
        seconds: dict[int, list[float]] = {count: [] for count in counts}
        for _, count in itertools.product(range(rounds), counts):
            chats = ({"messages": messages[first : first + count]} for first in range(0, len(messages), count))
            path = folder / "turns.jsonl"
            path.write_text("".join(json.dumps(chat) + "\n" for chat in chats))
            start = time.process_time()
            with unittest.mock.patch.object(parallel, "MAX_PROCESSES", 0):
                ours(path, loaded, sequence=2 * MESSAGE * max(counts))
            seconds[count].append(time.process_time() - start)
        print(f"{name + ' template':18}", *(f"{statistics.median(taken):8.2f}" for taken in seconds.values()))


def peaks(model: pathlib.Path, path: pathlib.Path) -> tuple[float, float]:
    """MB at the peak after tokenizing, and after reading every row too."""

    def peak() -> float:
        found = re.search(r"VmHWM:\s*(\d+)", pathlib.Path("/proc/self/status").read_text())
        assert found is not None
        return int(found[1]) * 1024 / 1e6

    train = ours(path, tokenizer.load(model))
    tokenized = peak()
    for first in range(0, len(train), 8):
        train.read(np.arange(first, min(first + 8, len(train))), None)
    return tokenized, peak()


def memory(model: pathlib.Path, folder: pathlib.Path, megabytes: float, names: Sequence[str]) -> None:
    print(f"{'peak memory, MB':18}{'text':>8}{'tokenized':>12}{'read':>8}")
    for name, size in itertools.product(names, (megabytes, 10 * megabytes)):
        path = write(folder / name, corpus(size))
        with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            tokenized, read = process.submit(peaks, model, path).result()
        path.unlink()
        print(f"{name:18}{size:8g}{tokenized:12.0f}{read:8.0f}", flush=True)


def seconds_on(cores: Sequence[int], model: pathlib.Path, path: pathlib.Path) -> float:
    os.sched_setaffinity(0, cores)
    loaded = tokenizer.load(model)
    start = time.perf_counter()
    ours(path, loaded)
    return time.perf_counter() - start


def scaling(model: pathlib.Path, folder: pathlib.Path, megabytes: float, counts: Sequence[int]) -> None:
    cores = sorted(os.sched_getaffinity(0))
    for count in (count for count in counts if count <= len(cores)):
        path = write(folder / "chats.jsonl", corpus(megabytes))
        with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            seconds = process.submit(seconds_on, cores[:count], model, path).result()
        print(f"{megabytes:g} MB of chats, {count} of {len(cores)} cores: {megabytes / seconds:.1f} MB/s", flush=True)


def main(argv: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="whose tokenizer is used")
    parser.add_argument("--megabytes", type=float, default=20, help="of text; memory also with ten times as much")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--memory", nargs="*", choices=FILES, default=FILES, help="the files to measure it for")
    parser.add_argument("--cores", nargs="*", type=int, default=[1, 2, 4, 8], help="on how many chats are timed")
    parser.add_argument("--turns", nargs="+", type=int, help="only time the same text in chats of so many messages")
    args = parser.parse_args(argv)
    model = hub.model_folder(args.model, weights=False)
    with tempfile.TemporaryDirectory() as folder:
        if args.turns:
            turns(model, pathlib.Path(folder), args.megabytes, args.rounds, args.turns)
            return
        speeds(model, pathlib.Path(folder), args.megabytes, args.rounds)
        memory(model, pathlib.Path(folder), args.megabytes, args.memory)
        scaling(model, pathlib.Path(folder), 10 * args.megabytes, args.cores)


if __name__ == "__main__":
    main()
