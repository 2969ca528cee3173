"""Loads any labelled image data set of TFDS by its name, with the preprocessing of a built-in one."""

import dataclasses
import math
from collections.abc import Sequence

import numpy as np
from PIL import Image

from crossover_jax.finetuning.data.images.decoding import Unreadable
from crossover_jax.finetuning.data.images.locations import open_location
from crossover_jax.finetuning.data.images.prepared import Prepared, Records
from crossover_jax.trainer import processes
from crossover_jax.trainer.configs.keys import DatasetKeys
from crossover_jax.trainer.data import builders, column_roles, overlap, search
from crossover_jax.trainer.data.account import Account
from crossover_jax.trainer.data.augment import TFDS_FORMATS
from crossover_jax.trainer.data.datasets import DATASETS, Arrays, Dataset
from crossover_jax.trainer.data.sources import DataMissing

MEMORY_BYTES = 8 * 2**30  # the limit on the decoded size of all splits; a larger data set is decoded during the run


def find(keys: DatasetKeys) -> Prepared:
    """Open the data set that `config.dataset` names as NAME[/CONFIG][:VERSION]. Raises `DataMissing`, `ValueError`."""
    builder = builders.open_builder(keys.name, keys.data_dir)
    if builder is None:
        raise DataMissing(
            f"{keys.name} is not prepared in {keys.data_dir}. Name its config too, as NAME/CONFIG, or prepare it.\n"
            + search.explain_preparation(keys.name, keys.data_dir)
        )
    folder = open_location("--data_dir", str(builder.data_dir), None, Account())
    return Prepared(folder, column_roles.parse(keys["columns"], ("image", "label")))


def describe(keys: DatasetKeys, prepared: Prepared) -> Dataset:
    """Return a data set's shapes and classes, with the augmentation and normalization of its key `recipe`."""
    info = prepared.builder.info
    if (dtype := np.dtype(info.features[prepared.image].np_dtype)) != np.uint8:
        raise ValueError(f"{keys.name} must have pixels of 8 bits, got {dtype}: pass --data={prepared.name} instead.")
    recipe = DATASETS[keys["recipe"] or "fashion_mnist"]
    height, width, channels = prepared.shape
    shape = (height or 0, width or 0, 1 if channels == 1 else 3)
    pad = recipe.pad
    # The product is 0 if the images differ in size. `pad = None` means that they stay on disk and are cropped.
    if pad is None or not 0 < math.prod(shape) * info.splits.total_num_examples <= MEMORY_BYTES:
        shape = (*recipe.image_shape[:2], 3)
        pad = None
    statistics = recipe
    if len(recipe.mean) != shape[-1]:
        statistics = DATASETS["fashion_mnist" if shape[-1] == 1 else "cifar10"]
    if pad != recipe.pad:
        processes.say(
            f"WARNING: the images of {keys.name} differ in size or do not fit into memory, so they are cropped to "
            f"{shape[0]} x {shape[1]}, not shifted as those of {recipe.name}. --config=imagenet suits photos."
        )
    return Dataset(
        keys.name,
        len(prepared.classes),
        shape,
        statistics.mean,
        statistics.std,
        pad=pad,
        flip=recipe.flip,
        features=(prepared.image, prepared.label),
        classes=tuple(prepared.classes),
        whole_splits=overlap.number_splits(prepared.builder),
    )


def load(keys: DatasetKeys) -> tuple[Dataset, Dataset]:
    """Load the training and evaluation splits that `config.dataset` names."""
    prepared = find(keys)
    description = describe(keys, prepared)

    def load_split(key: str) -> Dataset:
        split = keys[key]
        records = prepared.split(key, split)
        if not records.has_labels():
            raise ValueError(
                f"`config.dataset.{key}` must select examples with labels, got {split!r}, which has none: name another "
                f"of {', '.join(prepared.builder.info.splits)}, or a part such as train[90%:]."
            )
        if description.pad is None:
            source = prepared.builder.as_data_source(split=split)
        else:
            source = _decode_records(records, description.image_shape)
        return dataclasses.replace(description, split=split, source=source)

    return load_split("train_split"), load_split("eval_split")


def _decode_records(records: Records, shape: Sequence[int]) -> Arrays:
    arrays = Arrays(np.empty((len(records), *shape), np.uint8), np.empty(len(records), np.int32))
    for index in range(len(records)):
        try:
            file, arrays.label[index] = records.read(index)
            with Image.open(file, formats=TFDS_FORMATS) as image:
                arrays.image[index] = np.asarray(image.convert("L" if shape[-1] == 1 else "RGB")).reshape(shape)
        except (Unreadable, OSError) as error:
            raise ValueError(
                f"{records.name_of(index)} must be a labelled image ({error}): name another split, or pass the data "
                "set's folder as --data, which skips such examples."
            ) from error
    return arrays
