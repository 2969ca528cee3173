"""Data sets by their TFDS names, prepared and read without TensorFlow, and text from plain files.

Two lines feed a training run:

    train = load("fashion_mnist", "train", data_dir=data_dir)
    for batch in train_batches(train, batch_size=256, num_workers=8, seed=0): ...
"""

# ruff: noqa: F401  # imported for callers

from crossover_jax.trainer.data.batches import batch_shapes, eval_arrays, eval_batches, masked_batches, train_batches
from crossover_jax.trainer.data.datasets import DATASETS, Arrays, Dataset, describe, load
from crossover_jax.trainer.data.sources import DataMissing
from crossover_jax.trainer.data.split import Split
