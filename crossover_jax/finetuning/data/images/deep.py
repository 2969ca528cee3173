"""Reads deep images: those with more than 8 bits per channel, whose files do not say which value is white.

Pillow reads most grey ones, but keeps only the upper 8 bits of colours. imagecodecs reads the rest.
"""

import contextlib
import itertools
from typing import BinaryIO

import numpy as np
from PIL import Image, ImageOps
from PIL.ExifTags import Base as Tag

STRIP = 2**20  # the number of pixels converted at a time, since each conversion step makes a copy
TIFF_SIGNATURES = (b"II*\0", b"MM\0*")
GREY_OR_RGB = (1, 2)  # values of the TIFF tag PhotometricInterpretation
JPEG2000_SIZES = b"\xff\x4f\xff\x51"  # the marker after which a code stream states its depth


def read_values(image: Image.Image, file: BinaryIO) -> np.ndarray | None:
    """Read a just-opened image as upright `[height, width, channels]`; None unless it has more than 8 bits."""
    if not _is_deep(image, file):
        return None
    # Pillow's modes "I" and "F" are integer and float greyscale, which it reads at full depth.
    if image.mode.startswith(("I", "F")):
        image.load()
        with contextlib.suppress(Exception):  # damaged metadata do not spoil the pixels
            ImageOps.exif_transpose(image, in_place=True)
        values = np.asarray(image)[..., None]
        return values.astype(np.uint16) if (image.format, image.mode) == ("PPM", "I") else values
    if image.format == "TIFF":
        return tiff_values(file, image.getexif())
    if image.format == "PPM":
        return _read_ppm_pixels(image, file)
    import imagecodecs

    file.seek(0)
    decode = imagecodecs.png_decode if image.format == "PNG" else imagecodecs.jpeg2k_decode
    return _apply_exif_orientation(np.atleast_3d(decode(file.read())), image.getexif())


def has_upper_bits(image: Image.Image) -> bool:
    """Return whether Pillow correctly reduces this 16-bit image to 8 bits. It garbles uncompressed planar TIFFs."""
    if image.format == "TIFF" and image.getexif().get(Tag.PlanarConfiguration) == 2:
        return image.mode.startswith("RGB") and image.info.get("compression") != "raw"
    return image.mode.startswith("RGB")


def tiff_tags(file: BinaryIO) -> Image.Exif | None:
    """Read the tags of a TIFF with more than 8 bits, even one that Pillow cannot open; None for other files."""
    file.seek(0)
    if file.read(4) not in TIFF_SIGNATURES:
        return None
    file.seek(0)
    tags = Image.Exif()
    tags.load_from_fp(file)
    return tags if _is_deep_tiff(tags) else None


def tiff_values(file: BinaryIO, tags: Image.Exif) -> np.ndarray:
    """Decode a TIFF's first page as upright `[height, width, channels]`. A second or fourth channel is opacity."""
    import imagecodecs

    file.seek(0)
    values = imagecodecs.tiff_decode(file.read(), index=0)
    if values.ndim == 3 and tags.get(Tag.PlanarConfiguration) == 2:
        values = np.moveaxis(values, 0, -1)
    values = np.atleast_3d(values)
    if values.shape[-1] in (2, 4) and not np.any(tags.get(Tag.ExtraSamples, 2)):  # a band that viewers do not show
        values = values[..., :-1]
    return _apply_exif_orientation(values, tags)


def drop_alpha(values: np.ndarray) -> np.ndarray:
    """Drop the alpha channel of a pixel array, if it has one."""
    return values[..., :1] if values.shape[-1] < 3 else values[..., :3]


def strips(width: int, height: int) -> list[tuple[int, int]]:
    """Divide an image into horizontal strips of about `STRIP` pixels, and return their top and bottom rows."""
    return list(itertools.pairwise([*range(0, height, max(1, STRIP // width)), height]))


def scale_to_8_bits(values: np.ndarray, pixel_range: tuple[float, float]) -> Image.Image:
    """Scale raw values to an 8-bit image in which `pixel_range` spans black to white. NaN becomes black."""
    pixels = np.empty(values.shape, np.uint8)
    for top, bottom in strips(values.shape[1], len(values)):
        pixels[top:bottom] = _scale_to_255(values[top:bottom], pixel_range)
    return Image.fromarray(pixels[..., 0] if pixels.shape[-1] == 1 else pixels)


def _scale_to_255(values: np.ndarray, pixel_range: tuple[float, float]) -> np.ndarray:
    black, white = pixel_range
    scaled = (drop_alpha(values).astype(np.float32) - black) * (255 / (white - black))
    if values.shape[-1] in (2, 4):
        opaque = 1 if values.dtype.kind == "f" else np.iinfo(values.dtype).max
        scaled = np.dstack([scaled, values[..., -1] * (255 / opaque)])
    return np.rint(np.nan_to_num(scaled).clip(0, 255))


def _is_deep(image: Image.Image, file: BinaryIO) -> bool:
    """Return whether an image has more than 8 bits per channel and no declared white level.

    PPM and JPEG 2000 can state a depth such as 10 bits. Pillow scales by it, so such files are not deep here.
    """
    file.seek(0)
    if image.format == "PNG":
        return file.read(25)[24] == 16
    if image.format == "TIFF":
        return image.mode.startswith(("I", "F")) or _is_deep_tiff(image.getexif())
    if image.format == "PPM":
        return image.mode == "F" or file.read(_ppm_header_size(image)).split()[-1] == b"65535"
    if image.format == "JPEG2000":
        _, _, sizes = file.read().partition(JPEG2000_SIZES)
        return (sizes[38] & 0x7F) + 1 == 16
    return False


def _is_deep_tiff(tags: Image.Exif) -> bool:
    return (
        bool(np.max(tags.get(Tag.BitsPerSample, 1)) > 8)
        and tags.get(Tag.PhotometricInterpretation) in GREY_OR_RGB
        and tags.get(Tag.SamplesPerPixel, 1) <= 4
    )


def _ppm_header_size(image: Image.Image) -> int:
    _, _, offset, _ = image.tile[0]  # pyrefly: ignore  # an opened file has tiles
    return offset


def _read_ppm_pixels(image: Image.Image, file: BinaryIO) -> np.ndarray:
    file.seek(0)
    is_text = file.read(_ppm_header_size(image)).startswith(b"P3")
    count = image.height * image.width * 3
    if is_text:
        values = np.array(file.read().split()[:count]).astype(np.uint16)
    else:
        values = np.frombuffer(file.read(), ">u2", count)
    return values.reshape(image.height, image.width, 3)


def _apply_exif_orientation(values: np.ndarray, tags: Image.Exif) -> np.ndarray:
    orientation = tags.get(Tag.Orientation)
    if orientation in (5, 6, 7, 8):
        values = values.swapaxes(0, 1)
    if orientation in (2, 3, 6, 7):
        values = values[:, ::-1]
    if orientation in (3, 4, 7, 8):
        values = values[::-1]
    return values
