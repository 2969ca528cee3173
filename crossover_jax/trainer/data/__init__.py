"""Data sets by their TFDS names, prepared and read without TensorFlow, and text from plain files.

Two lines feed a training run:

    train = load("fashion_mnist", "train", data_dir=data_dir)
    for batch in train_batches(train, batch_size=256, num_workers=8, seed=0): ...

A stream's position is the step times the batch size. Every host iterates all of it, so batches do not depend on the
layout, and checkpoints need no iterator state. The price is that a resume reads it again, unless it can seek.

Text is tokenized before training, into a cache that is read by memory map. So a batch is a function of the step, as
resuming needs, and bad input shows before anything is compiled.

A stored run reads its files as it began. `data/rules.py` has one record for each version of the readers, and no reader
compares version numbers. Every guess about a layout must be kept for good, so a new layout is refused with the
`columns=` that reads it.

Input is used or named. A column counts as used only once a document has taken its value, and each string of a chat is
looked for in the rendered text. Every layout of images becomes one list, and whatever is not in it is named. So unknown
columns, templates and layouts need no list of cases. Templates run in plain subprocesses, because `multiprocessing`
would fork JAX's threads or run the user's script again.

Images are decoded by threads, through grain, because Pillow and array_record release Python's global lock. A JPEG of
ImageNet is decoded only down to the bottom of its crop; a reduced size would change the pixels, and gains nothing
(benchmarks/README.md). Users' larger photos are decoded at twice the model's input.
"""

# ruff: noqa: F401  # imported for callers

from crossover_jax.trainer.data.batches import batch_shapes, eval_arrays, eval_batches, masked_batches, train_batches
from crossover_jax.trainer.data.datasets import DATASETS, Arrays, Dataset, describe, load
from crossover_jax.trainer.data.sources import DataMissing
from crossover_jax.trainer.data.split import Split
