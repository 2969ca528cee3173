"""Writes data files, loads them as the trainer does, and decodes the result."""

import csv
import io
import itertools
import json
import shlex

import numpy as np

from crossover_jax.finetuning.data import documents
from crossover_jax.finetuning.huggingface import tokenizer

BYTES = tokenizer.of_bytes()
EOS = "<|endoftext|>"


def jsonl(rows):
    return "".join(json.dumps(row) + "\n" for row in rows)


def table(rows, **dialect):
    text = io.StringIO()
    writer = csv.DictWriter(text, list(rows[0]), lineterminator="\n", **dialect)
    writer.writeheader()
    writer.writerows(rows)
    return text.getvalue()


def write_data_file(path, content):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return path


def load(data, eval_data=None, *, using=BYTES, sequence=256, held_out=0.1, **options):
    return documents.load(data, eval_data, using, sequence=sequence, held_out=held_out, **options)


def accepting(refusal):
    """Return the flags with which a refusal ends, as arguments of a loader."""
    flags = shlex.split(str(refusal).rpartition(" pass ")[2])
    return dict(flag.removeprefix("--config.dataset.").split("=", 1) for flag in flags)


def load_whole_file(path, **options):
    """Load all of a file as training data, with nothing held out."""
    return load(path, path, **options)[0]


def iterate_documents(split):
    """Yield the token ids and the loss mask of each document in a split."""
    batch = split.read(np.arange(len(split)), None)
    for tokens, segments, trained in zip(batch["tokens"], batch["segments"], batch["trained"], strict=True):
        for segment in range(1, segments.max() + 1):
            yield tokens[segments == segment].tolist(), trained[segments == segment].tolist()


def texts(split):
    """Decode a split's documents, in sorted order."""
    return sorted(BYTES.decode(ids).removesuffix(EOS) for ids, _ in iterate_documents(split))


def mark_trained_text(split, using=BYTES):
    """Decode a split's documents, with the trained tokens marked «like this»."""
    found = []
    for ids, trained in iterate_documents(split):
        text = ""
        stop = 0
        for is_trained, run in itertools.groupby(trained):
            before = using.decode(ids[:stop])
            stop += len(list(run))
            part = using.decode(ids[:stop]).removeprefix(before)
            text += f"«{part}»" if is_trained else part
        found.append(text)
    return sorted(found)
