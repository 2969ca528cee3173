"""Shows images for `crossover-jax inspect`: the data report, classes and sizes, and a contact sheet of examples."""

import collections
import os
import pathlib
from collections.abc import Sequence

import numpy as np
from PIL import Image, ImageDraw, ImageFont, ImageOps, PngImagePlugin

from crossover_jax.finetuning.data import images
from crossover_jax.finetuning.data.images import decoding
from crossover_jax.finetuning.data.images.examples import Examples
from crossover_jax.finetuning.tasks.images.training import classifier_and_data
from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.data.split import Draw
from crossover_jax.trainer.models.preprocessing import Preprocessing
from crossover_jax.trainer.quoting import one_line

MAX_TABLE_CLASSES = 100  # classes in the table
MAX_SHEET_CLASSES = 20  # classes on the sheet
NUM_SIZE_SAMPLES = 50  # images whose sizes are read
COLUMNS = {"training": 6, "evaluation": 2}
TILE = 128  # pixels, like the next two
GAP = 6
CAPTION = 26
SOFTWARE = "crossover-jax inspect"  # marks a sheet, so that no other file is ever overwritten


def inspect_images(config: Plan, sheet: pathlib.Path) -> int:
    """Print a report on the images, save examples to the PNG `sheet`, and return the training set's size."""
    if sheet.exists() and not _is_sheet(sheet):
        raise ValueError(f"`--sheet` must be a new file or an earlier sheet, got {sheet}: name another.")
    classifier, data = classifier_and_data(config)
    preprocessing = classifier.preprocessing
    processes.say(_format_class_counts(data))
    processes.say(_describe_image_sizes(data.train, preprocessing))
    processes.say(f"the model sees them as {preprocessing.describe()}")
    classes = [data.classes[index] for index in _pick_evenly(len(data.classes), MAX_SHEET_CLASSES)]
    picture = _draw_sheet(data, classes, preprocessing, config.seed if config.dataset.augment else None)
    mark = PngImagePlugin.PngInfo()
    mark.add_text("Software", SOFTWARE)
    try:
        sheet.parent.mkdir(parents=True, exist_ok=True)
        picture.save(sheet, "PNG", pnginfo=mark)
    except OSError as error:
        raise ValueError(f"`--sheet` must be a file that can be written, got {sheet}: {error.strerror}.") from None
    processes.say(f"examples of {len(classes)} classes, as the model sees them: {sheet}")
    return len(data.train)


def _is_sheet(path: pathlib.Path) -> bool:
    """Return whether a file is a contact sheet that `inspect` has written."""
    try:
        with Image.open(path, formats=["PNG"]) as image:
            return image.info.get("Software") == SOFTWARE
    except OSError:
        return False


def _format_class_counts(data: images.Labelled) -> str:
    train = collections.Counter(data.train.classes)
    evaluation = collections.Counter(data.evaluation.classes)
    lines = ["", "training  evaluation  class"]
    lines += [
        f"{train[name]:8,}  {evaluation[name]:10,}  {one_line(name)}" for name in data.classes[:MAX_TABLE_CLASSES]
    ]
    if rest := [train[name] for name in data.classes[MAX_TABLE_CLASSES:]]:
        lines.append(f"and {len(rest):,} more, with {min(rest):,} to {max(rest):,} images for training")
    return "\n".join([*lines, ""])


def _describe_image_sizes(examples: Examples, preprocessing: Preprocessing) -> str:
    sizes = []
    for index in examples.indices[_pick_evenly(len(examples), NUM_SIZE_SAMPLES)].tolist():
        file, _ = examples.source.open(index)
        with file:
            image = decoding.decode(file, channels=3, min_side=2**16, pixel_range=preprocessing.pixel_range)
        sizes.append((image.height, image.width))
    sizes.sort(key=lambda size: size[0] * size[1])
    smallest, median, largest = (
        f"{height} x {width}" for height, width in (sizes[0], sizes[len(sizes) // 2], sizes[-1])
    )
    return f"height x width of {len(sizes)} of the images: smallest {smallest}, median {median}, largest {largest}"


def _draw_sheet(
    data: images.Labelled, classes: Sequence[str], preprocessing: Preprocessing, seed: int | None
) -> Image.Image:
    """Draw a contact sheet with one row of examples per class. With a `seed`, training images are augmented."""
    width = sum(COLUMNS.values()) * (TILE + GAP) + 5 * GAP
    sheet = Image.new("RGB", (width, CAPTION + len(classes) * (CAPTION + TILE) + GAP), "whitesmoke")
    pen = ImageDraw.Draw(sheet)
    font = _load_font()
    left = GAP
    for (title, columns), examples in zip(COLUMNS.items(), (data.train, data.evaluation), strict=True):
        split = images.Images(examples, data.classes, preprocessing)
        is_augmented = seed is not None and examples is data.train
        pen.text((left, GAP), f"{title}, augmented" if is_augmented else title, "dimgray", font)
        for row, name in enumerate(classes):
            top = 2 * CAPTION + row * (CAPTION + TILE)
            indices = np.flatnonzero(examples.classes == name)
            pen.text((left, top - 19), f"{one_line(name)[:70]} ({len(indices):,})", "black", font)
            indices = indices[_pick_evenly(len(indices), columns)]
            draw = Draw(seed or 0, row, np.arange(len(indices)), columns) if is_augmented else None
            for column, pixels in enumerate(split.read(indices, draw)["image"]):
                sheet.paste(_scale_to_tile(pixels), (left + column * (TILE + GAP), top))
        left += columns * (TILE + GAP) + 4 * GAP
    return sheet


def _scale_to_tile(pixels: np.ndarray) -> Image.Image:
    """Scale an image to a tile of the sheet. Enlarging does not smooth, so it shows how few pixels the model gets."""
    image = Image.fromarray(pixels[..., 0] if pixels.shape[-1] == 1 else pixels)
    method = Image.Resampling.NEAREST if max(image.size) <= TILE else Image.Resampling.LANCZOS
    return ImageOps.contain(image, (TILE, TILE), method)


def _load_font() -> ImageFont.FreeTypeFont:
    """Load matplotlib's font, because Pillow's own has no accents."""
    import matplotlib

    return ImageFont.truetype(os.path.join(matplotlib.get_data_path(), "fonts", "ttf", "DejaVuSans.ttf"), 14)


def _pick_evenly(count: int, most: int) -> np.ndarray:
    """Pick up to `most` evenly spaced indices below `count`."""
    return np.linspace(0, count - 1, min(count, most)).round().astype(int)
