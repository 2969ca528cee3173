"""Measures how fast a core of this machine decodes ImageNet, on synthetic images."""

import io
import time

import numpy as np
from PIL import Image

from crossover_jax.trainer.data import augment
from crossover_jax.trainer.data.prefetch import PIECE


def made_up_jpeg(seed: int) -> bytes:
    """Make a synthetic JPEG of 500 × 375 pixels and about 110 kB, as is usual in ImageNet."""
    rng = np.random.default_rng(seed)
    colours = Image.fromarray(rng.integers(0, 256, (46, 62, 3), np.uint8)).resize((500, 375), Image.Resampling.BICUBIC)
    pixels = np.asarray(colours) + rng.normal(0, 10, (375, 500, 1))
    buffer = io.BytesIO()
    Image.fromarray(pixels.clip(0, 255).astype(np.uint8)).save(buffer, "JPEG", quality=92)
    return buffer.getvalue()


def images_per_core_second(size: tuple[int, int], num_pieces: int = 12) -> float:
    """Measure how many random crops of `size` (height, width) are decoded per second of processor time."""
    encoded = made_up_jpeg(0)
    began = time.thread_time()
    for step in range(num_pieces):
        augment.random_crops([encoded] * PIECE, size=size, flip=True, seed=0, step=step, rows=range(PIECE))
    return num_pieces * PIECE / (time.thread_time() - began)
