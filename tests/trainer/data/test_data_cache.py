"""Data in a bucket, against the same data on a disk."""

import concurrent.futures
import gzip
import os
import shutil
import types

import numpy as np
import pytest

from crossover_jax.trainer import data
from crossover_jax.trainer.data import builders, cache, prepare, raw, text
from crossover_jax.trainer.files import cache as copies
from tests.trainer import stand_ins

TEXTS = {"a.txt": b"first " * 40, "b/c.txt": b"second " * 30, "b-d.md": b"third " * 20, ".hidden/e.txt": b"never " * 9}


@pytest.fixture(autouse=True)
def cache_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("CROSSOVER_JAX_CACHE", os.fspath(tmp_path / "cache"))
    return tmp_path / "cache"


@pytest.fixture
def copied(monkeypatch):
    """The file names of the objects that are downloaded."""
    names = []
    download = copies._download_one

    def noted(*args):
        names.append(args[-1].name.rpartition("/")[2])
        download(*args)

    monkeypatch.setattr(copies, "_download_one", noted)
    return names


@pytest.fixture
def texts(bucket, tmp_path):
    """A folder with the texts that `bucket` gets."""
    for name, content in TEXTS.items():
        (bucket / name).write_bytes(content)
        (tmp_path / "texts" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "texts" / name).write_bytes(content)
    return tmp_path / "texts"


def contents(data_dir):
    return [path.read_bytes() for path in text.files(str(data_dir))]


@pytest.mark.parametrize("ending", ["", "/", "/b", "/a.txt", "/*.txt", "/**/*.txt", "/[ab]*", "/.hidden/*", "/*.rst"])
def test_a_folder_a_file_or_a_pattern_names_the_texts_that_it_does_on_a_disk(ending, bucket, texts, monkeypatch):
    monkeypatch.setattr(copies, "CHUNK", 100)
    assert contents(f"{bucket}{ending}") == contents(f"{texts}{ending}")


def test_objects_are_copied_once_and_again_when_they_have_changed(bucket, texts, copied, capsys):
    with concurrent.futures.ThreadPoolExecutor(3) as pool:
        assert list(pool.map(contents, [bucket] * 3)) == [contents(texts)] * 3
    assert sorted(copied) == ["a.txt", "b-d.md", "c.txt"]
    assert "100%" in capsys.readouterr().err
    for root in (bucket, texts):
        (root / "a.txt").write_bytes(TEXTS["a.txt"].upper())
        (root / "b-d.md").unlink()
    assert contents(bucket) == contents(texts)
    assert copied[3:] == ["a.txt"]


def test_an_interrupted_copy_goes_on_with_what_is_missing(bucket, texts, copied, cache_folder, monkeypatch):
    publish = copies.keep_first

    def interrupted(source, target):
        if target.name == "c.txt":
            raise KeyboardInterrupt
        publish(source, target)

    with monkeypatch.context() as patch:
        patch.setattr(copies, "keep_first", interrupted)
        with pytest.raises(KeyboardInterrupt):
            contents(bucket)
    copied.clear()
    assert contents(bucket) == contents(texts)
    assert "c.txt" in copied
    assert "a.txt" not in copied
    assert not list(cache_folder.glob("*.new"))


def test_an_object_that_changes_while_it_is_copied_is_not_kept(bucket, texts):
    listed = cache.list_objects(bucket / "a.txt")
    (bucket / "a.txt").write_bytes(TEXTS["a.txt"].upper())
    with pytest.raises(data.DataMissing, match=r"a\.txt was changed or damaged while it was copied: start again"):
        cache.download(bucket, listed)
    assert not cache.cached_path(bucket / "a.txt").exists()


