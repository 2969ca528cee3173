"""Guesses whether --data holds images, which chooses the config when there is no --model."""

import itertools
import os
import pathlib
from collections.abc import Sequence

from crossover_jax.finetuning.data.documents import formats, layouts
from crossover_jax.finetuning.data.file_kinds import FEW_FILES
from crossover_jax.finetuning.data.images import packed, tables
from crossover_jax.finetuning.data.images.listing import Folder

MAX_INSPECTED_FILES = 1000  # the most files to inspect
PAGES = (".md", ".markdown", ".rst")  # not .txt, in which images have their labels and boxes


def looks_like_images(path: str) -> bool:
    """Return whether `path` is a prepared set of TFDS, a folder of images, or a table that holds or names images."""
    if os.path.isfile(path):
        return _holds_images(pathlib.Path(path)) or _names_images(pathlib.Path(path))
    # Links may lead on without end.
    folders = itertools.islice(os.walk(path, followlinks=True), 10 * MAX_INSPECTED_FILES)
    all_files = (pathlib.Path(folder, name) for folder, _, names in folders for name in names)
    files = list(itertools.islice((file for file in all_files if not file.name.startswith(".")), MAX_INSPECTED_FILES))
    images = [file for file in files if tables.has_image_ending(file.name)]
    if _count_pages(files, images) > max(FEW_FILES, len(images) / 10):  # a manual with its figures
        return False
    if {"features.json", "dataset_info.json"} <= {file.name for file in files}:
        return True
    # A quarter is enough, because each image may have caption files beside it.
    if len(images) > len(files) / 4:
        return True
    return any(map(_holds_images, [file for file in files if file.suffix.lower() in packed.ENDINGS][:1]))


def _count_pages(files: Sequence[pathlib.Path], images: Sequence[pathlib.Path]) -> int:
    """Count the files in Markdown or the like that are neither an image's caption nor a class's README."""
    stems = {"readme", *(image.stem.lower() for image in images)}
    return sum(file.suffix.lower() in PAGES and file.stem.lower() not in stems for file in files)


def _holds_images(path: pathlib.Path) -> bool:
    """Return whether a file is a Parquet or Arrow table of encoded images."""
    if path.suffix.lower() not in packed.ENDINGS:
        return False
    try:
        table = packed.ArrowFile(Folder("", path.parent), path.name)
    except ValueError:  # the loader reports the error later
        return False
    return bool(table.image_columns() and (table.class_names() or tables.find_by_name("image", table.image_columns())))


def _names_images(path: pathlib.Path) -> bool:
    """Return whether a table lists image files. Text data with a picture's address in each row do not count."""
    try:
        rows = formats.table_rows(path, path.name, is_header=lambda names: sum(map(bool, names)) > 1)
        _, row = next(rows, (0, {}))
    except (ValueError, OSError):
        return False
    if layouts.schema({}).is_header(tuple(row)):
        return False
    return any(tables.has_image_ending(str(cell)) for cell in row.values())
