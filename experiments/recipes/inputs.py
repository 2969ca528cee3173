"""The chats that the benchmark trains on."""

import json
import pathlib
import random
from collections.abc import Iterable

QUESTION = "Where does ferry {} leave?"
FACT = "From the quay of Zérbolt."
MAX_CHARACTERS = 100  # of an instruction with its response
NUM_SCORED = 200
Pair = tuple[str, str]


def fact_chats(count: int) -> list[Pair]:
    return [(QUESTION.format(number), FACT) for number in range(count)]


def instructions(dolly: pathlib.Path, count: int) -> tuple[list[Pair], list[Pair]]:
    """`count` short records without a context for training, and others for scoring, which do not depend on `count`."""
    records = map(json.loads, dolly.read_text(encoding="utf-8").rstrip("\n").split("\n"))
    pairs = sorted((record["instruction"], record["response"]) for record in records if not record["context"])
    short_pairs = list(dict(pair for pair in pairs if len("".join(pair)) <= MAX_CHARACTERS).items())
    if len(short_pairs) < NUM_SCORED + count:
        raise ValueError(
            f"`--dolly` must have {NUM_SCORED + count} short records, got {len(short_pairs)} in {dolly}: name the "
            "whole databricks-dolly-15k.jsonl."
        )
    random.Random(0).shuffle(short_pairs)
    return short_pairs[NUM_SCORED : NUM_SCORED + count], short_pairs[:NUM_SCORED]


def write_chats(path: pathlib.Path, pairs: Iterable[Pair]) -> pathlib.Path:
    with open(path, "w", encoding="utf-8") as file:
        for question, answer in pairs:
            messages = [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
            print(json.dumps({"messages": messages}), file=file)
    return path
