"""Writes a small split in TFDS' format, bypassing the general feature encoders that take most of TFDS' time."""

import contextlib
import os

import numpy as np
import tensorflow_datasets as tfds
from array_record.python.array_record_module import ArrayRecordWriter
from tensorflow_datasets import proto
from tensorflow_datasets.core import hashing

from crossover_jax.trainer.data.raw import Examples


def write_split(
    builder: tfds.core.DatasetBuilder, split: str, examples: Examples, num_shards: int
) -> tfds.core.SplitInfo:
    """Write the shards of `split` into the builder's folder, in TFDS' order: by the salted hashes of the keys."""
    hasher = hashing.Hasher(salt=split)
    by_hash = {hasher.hash_key(key): _serialize_tf_example(example) for key, example in examples}
    if num_shards > len(by_hash):
        raise ValueError(f"`num_shards` must be at most the {len(by_hash)} examples of {split}, got {num_shards}.")
    shards = np.array_split(np.array(sorted(by_hash), object), num_shards)
    template = tfds.core.ShardedFileTemplate(
        data_dir=builder.data_path, dataset_name=builder.name, split=split, filetype_suffix="array_record"
    )
    for path, hashes in zip(template.sharded_filepaths(num_shards), shards, strict=True):
        try:
            with contextlib.closing(ArrayRecordWriter(os.fspath(path), "group_size:1,uncompressed")) as writer:
                for key in hashes:
                    writer.write(by_hash[key])
        except RuntimeError as error:  # ArrayRecord raises this for a full disk
            raise OSError(str(error)) from error
    num_bytes = sum(map(len, by_hash.values()))
    return tfds.core.SplitInfo(split, [len(shard) for shard in shards], num_bytes, filename_template=template)


def _serialize_tf_example(example: dict[str, int | bytes]) -> bytes:
    # pyrefly: ignore[missing-attribute]  (protobuf makes its classes at run time)
    record = proto.tf_example_pb2.Example()
    for name, value in example.items():
        feature = record.features.feature[name]
        values = feature.int64_list if isinstance(value, int) else feature.bytes_list
        values.value.append(value)
    return record.SerializeToString(deterministic=True)
