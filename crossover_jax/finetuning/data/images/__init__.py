"""Loads a user's images for classification, from class folders, tables or TFDS data sets.

`locations` lists the files, `layouts` finds their labels, `selection` chooses the splits, `examples` checks that each
image decodes, and `split` reads batches.

found = load("photos", held_out=0.1)
train = Images(found.train, found.classes, Preprocessing(height=224, width=224, shorter_side=256))
"""

# ruff: noqa: F401  # imported for callers

from crossover_jax.finetuning.data.images.loading import Labelled, load
from crossover_jax.finetuning.data.images.split import Images
