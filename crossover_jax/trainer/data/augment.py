"""Random crops and flips on the host, with numpy.

The result depends only on the seed, the step and the image's place in the global batch. Runs with any number of workers
and processes therefore train on the same pixels.
"""

import contextlib
import io
import math
import struct
from collections.abc import Iterable, Sequence

import numpy as np
from jaxtyping import Int, UInt8
from PIL import Image

# These tags follow the seed in each RNG key, so that shuffling, shifts and crops never share random numbers.
SHUFFLE_SALT, SHIFT_SALT, CROP_SALT = range(3)
# The frame header of a non-progressive JPEG with three channels. The height and width follow it.
BASELINE_FRAME = b"\xff\xc0\x00\x11\x08"
# Of a prepared data set. Left to guess, Pillow would also take PostScript, and have Ghostscript run it.
TFDS_FORMATS = ("JPEG", "PNG", "GIF", "BMP", "WEBP", "TIFF")
Box = tuple[float, float, float, float]  # left, top, right, bottom


def shift_and_flip(
    images: UInt8[np.ndarray, "rows height width channels"],
    *,
    pad: int,
    flip: bool,
    seed: int,
    step: int,
    rows: Int[np.ndarray, "rows"],
    batch_size: int,
) -> UInt8[np.ndarray, "rows height width channels"]:
    """Shift each image by up to `pad` pixels, filling with zeros, and mirror it half of the time if `flip`.

    `rows` are the images' indices in the global batch of `batch_size`. Random numbers are drawn for the whole batch.

    >>> image = np.arange(4, dtype=np.uint8).reshape(1, 2, 2, 1)
    >>> shift_and_flip(image, pad=1, flip=False, seed=0, step=0, rows=np.array([0]), batch_size=8)[0, ..., 0].shape
    (2, 2)
    """
    _, height, width, _ = images.shape
    rng = np.random.default_rng((seed, SHIFT_SALT, step))
    down, right = rng.integers(0, 2 * pad + 1, (batch_size, 2))[rows].T
    mirrored = rng.random(batch_size)[rows] < (0.5 if flip else 0)
    padded = np.pad(images, ((0, 0), (pad, pad), (pad, pad), (0, 0)))
    y = down[:, None] + np.arange(height)
    x = right[:, None] + np.where(mirrored[:, None], np.arange(width)[::-1], np.arange(width))
    return padded[np.arange(len(images))[:, None, None], y[:, :, None], x[:, None, :]]


def random_crop(encoded: bytes, *, size: tuple[int, int], flip: bool, seed: int, step: int, row: int) -> np.ndarray:
    """Decode an image and resize a random part of it to `size` (height, width), mirrored half of the time if `flip`.

    The part has 0.05 to 0.9 of the area and an aspect ratio of 2/3 to 3/2, as in the training of Crossover-SGD (the
    MLPerf v0.6 recipe). If ten draws do not fit into the image, the largest central part in that aspect range is used.
    """
    return random_crops([encoded], size=size, flip=flip, seed=seed, step=step, rows=[row])[0]


def random_crops(
    encoded: Sequence[bytes], *, size: tuple[int, int], flip: bool, seed: int, step: int, rows: Iterable[int]
) -> list[np.ndarray]:
    """Decode and randomly crop several images.

    All crop boxes are sampled before any image is decoded, because decoding evicts Python's code from the CPU caches.
    """
    planned_crops = []
    for content, row in zip(encoded, rows, strict=True):
        full_size = _open(content).size
        rng = np.random.default_rng((seed, CROP_SALT, step, row))
        mirrored = flip and rng.random() < 0.5
        box = _random_box(rng, *full_size)
        planned_crops.append((_open_down_to(box, content, full_size, size), full_size, box, mirrored))
    crops = []
    for image, full_size, box, mirrored in planned_crops:
        crop = _decode_and_resize(image, full_size, box, size)
        if mirrored:
            crop = crop.transpose(Image.Transpose.FLIP_LEFT_RIGHT)  # ten times as fast as copying a reversed view
        crops.append(np.asarray(crop))
    return crops


def _random_box(rng: np.random.Generator, width: int, height: int) -> Box:
    """Draw a crop box of random area and aspect ratio inside an image."""
    for _ in range(10):
        area = rng.uniform(0.05, 0.9) * width * height
        aspect = math.exp(rng.uniform(math.log(2 / 3), math.log(3 / 2)))
        w, h = round(math.sqrt(area * aspect)), round(math.sqrt(area / aspect))
        if 0 < w <= width and 0 < h <= height:
            left, top = int(rng.integers(0, width - w + 1)), int(rng.integers(0, height - h + 1))
            return left, top, left + w, top + h
    w, h = min(width, height * 3 / 2), min(height, width * 3 / 2)
    return (width - w) / 2, (height - h) / 2, (width + w) / 2, (height + h) / 2


def central_crop(encoded: bytes, *, size: tuple[int, int]) -> np.ndarray:
    """Decode an image and resize its central part to `size` (height, width).

    The part is what remains after resizing the shorter side to 256 and cutting the central 224.
    """
    width, height = _open(encoded).size
    scale = min(width / size[1], height / size[0]) * 224 / 256
    w, h = size[1] * scale, size[0] * scale
    box = ((width - w) / 2, (height - h) / 2, (width + w) / 2, (height + h) / 2)
    image = _open_down_to(box, encoded, (width, height), size)
    return np.asarray(_decode_and_resize(image, (width, height), box, size))


def _open(encoded: bytes) -> Image.Image:
    return Image.open(io.BytesIO(encoded), formats=TFDS_FORMATS)


def _open_down_to(box: Box, encoded: bytes, whole: tuple[int, int], size: tuple[int, int]) -> Image.Image:
    """Open an image of `whole` (width, height) pixels so that decoding stops below the crop `box`.

    A JPEG is decoded from the top, so a smaller height in its header ends decoding early and changes no pixel above.
    An image without such a header stays whole.
    """
    width, height = whole
    _, top, _, bottom = box
    # The extra rows that the resizing filter and the colour interpolation read.
    margin = max(1, (bottom - top) / size[0]) + 4
    rows = math.ceil(bottom + margin)
    if rows < height < 2**16 and width < 2**16 and encoded.startswith(b"\xff\xd8"):
        header = BASELINE_FRAME + struct.pack(">HH", height, width)
        encoded = encoded.replace(header, BASELINE_FRAME + struct.pack(">HH", rows, width), 1)
    return _open(encoded)


def _decode_and_resize(image: Image.Image, whole: tuple[int, int], box: Box, size: tuple[int, int]) -> Image.Image:
    """Decode `image`, resize `box` of it to `size` (height, width), and free its pixels."""
    with contextlib.closing(image):
        if image.size != whole:
            # Decode into the top of a full-size buffer. Pillow orders its resizing passes by the image's size, so a
            # shorter image could be rounded differently.
            image.im = Image.new(image.mode, whole, None).im
        rgb = image if image.mode == "RGB" else image.convert("RGB")
        return rgb.resize(size[::-1], Image.Resampling.BILINEAR, box=box)
