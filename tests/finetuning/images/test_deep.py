"""Images of more than 8 bits keep their shades, on one scale for the whole data set."""

import io

import imagecodecs
import numpy as np
import pytest
from PIL import Image

from crossover_jax.finetuning.data import images
from crossover_jax.finetuning.data.images import decoding, loading, pixel_range
from crossover_jax.trainer.models.preprocessing import Preprocessing

RGB = np.random.default_rng(0).integers(0, 1024, (12, 16, 3)).astype(np.uint16)
GREY = RGB[..., 0].copy()
OPAQUE = np.full_like(GREY, 65535)


def netpbm(values, white=65535):
    return f"P{values.ndim + 3} 16 12 {white}\n".encode() + values.astype(">u2").tobytes()


def tiff(values, **options):
    return imagecodecs.tiff_encode(values, photometric="rgb" if values.ndim == 3 else "minisblack", **options)


def planar_tiff(values, **options):
    return tiff(np.moveaxis(values, -1, 0).copy(), planarconfig="separate", **options)


def with_opacity(values):
    return imagecodecs.png_encode(np.dstack([values, OPAQUE]))


FORMATS = {
    **{
        f"{name} {kind}": (encode, values)
        for kind, values in (("grey", GREY), ("RGB", RGB))
        for name, encode in {
            "PNG": imagecodecs.png_encode,
            "PNG with opacity": with_opacity,
            "PPM": netpbm,
            "JPEG 2000": imagecodecs.jpeg2k_encode,
            "TIFF": tiff,
            "compressed TIFF": lambda values: tiff(values, compression="lzw"),
            **{dtype: lambda values, dtype=dtype: tiff(values.astype(dtype)) for dtype in ("i2", "i4", "f4", "f8")},
        }.items()
    },
    "planar TIFF": (planar_tiff, RGB),
    "PPM that states its depth": (lambda values: netpbm(values, 1023), GREY),
}


def read(folder, dark, bright, given=None, of_model=None, accept=None):
    """The range that is chosen for two files, and their pixels."""
    for name, content in (("a", dark), ("b", bright)):
        (folder / name).mkdir(exist_ok=True)
        (folder / name / "1.tif").write_bytes(content)
    data = images.load(folder, folder, held_out=0.5, accept=accept)
    chosen = loading.choose_pixel_range(data, given, of_model, accept)
    split = images.Images(
        data.train, data.classes, Preprocessing(height=12, width=16, shorter_side=None, pixel_range=chosen)
    )
    return chosen, np.array(split.read(np.arange(2), None)["image"])


def expected(values, black, white):
    return np.broadcast_to(np.atleast_3d((values.astype(float) - black) / (white - black) * 255), RGB.shape)


@pytest.mark.parametrize(("encode", "values"), FORMATS.values(), ids=FORMATS)
def test_ten_bits_fill_the_range_and_a_dark_image_stays_dark(encode, values, tmp_path):
    _, pixels = read(tmp_path, encode(values // 5), encode(values))
    np.testing.assert_allclose(pixels, [expected(values // 5, 0, 1023), expected(values, 0, 1023)], atol=0.51)


@pytest.mark.parametrize(
    ("values", "ends"),
    [
        (GREY // 4, (0, 255)),
        (GREY.astype(np.int16) * 4 - 1000, (-1024, 4095)),
        (GREY + np.uint16(29_000), (29_000 + GREY.min(), 29_000 + GREY.max())),
        (np.float32(GREY / 512 - 1), (-1, 1)),
        (np.float32(GREY / 300), (0, 4)),
        (GREY.astype(np.int32) * 1000, (0, 2**20 - 1)),
        (np.where(GREY < 99, np.nan, GREY / 1023), (0, 1)),
    ],
    ids=["8 of 16 bits", "signed", "far from zero", "normalized", "small floats", "20 bits", "gaps"],
)
def test_other_ranges_are_fitted(values, ends, tmp_path):
    chosen, pixels = read(tmp_path, tiff(values), tiff(values[::-1].copy()))
    assert chosen == ends
    np.testing.assert_allclose(pixels[0], expected(np.nan_to_num(values), *ends), atol=0.51)


@pytest.mark.parametrize(
    "files",
    [
        (imagecodecs.png_encode(GREY * 64), imagecodecs.png_encode(RGB * 64)),
        (tiff(RGB * 64), netpbm(RGB * 64)),
        (with_opacity(GREY * 64), planar_tiff(RGB * 64, compression="lzw")),
        (tiff(GREY * 64), tiff(np.float32(GREY / 1023))),
        (tiff(np.int32(GREY // 4)), imagecodecs.png_encode(np.uint8(RGB // 4))),
    ],
    ids=range(5),
)
def test_files_that_fill_their_usual_range_have_the_pixels_that_they_have_alone(files, tmp_path):
    alone = [np.asarray(decoding.decode(io.BytesIO(file), channels=3, min_side=99)) for file in files]
    np.testing.assert_array_equal(read(tmp_path, *files)[1], alone)


def test_a_range_that_does_not_suit_is_pointed_out_and_can_be_given(tmp_path, capsys):
    hot = GREY.copy()
    hot[0, 0] = 65535
    with pytest.raises(ValueError, match=r"(?s)pixel_range=BLACK,WHITE.*accept=pixels"):
        read(tmp_path, tiff(GREY), tiff(hot))
    assert "warning: 4 images left with fewer than 16 grey levels" in capsys.readouterr().out
    _, pixels = read(tmp_path, tiff(GREY), tiff(hot), given=pixel_range.parse("0,1023"))
    np.testing.assert_allclose(pixels[1], expected(hot.clip(0, 1023), 0, 1023), atol=0.51)
    assert "warning: 2 images clipped to values from 0 to 1023" in capsys.readouterr().out
    for wrong in ("1023", "5,5", "0,inf", "a,b"):
        with pytest.raises(ValueError, match="must be two ascending numbers"):
            pixel_range.parse(wrong)


def test_a_trained_model_keeps_its_range_if_that_holds_the_images(tmp_path):
    assert read(tmp_path, tiff(GREY), tiff(RGB), of_model=(0, 4095))[0] == (0, 4095)
    assert read(tmp_path, tiff(GREY), tiff(RGB), of_model=(0, 255))[0] == (0, 1023)


@pytest.mark.parametrize("values", [GREY, RGB], ids=["grey", "RGB"])
def test_deep_images_are_turned_upright_as_pillow_turns_others(values):
    for orientation in range(1, 9):
        exif = Image.Exif()
        exif[0x0112] = orientation
        Image.fromarray(np.uint8(values // 4)).save(shallow := io.BytesIO(), "PNG", exif=exif)
        chunk = shallow.getvalue()[33 : shallow.getvalue().index(b"IDAT") - 4]
        deep = imagecodecs.png_encode(values // 4)
        files = (shallow, io.BytesIO(deep[:33] + chunk + deep[33:]))
        one, other = (decoding.decode(file, channels=3, min_side=99, pixel_range=(0, 255)) for file in files)
        np.testing.assert_array_equal(one, other)


@pytest.mark.parametrize(("encode", "values"), FORMATS.values(), ids=FORMATS)
def test_a_file_that_is_cut_short_is_skipped(encode, values, tmp_path, capsys):
    whole = encode(values)
    (tmp_path / "a").mkdir()
    (tmp_path / "a/0.png").write_bytes(whole[: len(whole) // 2])
    read(tmp_path, whole, whole, accept="all")
    assert "1 of 3 images skipped" in capsys.readouterr().out
