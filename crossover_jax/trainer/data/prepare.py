"""Prepare a data set as TFDS would, without TensorFlow, or a corpus as a file of plain text.

    crossover-jax prepare fashion_mnist --data_dir D
    crossover-jax prepare cifar10 --data_dir D --manual_dir M
    crossover-jax prepare imagenet2012 --data_dir D --from_tfrecord OLD
    crossover-jax prepare gcide --data_dir D

The result has the standard name, version, features and files, as ArrayRecord, so `tfds.data_source` finds it. A corpus
becomes D/gcide.txt, for --dataset=text --data_dir=D/gcide.txt.
"""

import argparse
import sys

from etils import epath

from crossover_jax.commands.parser import parse
from crossover_jax.commands.tools import PREPARE
from crossover_jax.trainer.data.builders import prepare
from crossover_jax.trainer.data.corpora import CORPORA, prepare_text
from crossover_jax.trainer.data.sources import DataMissing
from crossover_jax.trainer.files.buckets import BucketError


def main(argv: list[str] | None = None) -> int:
    """Run the command `prepare`, and return its exit code."""
    arguments = parse(PREPARE, sys.argv[1:] if argv is None else argv)
    try:
        if arguments.name in CORPORA:
            print(_prepare_corpus(arguments))
            return 0
        builder = prepare(**vars(arguments))
    except (BucketError, DataMissing, ValueError) as error:
        print(error, file=sys.stderr)
        return 1
    counts = ", ".join(f"{split} {info.num_examples}" for split, info in builder.info.splits.items())
    print(f"{builder.info.full_name} is ready in {builder.data_dir}: {counts} examples.")
    return 0


def _prepare_corpus(arguments: argparse.Namespace) -> str:
    """Prepare a corpus and report its path. Raises `ValueError` for arguments that apply to data sets only."""
    for name in ("from_tfrecord", "num_shards"):
        if (value := getattr(arguments, name)) is not None:
            raise ValueError(f"`--{name}` must be left out for {arguments.name}, which is text, got {value}.")
    path = prepare_text(arguments.name, data_dir=arguments.data_dir, manual_dir=arguments.manual_dir)
    return f"{arguments.name} is ready in {path}: {epath.Path(path).stat().length} bytes."


if __name__ == "__main__":
    sys.exit(main())
