"""Converts TFRecord to ArrayRecord without TensorFlow. Records are copied byte for byte."""

import json
import os
import pathlib
import shutil
import struct
from collections.abc import Iterator

import tensorflow_datasets as tfds
from array_record.python.array_record_module import ArrayRecordWriter
from tensorflow_datasets.core.read_only_builder import builder_from_files

from crossover_jax.trainer.data.tfds_metadata import without_imports


def convert(name: str, old: pathlib.Path, new: pathlib.Path) -> pathlib.Path:
    """Copy data set `name`, prepared by TFDS as TFRecord in data directory `old`, to `new` as ArrayRecord.

    Returns the new version folder. Raises `ValueError` if `old` does not hold it as TFRecord, or if a shard does not
    hold as many records as TFDS noted. Checks the lengths of the records, but not their checksums.
    """
    try:
        with without_imports():
            builder = builder_from_files(name, data_dir=os.fspath(old))
    except tfds.core.DatasetNotFoundError:
        raise ValueError(f"`from_tfrecord` must be a TFDS data directory that holds {name}, got {old}.") from None
    if builder.info.file_format.value != "tfrecord":
        raise ValueError(f"{builder.data_dir} must hold TFRecord files, got {builder.info.file_format.value}.")
    target = new / name / pathlib.Path(builder.data_dir).name
    target.mkdir(parents=True)
    convert_builder(builder, target)
    return target


def convert_builder(builder: tfds.core.DatasetBuilder, target: pathlib.Path) -> None:
    """Copy the TFRecord files and the metadata of `builder` into the empty folder `target`."""
    source = pathlib.Path(builder.data_dir)
    for split in builder.info.splits.values():
        for path, num_records in zip(map(pathlib.Path, split.filepaths), split.shard_lengths, strict=True):
            _convert_shard(path, target / path.name.replace(".tfrecord-", ".array_record-"), num_records)
    for path in source.glob("*.*"):
        if ".tfrecord-" not in path.name:
            shutil.copy2(path, target)
    info = json.loads((source / "dataset_info.json").read_text())
    (target / "dataset_info.json").write_text(json.dumps(info | {"fileFormat": "array_record"}, indent=2))
    print(f"{builder.name}: converted from {source}.", flush=True)


def _convert_shard(old: pathlib.Path, new: pathlib.Path, num_records: int) -> None:
    writer = ArrayRecordWriter(os.fspath(new), "group_size:1")  # one record per group, so that each can be read alone
    copied = 0
    for record in read_tfrecord(old):
        writer.write(record)
        copied += 1
    writer.close()
    if copied != num_records:
        raise ValueError(f"{old} must hold {num_records} records, got {copied}; copy or prepare it again.")


def read_tfrecord(path: pathlib.Path) -> Iterator[bytes]:
    """Yield the records of a TFRecord file, each stored as 8 bytes of length, 4 of checksum, data, 4 of checksum.

    Raises `ValueError` if the file ends within a record.
    """
    with open(path, "rb") as file:
        while head := file.read(12):
            num_bytes = struct.unpack("<Q", head[:8])[0] if len(head) == 12 else 0
            body = file.read(num_bytes + 4)
            if len(body) != num_bytes + 4:
                raise ValueError(f"{path} ends within a record; copy or prepare it again.")
            yield body[:num_bytes]
