"""Defines the built-in data sets, and loads one split of them as a `Dataset`.

Small image sets are decoded into memory as `Arrays`. ImageNet stays on disk, and is decoded batch by batch. Text is cut
into windows of consecutive bytes, and uses the same field names: `image` for inputs and `label` for targets.
"""

import contextlib
import dataclasses
import functools
import hashlib
import os
import pathlib
import zipfile
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np
from etils import epy
from jaxtyping import Int32, UInt8

from crossover_jax.trainer.data import augment, text
from crossover_jax.trainer.data.host import allow_open_files
from crossover_jax.trainer.data.sources import missing
from crossover_jax.trainer.data.split import Draw
from crossover_jax.trainer.files.outputs import replacing
from crossover_jax.trainer.files.paths import is_bucket

with epy.lazy_imports():  # TFDS is slow to import, and only the built-in data sets need it
    import imagecodecs
    import tensorflow_datasets as tfds
    from array_record.python import array_record_module
    from tensorflow_datasets import proto

    from crossover_jax.trainer.data import builders, overlap

FEATURES = ("image", "label")


class Arrays(NamedTuple):
    """Examples in memory: images and their classes or, for text, input bytes and their next-byte targets."""

    image: UInt8[np.ndarray, "examples ..."]
    label: Int32[np.ndarray, "examples ..."]


@dataclasses.dataclass(frozen=True, eq=False)
class Dataset:
    """One `Split` of a data set: constants of the set, and its examples, dicts of `image` and `label`.

    `image_shape` is (height, width, channels) of the images in batches, for ImageNet after cropping, where it may be
    replaced. For text it is (sequence,), and so is `label_shape`, which is () otherwise. `mean` and `std` are per
    channel, of pixels scaled to [0, 1], for normalisation on the device; they are empty for text. Augmentation shifts
    by up to `pad` pixels and flips if `flip`. `pad` None means crops of random size, or, for text, no augmentation.
    `source` is the whole split in memory or, if that is too large, a TFDS source of encoded images or `text.OnDisk`.
    """

    name: str
    num_classes: int
    image_shape: tuple[int, ...]
    mean: tuple[float, ...]
    std: tuple[float, ...]
    pad: int | None
    flip: bool
    label_shape: tuple[int, ...] = ()
    split: str = "train"
    source: Any = None
    features: tuple[str, str] = FEATURES  # the keys of the image and the label in encoded records
    classes: tuple[str, ...] = ()  # the class names; empty for a built-in data set
    # The range of examples in each unsliced split, for `overlap.check`.
    whole_splits: Mapping[str, range] = dataclasses.field(default_factory=dict)

    def __len__(self) -> int:
        return len(self.source.label if self.in_memory else self.source)

    @property
    def in_memory(self) -> bool:
        return isinstance(self.source, Arrays)

    @property
    def is_encoded(self) -> bool:
        """Whether the examples are images that must be decoded each time they are read."""
        return not isinstance(self.source, Arrays | text.OnDisk)

    @property
    def digest(self) -> str:
        """Hash this split's size and bytes or, for encoded images, its recorded shards."""
        hasher = hashlib.sha256()
        if self.in_memory:
            for array in self.source:
                hasher.update(np.ascontiguousarray(array).data)
        elif isinstance(self.source, text.OnDisk):  # the same bytes as if it were in memory
            for inputs, _ in self.source.blocks():
                hasher.update(inputs.data)
            for _, labels in self.source.blocks():
                hasher.update(labels.data)
        else:
            info = self.source.dataset_info
            hasher.update(str((info.full_name, self.split, info.splits["all"].shard_lengths)).encode())
            if self.features != FEATURES:
                hasher.update(str(self.features).encode())
        return f"{self.name}[{self.split}]:{len(self)}:{hasher.hexdigest()[:12]}"

    def labels(self) -> np.ndarray:
        """Return the labels of all images. For a data set on disk, this reads every record but decodes no image."""
        if self.in_memory:
            return self.source.label
        return np.concatenate([self._read_records(place)[1] for place in np.arange(len(self))[:, None]])

    def shapes(self, rows: int) -> dict[str, jax.ShapeDtypeStruct]:
        """Return the shapes and dtypes of a batch of `rows` examples."""
        return {
            "image": jax.ShapeDtypeStruct((rows, *self.image_shape), np.uint8),
            "label": jax.ShapeDtypeStruct((rows, *self.label_shape), np.int32),
        }

    def read(self, places: np.ndarray, draw: Draw | None) -> dict[str, Any]:
        """Read the images and labels at the indices `places`, augmented unless `draw` is None."""
        if draw is not None:
            return self._read_augmented(places, draw)
        if self.in_memory:
            image = self.source.image[places]
            label = self.source.label[places]
        elif self.is_encoded:
            encoded, label = self._read_records(places)
            image = [augment.central_crop(content, size=self._height_and_width) for content in encoded]
        else:
            image, label = self.source.read(places)
        return {"image": image, "label": label}

    def _read_augmented(self, places: np.ndarray, draw: Draw) -> dict[str, Any]:
        options = dict(flip=self.flip, seed=draw.seed, step=draw.step, rows=draw.rows)
        if self.is_encoded:
            encoded, label = self._read_records(places)
            return {"image": augment.random_crops(encoded, size=self._height_and_width, **options), "label": label}
        assert self.pad is not None  # data sets in memory are shifted, not cropped
        image = augment.shift_and_flip(self.source.image[places], pad=self.pad, batch_size=draw.batch_size, **options)
        return {"image": image, "label": self.source.label[places]}

    @property
    def _height_and_width(self) -> tuple[int, int]:
        height, width, _ = self.image_shape
        return height, width

    def _read_records(self, places: np.ndarray) -> tuple[list[bytes], np.ndarray]:
        """Read the encoded images and the labels at these indices.

        This bypasses TFDS' reader, which would start a thread per shard and parse the records in Python.
        """
        images = []
        labels = []
        for index in places.tolist():
            try:
                record = self.source.data_source[index]
            except RuntimeError as error:  # a shard is missing, or ArrayRecord's hashes show damage
                raise ValueError(
                    f"example {index} of {self.name}[{self.split}] cannot be read ({error}): copy or prepare the "
                    "data set again."
                ) from error
            image, label = _parse_image_and_label(record, self.features)
            if label < 0:
                raise ValueError(
                    f"example {index} of {self.name}[{self.split}] must have a label, got {label}: name another split."
                )
            images.append(image)
            labels.append(label)
        return images, np.array(labels, np.int32)


