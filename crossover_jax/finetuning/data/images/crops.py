"""A model's input from an image file: the central crop for evaluation, a random one for augmentation."""

import math
from typing import BinaryIO

import numpy as np
from PIL import Image

from crossover_jax.finetuning.data.images.decoding import decode
from crossover_jax.trainer.data.augment import Box
from crossover_jax.trainer.models.preprocessing import Preprocessing

AREA = (0.5, 1.3)  # the area of a random crop relative to the central one; smaller crops pay off only in long runs
ASPECT = 4 / 3  # a random crop is stretched by at most this factor
REDUCING_GAP = 2  # a JPEG is decoded at no less than this multiple of the needed size, like Pillow's thumbnails


def pixels(file: BinaryIO, preprocessing: Preprocessing, rng: np.random.Generator | None = None) -> np.ndarray:
    """Decode and crop an image to uint8 `[height, width, channels]`.

    With `rng`, the crop is random, and mirrored half of the time. Raises `Unreadable`.
    """
    needed = preprocessing.shorter_side or max(preprocessing.height, preprocessing.width)
    image = decode(
        file, channels=preprocessing.channels, min_side=REDUCING_GAP * needed, pixel_range=preprocessing.pixel_range
    )
    box = _central_box(preprocessing, *image.size)
    if rng is not None:
        box = _sample_crop_box(rng, box, *image.size)
    size = (preprocessing.width, preprocessing.height)
    crop = image.resize(size, Image.Resampling[preprocessing.resample.upper()], box=box)
    if rng is not None and rng.random() < 0.5:
        crop = crop.transpose(Image.Transpose.FLIP_LEFT_RIGHT)
    return np.asarray(crop).reshape(preprocessing.shape)


def _central_box(preprocessing: Preprocessing, width: int, height: int) -> Box:
    """Return the region that a resize and centre crop keep, rounded as in transformers.

    Only this part is resized: all of a long, thin image could take gigabytes.
    """
    if preprocessing.shorter_side is None:
        return 0, 0, width, height
    new_width = preprocessing.shorter_side * width // min(width, height)
    new_height = preprocessing.shorter_side * height // min(width, height)
    left = (new_width - preprocessing.width) // 2
    top = (new_height - preprocessing.height) // 2
    right = left + preprocessing.width
    bottom = top + preprocessing.height
    return left * width / new_width, top * height / new_height, right * width / new_width, bottom * height / new_height


def _sample_crop_box(rng: np.random.Generator, central: Box, width: int, height: int) -> Box:
    left, top, right, bottom = central
    area = rng.uniform(*AREA)
    aspect = ASPECT ** rng.uniform(-1, 1)
    box_width = min(width, (right - left) * math.sqrt(area * aspect))
    box_height = min(height, (bottom - top) * math.sqrt(area / aspect))
    left = rng.uniform(0, width - box_width)
    top = rng.uniform(0, height - box_height)
    return left, top, min(width, left + box_width), min(height, top + box_height)
