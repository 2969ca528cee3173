"""Images that stand in for Fashion-MNIST: its shapes and classes, fewer examples, the same in every run."""

import hashlib
import struct

import numpy as np
import pytest

from crossover_jax.trainer.data import builders, sources

NUM_TRAIN = 6400
NUM_TEST = 2000


def examples(count, seed):
    """Generate synthetic images and labels in the shapes of Fashion-MNIST.

    Each class is a pattern of 7 × 7 squares. A fifth of an image's squares are wrong, so that models can err.
    """
    half = np.random.RandomState(0).random_sample((10, 7, 4)) < 0.3  # RandomState: its numbers never change
    patterns = np.concatenate([half, half[:, :, 2::-1]], axis=2)  # symmetric, because augmentation mirrors
    rng = np.random.RandomState(seed)
    labels = rng.permutation(np.arange(count) % 10)
    squares = patterns[labels] ^ (rng.random_sample((count, 7, 7)) < 0.2)
    brightness = squares * rng.randint(100, 256, squares.shape)
    images = brightness.repeat(4, axis=1).repeat(4, axis=2)
    return images.astype(np.uint8), labels.astype(np.uint8)


def prepare(data_dir, scratch):
    """Write the four IDX files into `scratch`, and prepare them in `data_dir` as the real ones would be."""
    arrays = [*examples(NUM_TRAIN, seed=1), *examples(NUM_TEST, seed=2)]
    with pytest.MonkeyPatch.context() as patch:
        for file, array in zip(sources.RAW_FILES["fashion_mnist"], arrays, strict=True):
            content = bytes([0, 0, 8, array.ndim]) + struct.pack(f">{array.ndim}I", *array.shape) + array.tobytes()
            (scratch / file).write_bytes(content)
            patch.setitem(sources.SHA256["fashion_mnist"], file, hashlib.sha256(content).hexdigest())
        builders.prepare("fashion_mnist", data_dir=data_dir, manual_dir=scratch)