# Means and standard deviations of the training images. Digits are not flipped: a mirrored 2 is not a 2.
DATASETS = {
    "fashion_mnist": Dataset("fashion_mnist", 10, (28, 28, 1), (0.2860,), (0.3530,), pad=2, flip=True),
    "mnist": Dataset("mnist", 10, (28, 28, 1), (0.1307,), (0.3081,), pad=2, flip=False),
    "cifar10": Dataset(
        "cifar10", 10, (32, 32, 3), (0.4914, 0.4822, 0.4465), (0.2470, 0.2435, 0.2616), pad=4, flip=True
    ),
    "imagenet2012": Dataset(
        "imagenet2012", 1000, (224, 224, 3), (0.485, 0.456, 0.406), (0.229, 0.224, 0.225), pad=None, flip=True
    ),
    "text": Dataset("text", 256, (256,), (), (), pad=None, flip=False, label_shape=(256,)),
}


def describe(name: str, *, sequence: int = 256) -> Dataset:
    """Return a built-in data set's shapes and constants, without examples. Text has windows of `sequence` bytes.

    Raises `ValueError` for an unknown name and for windows of zero bytes.
    """
    if name not in DATASETS:
        raise ValueError(f"`name` must be one of {', '.join(DATASETS)}, got {name!r}.")
    if name != "text":
        return DATASETS[name]
    if sequence < 1:
        raise ValueError(f"`sequence` must be at least 1, got {sequence}.")
    return dataclasses.replace(DATASETS[name], image_shape=(sequence,), label_shape=(sequence,))


def load(name: str, split: str, *, data_dir: str | pathlib.Path, sequence: int = 256) -> Dataset:
    """Load a split of a built-in data set from `data_dir`. Fashion-MNIST is prepared there if it is missing.

    `split` uses TFDS' notation: "train", "test", "validation", "train[:90%]", "train[90%:]". Small data sets are
    decoded into memory and cached beside their files. Slices are views. For
    "text", `data_dir` is a file, a folder or a pattern of files, the same on all hosts, read in windows of `sequence`
    bytes; its "validation" is the second-to-last tenth. Raises `DataMissing` with instructions if the data are missing,
    and `ValueError` for an unknown name or split. Data in a bucket, gs://…, are first copied to `cache.folder()`.
    """
    dataset = describe(name, sequence=sequence)
    source, whole_splits = (
        _open_text_split(data_dir, sequence, split) if name == "text" else _open_image_split(name, split, data_dir)
    )
    dataset = dataclasses.replace(dataset, split=split, source=source, whole_splits=whole_splits)
    if len(dataset) == 0:
        raise ValueError(f"`split` must hold at least one example, got {split!r}.")
    return dataset


def _open_text_split(
    data_dir: str | pathlib.Path, sequence: int, split: str
) -> tuple[Arrays | text.OnDisk, dict[str, range]]:
    """Open a split of a text as windows of bytes, and also return the window offsets of each whole split."""
    text.require_enough(data_dir, sequence, [split])
    files = text.open_text(data_dir)
    starts = text.starts(len(files), sequence)
    infos = {name: tfds.core.SplitInfo(name, [len(offsets)], num_bytes=0) for name, offsets in starts.items()}
    if len(files) <= text.MAX_IN_MEMORY_BYTES:
        windows = text.splits(data_dir, sequence)
        return _slice_splits(split, infos, lambda name: Arrays(*windows[name])), starts
    return text.OnDisk(files, sequence, tuple(overlap.select(split, starts))), starts


