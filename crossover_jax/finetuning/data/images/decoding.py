"""Decodes an image as a viewer shows it: upright, with 8 bits per channel, and on white where it is transparent.

Palette and CMYK images are converted to RGB or grey. Colour profiles are ignored.
"""

import contextlib
import functools
import pathlib
import threading
from collections.abc import Iterator
from typing import BinaryIO

import numpy as np
from PIL import ExifTags, Image, ImageOps

from crossover_jax.finetuning.data.images import deep
from crossover_jax.finetuning.data.images.pixel_range import FULL_RANGE, Extent, PixelRange, measure_extent
from crossover_jax.trainer.limits import MAX_PIXELS
from crossover_jax.trainer.processes import changes

LARGE_IMAGE_PIXELS = 50_000_000  # pixels; such images are decoded one at a time, because each takes gigabytes
# Pillow's other formats are excluded: some start external programs, and some have no signature and match any file.
FORMATS = ("JPEG", "PNG", "WEBP", "BMP", "GIF", "TIFF", "AVIF", "JPEG2000", "PPM")
ENDINGS = (
    *(".jpg", ".jpeg", ".jpe", ".jfif", ".png", ".webp", ".bmp", ".gif", ".tif", ".tiff", ".avif", ".jp2"),
    *(".ppm", ".pgm", ".pbm", ".pnm", ".j2k"),
)
# Pillow would take some of the raw files of cameras for TIFF, and decode their thumbnail.
RAW_ENDINGS = (".dng", ".cr2", ".cr3", ".nef", ".arw", ".orf", ".raf", ".rw2")
UNSUPPORTED_ENDINGS = (".heic", ".heif", ".jxl", ".svg", ".psd", ".tga", ".exr", ".dcm", *RAW_ENDINGS)
TOO_LARGE = f"has more than {MAX_PIXELS:,} pixels: scale it down"

_LARGE_IMAGE_LOCK = threading.Lock()


class Unreadable(Exception):
    """An image cannot be read. The message continues a sentence that starts with the file's name: "is empty"."""


def configure_pillow() -> None:
    """Raise Pillow's pixel limit, which is below the photos of some phones, and silence its metadata warnings.

    Both settings exist only for the whole process.
    """
    if Image.MAX_IMAGE_PIXELS is not None:
        changes.set_attribute(Image, "MAX_IMAGE_PIXELS", max(Image.MAX_IMAGE_PIXELS, MAX_PIXELS))
    changes.ignore_warnings(module=r"PIL\.")


def is_image(path: pathlib.Path) -> bool:
    """Return whether a file is meant as an image, by its ending or else by its first bytes.

    It may still be unreadable.
    """
    if path.suffix.lower() in ENDINGS + UNSUPPORTED_ENDINGS:
        return True
    if not path.is_file():
        return False
    try:
        Image.open(path, formats=_supported_formats()).close()
    except Image.DecompressionBombError:
        return True
    except Exception:  # Pillow's parsers raise errors of many types
        return False
    return True


def open_file(path: pathlib.Path) -> BinaryIO:
    """Open an image file for decoding. Raises `Unreadable`."""
    if path.suffix.lower() in UNSUPPORTED_ENDINGS:
        raise Unreadable(f"is {path.suffix[1:].upper()}, which Pillow cannot read: convert it to JPEG or PNG")
    try:
        if not path.is_file():  # opening a named pipe would wait for ever
            raise Unreadable("is a link to nothing" if path.is_symlink() else "is missing, or not a regular file")
        return open(path, "rb")
    except OSError as error:
        raise Unreadable(f"cannot be opened ({error.strerror})") from error


def decode(file: BinaryIO, *, channels: int, min_side: int, pixel_range: PixelRange | None = None) -> Image.Image:
    """Decode the first frame of an image: grey for one channel, RGB for three. Raises `Unreadable`.

    A JPEG is decoded at a half, a quarter or an eighth of its size, which is several times as fast, if both sides keep
    `min_side` pixels. `pixel_range` gives the black and white levels of images with more than 8 bits per channel.
    Without it, each such image uses the usual range of its dtype.
    """
    mode = "L" if channels == 1 else "RGB"
    with _translate_errors(file):
        if pixel_range is not None and (values := _deep_values(file, pixel_range)) is not None:
            return _load_upright(deep.scale_to_8_bits(values, pixel_range), mode)
        image = Image.open(file, formats=_supported_formats())
        _check_pixel_limit(*image.size)
        image.draft(None, (min_side, min_side))
        with _lock_if_large(*image.size):
            return _load_upright(image, mode)


