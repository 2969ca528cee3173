"""Every way of saving a picture gives that picture."""

import io
import struct
import zlib

import numpy as np
import pytest
from PIL import Image

from crossover_jax.finetuning.data.images import crops, decoding
from crossover_jax.trainer.models.preprocessing import Preprocessing
from tests.trainer.photos import photo

PICTURE = photo(0)
RGB = np.asarray(PICTURE)
GREY = np.rint(RGB @ [0.299, 0.587, 0.114]).astype(np.uint8)


@pytest.fixture(autouse=True)
def _pillow():
    decoding.configure_pillow()


def saved(image, format, **options):
    file = io.BytesIO()
    image.save(file, format, **options)
    file.seek(0)
    return file


def decoded(file, channels=3):
    return np.asarray(decoding.decode(file, channels=channels, min_side=1000)).astype(int)


@pytest.mark.parametrize(
    ("format", "mode", "tolerance"),
    [
        *[(format, "RGB", 0) for format in ("PNG", "BMP", "TIFF", "PPM")],
        *[(format, "RGB", 4) for format in ("JPEG", "WEBP", "GIF")],
        ("PNG", "RGBA", 0),
        ("PNG", "P", 4),
        ("JPEG", "CMYK", 4),
        ("TIFF", "CMYK", 0),
        ("TIFF", "LAB", 2),
    ],
)
def test_colours_survive_formats_and_modes(format, mode, tolerance):
    image = PICTURE.convert(mode, palette=Image.Palette.ADAPTIVE)
    assert np.abs(decoded(saved(image, format)) - RGB).mean() <= tolerance
    assert np.abs(decoded(saved(image, format), channels=1) - GREY).mean() <= tolerance + 0.1


@pytest.mark.parametrize(
    ("format", "values"),
    [
        ("PNG", GREY),
        ("PNG", np.stack([GREY, np.full_like(GREY, 255)], -1)),
        ("PNG", GREY * np.uint16(257)),
        ("PPM", GREY * np.uint16(257)),
        ("TIFF", (GREY * np.uint16(257)).astype(">u2")),
        ("TIFF", GREY.astype(np.int32)),
        ("TIFF", np.float32(GREY / 255)),
    ],
    ids=["8", "alpha", "16", "pgm 16", "big-endian", "32", "float"],
)
def test_grey_of_any_depth_keeps_its_brightness(format, values):
    np.testing.assert_array_equal(decoded(saved(Image.fromarray(values), format)), np.stack([GREY] * 3, -1))


def test_what_is_transparent_is_white():
    ink = Image.fromarray(np.uint8([[[0, 0, 0, 0], [0, 0, 0, 255], [0, 0, 0, 51]]]))
    assert decoded(saved(ink, "PNG"), channels=1).tolist() == [[255, 0, 204]]
    palette = Image.frombytes("P", (2, 1), bytes([0, 1]))
    palette.putpalette([9, 9, 9, 70, 70, 70])
    for format in ("GIF", "PNG"):
        assert decoded(saved(palette, format, transparency=0), channels=1).tolist() == [[255, 70]]


STORED = {  # the pixels in a file with this EXIF orientation
    2: RGB[:, ::-1],
    3: RGB[::-1, ::-1],
    4: RGB[::-1],
    5: RGB.swapaxes(0, 1),
    6: np.rot90(RGB),
    7: RGB[::-1, ::-1].swapaxes(0, 1),
    8: np.rot90(RGB, -1),
}


@pytest.mark.parametrize("format", ["JPEG", "PNG", "WEBP", "TIFF"])
def test_photos_are_turned_upright(format):
    for orientation, pixels in STORED.items():
        exif = Image.Exif()
        exif[0x0112] = orientation
        assert np.abs(decoded(saved(Image.fromarray(pixels), format, exif=exif)) - RGB).mean() < 4, orientation


def test_damaged_metadata_do_not_spoil_a_photo():
    assert np.abs(decoded(saved(PICTURE, "JPEG", exif=b"Exif\0\0II*\0\x08\0\0\0\xff\xff junk")) - RGB).mean() < 4


@pytest.mark.parametrize("format", ["JPEG", "PNG", "WEBP", "BMP", "GIF", "TIFF"])
def test_a_file_that_is_cut_short_is_unreadable(format):
    whole = saved(photo(0, 200, 150), format).getvalue()
    for length in (20, len(whole) // 2, len(whole) * 9 // 10):
        with pytest.raises(decoding.Unreadable, match=r"is damaged|is not an image"):
            decoding.decode(io.BytesIO(whole[:length]), channels=3, min_side=1)


def png_claiming(width, height):
    content = bytearray(saved(PICTURE, "PNG").getvalue())
    content[16:24] = struct.pack(">II", width, height)
    content[29:33] = struct.pack(">I", zlib.crc32(content[12:29]))
    return io.BytesIO(content)


@pytest.mark.parametrize("side", [16_000, 100_000])
def test_too_many_pixels_are_refused_by_the_header(side):
    with pytest.raises(decoding.Unreadable, match="has more than 250,000,000 pixels"):
        decoded(png_claiming(side, side))


@pytest.mark.slow
def test_a_photo_of_200_million_pixels_is_read():
    file = saved(Image.new("L", (16320, 12240), 99), "JPEG")
    assert (crops.pixels(file, Preprocessing(height=8, width=8, shorter_side=8)) == 99).all()


def test_a_large_jpeg_that_is_decoded_at_a_smaller_size_gives_nearly_the_same_crop():
    file = saved(photo(0, 1200, 800), "JPEG", quality=95)
    expected = Image.open(file).resize((96, 64), Image.Resampling.BILINEAR).crop((20, 4, 76, 60))
    assert decoding.decode(file, channels=3, min_side=128).size == (300, 200)
    found = crops.pixels(file, Preprocessing(height=56, width=56, shorter_side=64))
    assert np.abs(found.astype(int) - expected).mean() < 1


@pytest.mark.parametrize("size", [(1, 1), (60_000, 1), (2, 3000)])
def test_images_of_any_shape_are_cropped(size):
    file = saved(Image.new("RGB", size, (1, 2, 3)), "PNG")
    for rng in (None, *map(np.random.default_rng, range(5))):
        found = crops.pixels(file, Preprocessing(height=224, width=224, shorter_side=256), rng)
        np.testing.assert_array_equal(found, np.broadcast_to([1, 2, 3], (224, 224, 3)))
