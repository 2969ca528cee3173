"""Sound files that cannot be read as they are stored are not called damaged."""

import gzip

import pytest

from crossover_jax.trainer import data
from crossover_jax.trainer.data import text

# `echo hello | zstd --no-check --long=N`, where the sixth byte is 8 (N - 10)
FRAME = "28b52ffd00{:02x}31000068656c6c6f0a"


def test_an_object_that_the_bucket_would_decompress_is_refused_only_if_it_is_needed(bucket, tmp_path, monkeypatch):
    from google.cloud import storage

    monkeypatch.setenv("CROSSOVER_JAX_CACHE", str(tmp_path))
    (bucket / "plain.txt").write_bytes(b"words")
    blob = storage.Client(project=None).bucket("bucket").blob(f"{bucket.name}/packed.txt")
    blob.content_encoding = "gzip"
    blob.upload_from_string(gzip.compress(b"words"))
    with pytest.raises(data.DataMissing, match=r"packed\.txt must be stored as it is .* without -Z"):
        text.files(str(bucket))
    assert text.files(f"{bucket}/pl*")[0].read_bytes() == b"words"