def _open_image_split(name: str, split: str, data_dir: str | pathlib.Path) -> tuple[Any, dict[str, range]]:
    """Open a split of a prepared image data set, and also return the index range of each whole split."""
    # Only the data sets that fit into memory have a `pad`.
    is_small = DATASETS[name].pad is not None
    builder = builders.find(name, data_dir, may_convert=is_small)
    # A bucket offers no lock by which hosts could take turns, so nothing is prepared there automatically.
    if builder is None and name == "fashion_mnist" and not is_bucket(data_dir):
        builders.require_own_folder(name, data_dir)
        builder = builders.prepare(name, data_dir=data_dir)
    if builder is None:
        raise missing(name, data_dir, [])
    version_dir = builders.folder_on_disk(builder)
    on_disk = tfds.builder_from_directory(version_dir)
    if not is_small:
        return _open_encoded(on_disk, split), overlap.number_splits(on_disk)

    def read(whole_split: str) -> Arrays:
        return _decode_split(name, version_dir, whole_split, _stamp(on_disk, whole_split))

    return _slice_splits(split, on_disk.info.splits, read), overlap.number_splits(on_disk)


def _open_encoded(builder: "tfds.core.DatasetBuilder", split: str):
    """Open a TFDS source whose images stay JPEG or PNG bytes. It keeps open every shard that it has read."""
    shards = sum(info.num_shards for info in builder.info.splits.values())
    allow_open_files(shards, f"the {shards} shards of {builder.name}")
    return builder.as_data_source(split=split, decoders={"image": tfds.decode.SkipDecoding()})


def _slice_splits(split: str, infos: dict[str, "tfds.core.SplitInfo"], read: Callable[[str], Arrays]) -> Arrays:
    """Select `split`, in TFDS' slicing notation, from the whole splits that `read` returns."""
    ranges = tfds.core.ReadInstruction.from_spec(split).to_absolute(infos)
    parts = [[array[span.from_ : span.to] for array in read(span.splitname)] for span in ranges]
    return Arrays(*(chunks[0] if len(chunks) == 1 else np.concatenate(chunks) for chunks in zip(*parts, strict=True)))


@functools.cache
def _decode_split(name: str, version_dir: str, split: str, stamp: str) -> Arrays:
    """Decode a whole split, or read its cached arrays. They are read-only, because the process shares them."""
    builder = tfds.builder_from_directory(version_dir)
    cache_file = pathlib.Path(version_dir) / f"decoded-{split}.npz"
    arrays = _read_cached_arrays(cache_file, stamp)
    if arrays is None:
        try:
            arrays = _decode_all(name, builder.info.splits[split])
        except (RuntimeError, OSError, ValueError) as error:  # ArrayRecord's hashes and libpng detect damaged data
            raise ValueError(f"{version_dir} is corrupt ({error}): delete it and prepare {name} again.") from error
        _cache_arrays(cache_file, stamp, arrays)
    for array in arrays:
        array.flags.writeable = False
    return arrays


def _stamp(builder: "tfds.core.DatasetBuilder", split: str) -> str:
    """Identify a split's files by their names, sizes and modification times."""
    files = [pathlib.Path(path) for path in builder.info.splits[split].filepaths]
    return str([(file.name, file.stat().st_size, file.stat().st_mtime_ns) for file in files if file.exists()])


def _read_cached_arrays(path: pathlib.Path, stamp: str) -> Arrays | None:
    """Read the arrays that an earlier process decoded from the same files, or return None."""
    try:
        with np.load(path) as cached:
            return Arrays(cached["image"], cached["label"]) if str(cached["stamp"]) == stamp else None
    except (OSError, EOFError, ValueError, KeyError, zipfile.BadZipFile):  # missing or damaged
        return None


def _cache_arrays(path: pathlib.Path, stamp: str, arrays: Arrays) -> None:
    """Cache the arrays for the next process if the folder is writable."""
    with contextlib.suppress(OSError), replacing(path) as file:
        np.savez(file, image=arrays.image, label=arrays.label, stamp=stamp)


def _decode_all(name: str, split: "tfds.core.SplitInfo") -> Arrays:
    """Read all shards of a split, and decode their PNG images into arrays."""
    records = []
    for shard in split.filepaths:
        with contextlib.closing(array_record_module.ArrayRecordReader(os.fspath(shard))) as reader:
            records += reader.read_all()
    if len(records) != split.num_examples:
        raise ValueError(f"it has {len(records)} of {split.num_examples} examples")
    images, labels = zip(*map(_parse_image_and_label, records), strict=True)
    pixels = np.array(list(map(imagecodecs.png_decode, images)))  # Pillow takes five times as long for such small ones
    return Arrays(pixels.reshape(len(records), *DATASETS[name].image_shape), np.array(labels, np.int32))


def _parse_image_and_label(record: bytes, names: tuple[str, str] = FEATURES) -> tuple[bytes, int]:
    # pyrefly: ignore[missing-attribute]  (protobuf makes its classes at run time)
    features = proto.tf_example_pb2.Example.FromString(record).features.feature
    image, label = names
    return features[image].bytes_list.value[0], features[label].int64_list.value[0]
