"""Any data set for image classification that TFDS has prepared, read by its own metadata and without TensorFlow."""

import hashlib
import io
import pathlib
import re
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, BinaryIO

import tensorflow_datasets as tfds
from tensorflow_datasets.proto import tf_example_pb2

from crossover_jax.finetuning.data.images.decoding import ENDINGS, Unreadable
from crossover_jax.finetuning.data.images.examples import join_few
from crossover_jax.finetuning.data.images.listing import Folder
from crossover_jax.trainer import processes
from crossover_jax.trainer.data import cache, convert, search
from crossover_jax.trainer.data.account import Account
from crossover_jax.trainer.data.builders import FEATURES
from crossover_jax.trainer.data.column_roles import normalize_name
from crossover_jax.trainer.data.host import allow_open_files
from crossover_jax.trainer.data.tfds_metadata import without_imports


class Prepared:
    """The data set in a folder with TFDS' metadata. Raises `ValueError` if it has no images with one class each."""

    def __init__(self, folder: Folder, roles: Mapping[str, str]):
        folder.fetch()
        self.name = folder.name
        self.builder = _open_tfds_builder(folder.name, folder.path)
        self.image = self._choose_feature(tfds.features.Image, "image", roles)
        self.label = self._choose_feature(tfds.features.ClassLabel, "label", roles)
        self.classes: list[str] = self.builder.info.features[self.label].names
        self.shape: tuple[int | None, ...] = self.builder.info.features[self.image].shape
        self.stamp = _hash_file_metadata(folder)
        file_format = self.builder.info.file_format or tfds.core.FileFormat.TFRECORD
        if file_format == tfds.core.FileFormat.TFRECORD:
            self.builder = _open_tfds_builder(folder.name, _convert_to_array_record(folder, self.builder, self.stamp))
        elif file_format != tfds.core.FileFormat.ARRAY_RECORD:
            raise ValueError(
                f"{self.name} must be prepared as array_record or tfrecord, got {file_format.value}: prepare it anew.\n"
                + search.explain_preparation(self.builder.name, "NEW_FOLDER")
            )
        shards = sum(info.num_shards for info in self.builder.info.splits.values())
        allow_open_files(shards, f"the {shards} shards of {self.name}")

    def split(self, key: str, split: str) -> "Records":
        """Open `split`, given in TFDS' notation. `key` is the config key to name in an error message."""
        try:
            records = self.builder.as_data_source(split=split).data_source
        except (ValueError, KeyError, AssertionError) as error:  # TFDS raises all three
            raise ValueError(
                f"`config.dataset.{key}` must select examples from the splits of {self.name}, "
                f"{', '.join(self.builder.info.splits)}, got {split!r} ({error})."
            ) from None
        return Records(self, split, records)

    def evaluation(self, train_split: str = "") -> "Records | None":
        """Open a labelled TFDS split that is not used for training, to evaluate on; None if there is none.

        That is "validation", or else "test" if it has labels.
        """
        for split in search.EVAL_SPLITS:
            if split in self.builder.info.splits and split not in re.findall(r"\w+", train_split):
                records = self.split("eval_split", split)
                if records.has_labels():
                    return records
        return None

    def note_unused(self, used: Sequence["Records"], account: Account) -> None:
        """Add the unused features and splits to the data report."""
        info = self.builder.info
        for feature in sorted(set(info.features.keys()) - {self.image, self.label}):
            account.note("example", f"with the unused feature `{feature}`", self.name, count=sum(map(len, used)))
        named = {word for records in used for word in re.findall(r"\w+", records.split)}
        for split, contents in info.splits.items():
            if named.isdisjoint({split, "all"}):
                account.note("image", f"of the unused split `{split}`", self.name, count=contents.num_examples)

    def _choose_feature(self, kind: type, usual: str, roles: Mapping[str, str]) -> str:
        """Return the name of the image or label feature.

        In order of preference, that is the user's choice, TFDS' supervised key, the feature called `usual`, or the only
        feature of type `kind`.
        """
        info = self.builder.info
        features = dict(info.features.items()) if isinstance(info.features, tfds.features.FeaturesDict) else {}
        names = [name for name, feature in features.items() if isinstance(feature, kind)]
        role = usual if usual in roles.values() else None
        names = [name for name in names if roles.get(normalize_name(name)) == role]
        for name in (*(info.supervised_keys or ()), usual):
            if name in names:
                return name
        if len(names) != 1:
            raise ValueError(
                f"{self.name} must have one feature of type {kind.__name__} for image classification, got "
                f"{len(names)} among {', '.join(features)}: choose it with --config.dataset.columns=FEATURE={usual}, "
                "or read the data in a task of your own."
            )
        return names[0]