def deep_extent(file: BinaryIO) -> Extent | None:
    """Measure the value range of an image with more than 8 bits per channel.

    Any other image gives None, and is not decoded. Raises `Unreadable`.
    """
    with _translate_errors(file):
        values = _deep_values(file)
        return None if values is None else measure_extent(deep.drop_alpha(values))


def _deep_values(file: BinaryIO, pixel_range: PixelRange | None = None) -> np.ndarray | None:
    """Read the raw pixels of an image with more than 8 bits per channel; None if Pillow's decoding suffices."""
    try:
        image = Image.open(file, formats=_supported_formats())
    except Image.UnidentifiedImageError:
        if (tags := deep.tiff_tags(file)) is None:
            raise
        size = (tags[ExifTags.Base.ImageWidth], tags[ExifTags.Base.ImageLength])
        _check_pixel_limit(*size)
        with _lock_if_large(*size):
            return deep.tiff_values(file, tags)
    _check_pixel_limit(*image.size)
    if pixel_range == FULL_RANGE and deep.has_upper_bits(image):
        return None
    with _lock_if_large(*image.size):
        return deep.read_values(image, file)


def _check_pixel_limit(width: int, height: int) -> None:
    if width * height > MAX_PIXELS:
        raise Unreadable(TOO_LARGE)


def _lock_if_large(width: int, height: int) -> contextlib.AbstractContextManager:
    return _LARGE_IMAGE_LOCK if width * height > LARGE_IMAGE_PIXELS else contextlib.nullcontext()


@contextlib.contextmanager
def _translate_errors(file: BinaryIO) -> Iterator[None]:
    """Turn a decoder's errors into `Unreadable`."""
    try:
        yield
    except (Unreadable, ImportError):
        raise
    except Image.DecompressionBombError:
        raise Unreadable(TOO_LARGE) from None
    except Image.UnidentifiedImageError:
        file.seek(0)
        raise Unreadable("is not an image that Pillow can read" if file.read(1) else "is empty") from None
    except MemoryError:
        raise Unreadable("needs more memory than is free, or is damaged") from None
    except Exception as error:  # Pillow's decoders raise errors of many types
        raise Unreadable(f"is damaged ({error})") from error


@functools.cache
def _supported_formats() -> tuple[str, ...]:
    Image.init()
    return tuple(name for name in FORMATS if name in Image.OPEN)  # older versions lack AVIF


def _load_upright(image: Image.Image, mode: str) -> Image.Image:
    """Load an image, apply its EXIF orientation, and convert it to 8 bits in `mode`."""
    image.load()
    with contextlib.suppress(Exception):  # damaged metadata do not spoil the pixels
        ImageOps.exif_transpose(image, in_place=True)
    if image.mode.startswith(("I", "F")):
        image = _scale_to_8_bits(image)
    if image.width * image.height <= deep.STRIP or (image.mode == mode and not image.has_transparency_data):
        return _convert_mode(image, mode)
    # Convert a large image strip by strip, to limit the size of temporary copies.
    converted = Image.new(mode, image.size)
    for top, bottom in deep.strips(*image.size):
        converted.paste(_convert_mode(image.crop((0, top, image.width, bottom)), mode), (0, top))
    return converted


def _convert_mode(image: Image.Image, mode: str) -> Image.Image:
    """Convert an image to `mode`, with a white background where it is transparent."""
    if image.has_transparency_data:
        white = Image.new("RGBA", image.size, "white")
        image = Image.alpha_composite(white, image.convert("RGBA"))
    if image.mode not in ("1", "L", "RGB"):  # not every mode converts to grey directly
        image = image.convert("RGB")
    if image.mode != mode:
        image = image.convert(mode)
    return image


def _scale_to_8_bits(image: Image.Image) -> Image.Image:
    """Scale grey values of 16 or 32 bits. Pillow's `convert` would clip them, and so make most of the image white."""
    values = np.asarray(image, np.float32)
    if not (values.min() >= 0 and values.max() <= 65535):
        raise Unreadable(f"has values from {values.min():g} to {values.max():g}: save it with 8 or 16 bits")
    if image.mode.startswith("I;16") or image.format == "PPM" or values.max() > 255:
        white = 65535
    elif image.mode == "F" and values.max() <= 1:  # files of 32 bits do not say which value is white
        white = 1
    else:
        white = 255
    return Image.fromarray(np.rint(values * (255 / white)).astype(np.uint8))