def test_a_disk_that_is_too_small_or_cannot_be_written_is_a_sentence(bucket, texts, copied, cache_folder, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: types.SimpleNamespace(free=500))
    with pytest.raises(data.DataMissing, match=f"^{bucket} needs 570 B in {cache_folder}, which has 500 B free: make"):
        data.load("text", "train", data_dir=str(bucket))
    assert not copied
    monkeypatch.setenv("CROSSOVER_JAX_CACHE", os.fspath(texts / "a.txt"))
    with pytest.raises(data.DataMissing, match="set CROSSOVER_JAX_CACHE to a folder that can be written"):
        data.load("text", "train", data_dir=str(bucket))


def test_imagenet_is_prepared_from_and_into_a_bucket_and_read_as_from_a_disk(
    bucket, tmp_path, copied, cache_folder, monkeypatch, capsys
):
    stand_ins.prepare_imagenet(tmp_path)
    for archive in tmp_path.glob("*.tar"):
        (bucket / "raw" / archive.name).write_bytes(archive.read_bytes())
    monkeypatch.setattr(raw, "imagenet_validation_labels", lambda: ["n01440764", "n02105855", "n01440764"])
    command = ["imagenet2012", f"--data_dir={bucket}", f"--manual_dir={bucket}/raw", "--num_shards=2"]
    upload = cache.upload
    with monkeypatch.context() as patch:  # an upload that breaks off before its last file
        patch.setattr(cache, "upload", lambda paths, url: (upload(paths[:-1], url), 1 / 0))
        with pytest.raises(ZeroDivisionError):
            prepare.main(command)
    with pytest.raises(data.DataMissing, match=f"crossover-jax prepare imagenet2012 --data_dir {bucket} "):
        data.load("imagenet2012", "train", data_dir=str(bucket))
    monkeypatch.setattr(builders, "_build", lambda *_: pytest.fail("it was prepared again"))
    assert prepare.main(command) == 0
    assert f"is ready in {bucket}/imagenet2012/5.1.0: train 7, validation 3 examples." in capsys.readouterr().out
    assert not [path for path in (cache_folder / "staging").rglob("*") if path.is_file()]

    for split in ("train", "validation"):
        from_bucket = data.load("imagenet2012", split, data_dir=str(bucket))
        from_disk = data.load("imagenet2012", split, data_dir=tmp_path)
        assert from_bucket.digest == from_disk.digest
        np.testing.assert_equal(*(list(data.eval_batches(each, batch_size=4)) for each in (from_bucket, from_disk)))
    assert sum("array_record" in name for name in copied) == 4


@pytest.mark.filterwarnings("ignore:Sending a large body:ResourceWarning")  # aiohttp, about how gcsfs uploads
def test_small_images_in_a_bucket_are_those_of_the_disk_and_are_not_fetched_unasked(bucket, data_dir):
    with pytest.raises(data.DataMissing, match=f"crossover-jax prepare fashion_mnist --data_dir {bucket}"):
        data.load("fashion_mnist", "test", data_dir=str(bucket))
    from_disk = data.load("fashion_mnist", "test", data_dir=data_dir)
    for file in data_dir.glob("fashion_mnist/*/*.*"):
        (bucket / file.relative_to(data_dir).as_posix()).write_bytes(file.read_bytes())
    assert data.load("fashion_mnist", "test", data_dir=str(bucket)).digest == from_disk.digest


def test_a_corpus_is_prepared_into_a_bucket(bucket, tmp_path, capsys):
    (tmp_path / "gcide.dict.dz").write_bytes(gzip.compress(b"words " * 50))
    assert prepare.main(["gcide", f"--data_dir={bucket}", f"--manual_dir={tmp_path}"]) == 0
    assert f"gcide is ready in {bucket}/gcide.txt: 300 bytes." in capsys.readouterr().out
    assert contents(bucket) == [b"words " * 50]
    assert prepare.main(["gcide", "--data_dir=gs://no-such-bucket/data", f"--manual_dir={tmp_path}"]) == 1
    assert "must be in a bucket that exists" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["text", "fashion_mnist"])
def test_other_urls_are_refused(name):
    with pytest.raises(ValueError, match="must be a path of this machine or begin with gs://, got s3://bucket/data"):
        data.load(name, "train", data_dir="s3://bucket/data")