class Records:
    """One split of a prepared data set: a `Source`."""

    def __init__(self, dataset: Prepared, split: str, records: Any):
        self.name = f"{dataset.name}[{split}]"
        self.location = f"{dataset.builder.data_dir}[{split}] {dataset.image} {dataset.label}"
        self.split = split
        self._dataset = dataset
        self._records = records

    def __len__(self) -> int:
        return len(self._records)

    def name_of(self, index: int) -> str:
        return f"example {index} of {self.name}"

    def stamp(self, index: int) -> str:
        """Return a cache key for an example that changes whenever the data set does."""
        return f"{self._dataset.stamp} {index}"

    def open(self, index: int) -> tuple[BinaryIO, str]:
        file, label = self.read(index)
        return file, self._dataset.classes[label]

    def read(self, index: int) -> tuple[BinaryIO, int]:
        """Return the image's file and the number of its class. Raises `Unreadable`."""
        image, label = self._read_image_and_label(index)
        if not 0 <= label < len(self._dataset.classes):
            raise Unreadable("has no label")
        return io.BytesIO(image), label

    def has_labels(self) -> bool:
        """Return whether the split is labelled. The test splits of competitions have the label -1 throughout."""
        _, label = self._read_image_and_label(0)
        return label >= 0

    def _read_image_and_label(self, index: int) -> tuple[bytes, int]:
        try:
            record = self._records[index]
        except (RuntimeError, IndexError) as error:  # a shard is missing, or ArrayRecord's hashes show damage
            raise ValueError(
                f"{self.name_of(index)} cannot be read ({error}): copy or prepare the data set again."
            ) from error
        # pyrefly: ignore[missing-attribute]  (protobuf makes its classes at run time)
        features = tf_example_pb2.Example.FromString(record).features.feature
        return features[self._dataset.image].bytes_list.value[0], features[self._dataset.label].int64_list.value[0]


def find(flag: str, root: Folder, roles: Mapping[str, str]) -> Prepared | None:
    """Return the prepared data set at or below `root`, in its newest version.

    Raises `ValueError` if there are several.
    """
    newest: dict[pathlib.Path, Folder] = {}
    candidates = [folder for folder in root.walk() if {FEATURES, "dataset_info.json"} <= set(folder.files)]
    for folder in sorted(candidates, key=_parse_version):
        if "incomplete" not in folder.path.name:
            newest[folder.path.parent if _parse_version(folder) else folder.path] = folder
    if len(newest) > 1:
        names = sorted(folder.name for folder in newest.values())
        raise ValueError(f"`{flag}` must be one data set, got {root.name} with {join_few(names)}: name one of them.")
    if not newest:
        return None
    (folder,) = newest.values()
    if folder is not root and any(file.lower().endswith(ENDINGS) for below in root.walk() for file in below.files):
        processes.say(f"not used: the prepared data set {folder.name}, because there are image files beside it")
        return None
    return Prepared(folder, roles)


def _parse_version(folder: Folder) -> tuple[int, ...]:
    if re.fullmatch(r"\d+\.\d+\.\d+", folder.path.name):
        return tuple(map(int, folder.path.name.split(".")))
    return ()


def _open_tfds_builder(name: str, path: pathlib.Path) -> Any:
    try:
        with without_imports():
            return tfds.builder_from_directory(path)
    except Exception as error:  # of JSON, protobuf or TFDS
        cause = " ".join(str(error).split())
        raise ValueError(f"{name} must have metadata that TFDS can read ({cause}): prepare it again.") from error


def _hash_file_metadata(folder: Folder) -> str:
    """Return a cache key that changes whenever one of the data set's files does."""
    stamp = hashlib.sha256(bytes(folder.path))
    for file in folder.files:
        if not file.endswith(".npz") and (folder.path / file).exists():
            status = (folder.path / file).stat()
            stamp.update(ascii((file, status.st_size, status.st_mtime_ns)).encode())
    return stamp.hexdigest()[:16]


def _convert_to_array_record(folder: Folder, builder: Any, stamp: str) -> pathlib.Path:
    """Convert TFRecord, which has no random access, to a cached ArrayRecord copy, and return its folder."""
    target = cache.folder() / "images" / stamp
    try:
        cache.build_once(target, partial(convert.convert_builder, builder), f"converts {folder.name}")
    except OSError as error:
        raise ValueError(
            f"{folder.name} cannot be converted from TFRecord into {target} ({error}): copy what is missing, or set "
            f"{cache.VARIABLE} to a folder with room for it."
        ) from error
    return target
