"""Parses path arguments, which may name local or mounted files, or files in Google Cloud Storage."""

import contextlib
import importlib.util
import os
import pathlib
import re
import tempfile
from collections.abc import Iterator

from etils import epath
from etils.epath import backend

URL = re.compile(r"([A-Za-z][A-Za-z0-9+.-]+):/+")  # also with one slash, because pathlib collapses two
SPECIAL = re.compile(r"[^\w/.,=+@ -]|\.__lock")  # in a glob pattern, in a URL, or for tensorstore
RunPath = pathlib.Path | epath.Path


def local_path(name: str, path: str | os.PathLike) -> pathlib.Path:
    """Parse an argument as a path on this machine. Raises `ValueError` for a URL.

    >>> local_path("--out", "gs://bucket/table.csv")
    Traceback (most recent call last):
    ValueError: `--out` must be a path of this machine, got gs://bucket/table.csv: name one, and copy from or to it.
    """
    if URL.match(str(path)):
        raise ValueError(f"`{name}` must be a path of this machine, got {path}: name one, and copy from or to it.")
    return pathlib.Path(path).expanduser()


def run_path(name: str, path: str | os.PathLike) -> RunPath:
    """Parse an argument as a local path, or as an `epath.Path` for gs://. Raises `ValueError` for any other URL.

    >>> run_path("workdir", "s3://bucket/run")
    Traceback (most recent call last):
    ValueError: `workdir` must be a path of this machine or begin with gs://, got s3://bucket/run: orbax cannot ...
    """
    url = URL.match(str(path))
    if url is None:
        return local_path(name, path)
    if url[1] != "gs":
        raise ValueError(
            f"`{name}` must be a path of this machine or begin with gs://, got {path}: orbax cannot write to "
            f"{url[1]}://, so name a folder that all hosts share, as on NFS."
        )
    inside = str(path)[url.end() :]
    if not inside:
        raise ValueError(f"`{name}` must name a bucket, as gs://BUCKET/FOLDER does, got {path}.")
    if any(importlib.util.find_spec(package) is None for package in ("fsspec", "gcsfs")):
        raise ValueError(
            f"`{name}` is in a bucket, {path}, which needs the extra `gcs`: install this package with it, as "
            "`pip install '.[trainer,gcs]'` does in a clone."
        )
    _disable_listing_cache()
    return epath.Path(f"gs://{inside}")


@contextlib.contextmanager
def plain_name(folder: str | os.PathLike) -> Iterator[str]:
    """Provide an absolute name of an existing folder that orbax takes literally: its own, or a temporary link's.

    orbax uses a path as a glob pattern. With brackets in it, a save reports success and can never be read.
    """
    name = str(folder) if is_bucket(folder) else os.path.abspath(folder)
    if is_bucket(name) or not SPECIAL.search(name):
        yield name
        return
    with tempfile.TemporaryDirectory(prefix="crossover-jax-") as scratch:
        os.symlink(name, link := os.path.join(scratch, "folder"))
        yield link


def is_bucket(path: str | os.PathLike) -> bool:
    """Whether the path is in Google Cloud Storage.

    >>> is_bucket("gs://bucket/run"), is_bucket("runs/gs")
    (True, False)
    """
    return str(path).startswith("gs:/")


def _disable_listing_cache() -> None:
    """Turn off gcsfs's cache of listings, which would lack what other processes have written since."""
    import fsspec.config

    options = fsspec.config.conf.setdefault("gcs", {})
    if options.get("use_listings_cache", True):
        options["use_listings_cache"] = False
        # etils caches its first client, which the caller or JAX's compilation cache may have created with the old
        # options. There is no public API to reset it.
        backend.fsspec_backend._get_filesystem.cache_clear()
