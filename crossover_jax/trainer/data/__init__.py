"""Loads training data: TFDS data sets (without TensorFlow), text as bytes, and a task's own data.

Two lines feed a training run:

    train = load("fashion_mnist", "train", data_dir=data_dir)
    for batch in train_batches(train, batch_size=256, num_workers=8, seed=0): ...

Every source becomes a `Split` (`split.py`), from which `batches.py` reads. `pipelines.py` loads a task's data.

The position in a stream of examples is the step times the batch size. Every host iterates over the whole stream, so
batches do not depend on the device layout, and checkpoints need no iterator state. In exchange, a resumed run must read
the stream again up to that position, unless the stream can seek.

Text is tokenized before training, into a cache that is read by memory map. So a batch is a function of the step, as
resuming needs, and bad input shows before anything is compiled.

An unknown layout raises an error that suggests the `columns=` setting for it. A run stores a digest of its data, so a
change in how files are read stops the stored runs on such files until their users allow it.

All input is either used or listed in the data report (`account.py`). A column counts as used only once a document has
taken its value, and each string of a chat is looked for in the rendered text. Every layout of images becomes one list
of files, and files outside that list are reported. Unknown columns, templates and layouts therefore need no special
cases. Chat templates run in plain subprocesses, because `multiprocessing` would fork JAX's threads or run the user's
script again.

Images are decoded by threads, through grain, because Pillow and array_record release Python's global lock. A JPEG of
ImageNet is decoded only down to the bottom of its crop; a reduced size would change the pixels, and gains nothing.
Users' larger photos are decoded at twice the model's input.
"""

# ruff: noqa: F401  # imported for callers

from crossover_jax.trainer.data.batches import batch_shapes, eval_arrays, eval_batches, masked_batches, train_batches
from crossover_jax.trainer.data.datasets import DATASETS, Arrays, Dataset, describe, load
from crossover_jax.trainer.data.sources import DataMissing
from crossover_jax.trainer.data.split import Split
