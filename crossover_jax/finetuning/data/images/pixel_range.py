"""Chooses the black and white levels for images with more than 8 bits per channel.

All images of a data set share one range, because their relative brightness may matter.

An export stores the range. `classify` reuses it, and so does further training if the new images lie within it.
"""

import math
from collections.abc import Collection
from typing import NamedTuple

import numpy as np

from crossover_jax.trainer.data.account import Account

PixelRange = tuple[float, float]
FULL_RANGE = (0, 65535)
# The default range of each dtype in `decode`.
DEFAULT_RANGES = {"uint16": FULL_RANGE, "int32": (0, 255), "float32": (0, 1)}
FEW_LEVELS = 16  # an image is in doubt if it keeps fewer than this number of the 256 grey levels
SAMPLE_SIZE = 2**14  # values of an image from which its contrast is estimated
ADVICE = "choose the range with --config.dataset.pixel_range=BLACK,WHITE"


class Extent(NamedTuple):
    """Statistics of the finite pixel values of an image with more than 8 bits per channel."""

    dtype: str
    lowest: float
    highest: float
    contrast: float  # the 99th minus the 1st percentile, which a few hot pixels do not change


def measure_extent(values: np.ndarray) -> Extent:
    """Measure the minimum, maximum and contrast of an image's finite values."""
    finite = values[np.isfinite(values)] if values.dtype.kind == "f" else values.ravel()
    if not finite.size:
        return Extent(values.dtype.name, 0, 0, 0)
    dark, bright = np.percentile(finite[:: 1 + finite.size // SAMPLE_SIZE].astype(float), [1, 99])
    return Extent(values.dtype.name, finite.min().item(), finite.max().item(), float(bright - dark))


def parse(setting: str) -> PixelRange:
    """Parse `config.dataset.pixel_range` into the values of black and white. Raises `ValueError`.

    >>> parse("-1000,400")
    (-1000.0, 400.0)
    """
    try:
        black, white = map(float, setting.strip("()[] ").split(","))
    except ValueError:
        black = white = math.nan
    if not -math.inf < black < white < math.inf:
        raise ValueError(
            f"`config.dataset.pixel_range` must be two ascending numbers, got {setting!r}: write the values of black "
            "and white, as in 0,4095."
        )
    return black, white


def fit(extents: Collection[Extent], of_model: PixelRange | None = None) -> PixelRange | None:
    """Choose a pixel range that covers all these images, preferring that of the pretrained model.

    Returns None if no common range is needed, as when the images have several dtypes and each fills its dtype's usual
    range.

    >>> fit([Extent("uint16", 3, 700, 600), Extent("uint16", 0, 90, 80)])
    (0, 1023)
    """
    if not extents or (of_model is not None and all(_is_within_range(extent, of_model) for extent in extents)):
        return of_model
    dtypes = {extent.dtype for extent in extents}
    by_dtype = {
        dtype: _round_enclosing_range([extent for extent in extents if extent.dtype == dtype]) for dtype in dtypes
    }
    if len(dtypes) > 1 and by_dtype.items() <= DEFAULT_RANGES.items():
        return None
    return _round_enclosing_range(extents)


def check_detail(name: str, extent: Extent, pixel_range: PixelRange, account: Account) -> None:
    """Record a doubt if `pixel_range` clips the image `name`, or leaves it few grey levels."""
    black, white = pixel_range
    if not _is_within_range(extent, pixel_range):
        account.doubt("pixels", "image", f"clipped to values from {black:g} to {white:g}", name, advice=ADVICE)
    elif 0 < 255 * extent.contrast / (white - black) < FEW_LEVELS:
        fate = f"left with fewer than {FEW_LEVELS} grey levels by the range from {black:g} to {white:g}"
        account.doubt("pixels", "image", fate, name, advice=ADVICE)


def _is_within_range(extent: Extent, pixel_range: PixelRange) -> bool:
    """Return whether all of an image's pixel values lie between the black and white levels."""
    black, white = pixel_range
    return black <= extent.lowest and extent.highest <= white


def _round_enclosing_range(extents: Collection[Extent]) -> PixelRange:
    """Return a range that covers all values, rounded to a bit depth so that it fits a sensor's other images."""
    lowest = min(extent.lowest for extent in extents)
    highest = max(extent.highest for extent in extents)
    black = -_round_up_to_power_of_two(-lowest) if lowest < 0 else 0
    if highest > 64:
        white = max(256, _round_up_to_power_of_two(highest + 1)) - 1
    elif highest <= 0 or 0.25 < highest <= 1:
        white = 1
    else:
        white = _round_up_to_power_of_two(highest)
    if 0 < highest - lowest < (white - black) / 8:  # a narrow range far from zero, as in thermal images, is not rounded
        return lowest, highest
    return black, white


def _round_up_to_power_of_two(at_least: float) -> float:
    return 2 ** math.ceil(math.log2(at_least))
