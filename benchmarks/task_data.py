"""How fast the trainer reads a task's Hugging Face data set, beside that library's own batched read.

    python benchmarks/task_data.py

It needs the package `datasets`. All readers take the same shuffled batches from a file on disk, in one process. Speeds
are per second of processor time, of all threads: medians of rounds in which the readers take turns.
"""

import argparse
import contextlib
import statistics
import tempfile
import time
from functools import partial
from typing import Any

import datasets
import numpy as np

from crossover_jax.trainer import data
from crossover_jax.trainer.data.batches import shuffle_indices
from crossover_jax.trainer.data.pipelines import training_split

BATCH = 128
TOKENS = 1024


def library_read(dataset: Any) -> None:
    for places in shuffle_indices(np.arange(len(dataset)), len(dataset), seed=0).reshape(-1, BATCH):
        dataset[places.tolist()]


def trainer_read(split: data.Split) -> None:
    with contextlib.closing(data.train_batches(split, batch_size=BATCH, num_workers=8, seed=0)) as batches:
        for _ in range(len(split) // BATCH):
            next(batches)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--batches", type=int, default=40, help=f"of {BATCH} sequences of {TOKENS} tokens, in a round")
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    tokens = np.random.default_rng(0).integers(0, 50_000, (args.batches * BATCH, TOKENS))
    split_of = partial(training_split, batch_size=BATCH, has_steps=False)
    datasets.disable_progress_bars()
    with tempfile.TemporaryDirectory() as folder:
        datasets.Dataset.from_dict({"input_ids": tokens}).save_to_disk(folder)
        dataset = datasets.load_from_disk(folder)
        in_numpy = dataset.with_format("numpy")
        readers = {
            "datasets, numpy format": partial(library_read, in_numpy),
            "datasets, no format": partial(library_read, dataset),
            "trainer, numpy format": partial(trainer_read, split_of(in_numpy, None)),
            "trainer, no format": partial(trainer_read, split_of(dataset, None)),
            "with preprocess, numpy format": partial(trainer_read, split_of(in_numpy, lambda example, _: example)),
            "with preprocess, no format": partial(trainer_read, split_of(dataset, lambda example, _: example)),
        }
        speeds: dict[str, list[float]] = {name: [] for name in readers}
        for _ in range(args.rounds):
            for name, read in readers.items():
                began = time.process_time()
                read()
                speeds[name].append(len(tokens) / (time.process_time() - began))
    medians = {name: statistics.median(values) for name, values in speeds.items()}
    print(f"{'':32}{'sequences/s':>12}{'of the first':>14}")
    for name, speed in medians.items():
        print(f"{name:32}{speed:12,.0f}{speed / medians['datasets, numpy format']:14.2f}")


if __name__ == "__main__":
    main()
