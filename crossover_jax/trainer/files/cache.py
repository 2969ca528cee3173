"""Caches data and models from a bucket on the local disk, so that reading an example needs no request.

An "object" is a file in a bucket. In the cache folder, `objects/BUCKET/NAME` is its local copy, and
`versions/BUCKET/NAME` records which version that is. The version file is written before the download, and the copy
appears only when it is complete.
"""

import base64
import concurrent.futures
import contextlib
import glob
import os
import pathlib
import shutil
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import tqdm

from crossover_jax._base.units import format_bytes
from crossover_jax.trainer.files.buckets import BucketError, call_with_retries
from crossover_jax.trainer.files.paths import RunPath, is_bucket, run_path
from crossover_jax.trainer.files.writers import file_lock, keep_first, unfinished
from crossover_jax.trainer.quoting import one_line

VARIABLE = "CROSSOVER_JAX_CACHE"
THREADS = 8  # objects that are copied at once
CHUNK = 32 * 2**20  # bytes per request


class DataMissing(Exception):
    """A data set is not on this machine. The message says what was tried and which commands obtain it."""


class Object(NamedTuple):
    """A file in a bucket."""

    name: str  # BUCKET/NAME
    size: int
    generation: str
    crc32c: str | None
    encoding: str | None = None  # its `Content-Encoding`

    @property
    def version(self) -> str:
        """A string that changes whenever the object's content does."""
        return f"{self.generation} {self.size} {self.crc32c}"


def folder() -> pathlib.Path:
    """Return the cache folder of this host. It may be deleted while no run reads from it."""
    default = pathlib.Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache") / "crossover_jax"
    return pathlib.Path(os.environ.get(VARIABLE) or default).expanduser().absolute()


def cached_path(url: RunPath) -> pathlib.Path:
    """Return the local path at which `download` puts an object, or the objects of a folder."""
    return folder() / "objects" / _strip_url_scheme(url)


def list_objects(url: RunPath) -> list[Object]:
    """List the objects that `url` names as a file, a folder or a glob. As on a disk, hidden ones are left out."""
    name = _strip_url_scheme(url)
    literal_prefix = name
    objects = _run_listing(url, partial(_gcs_filesystem().find, name, detail=True))
    if not objects and glob.has_magic(name):
        while glob.has_magic(literal_prefix):
            literal_prefix = literal_prefix.rpartition("/")[0]
        objects = _run_listing(url, partial(_gcs_filesystem().glob, name, detail=True))
    wants_hidden = "/." in name.removeprefix(literal_prefix)
    return [each for each in objects if wants_hidden or "/." not in each.name.removeprefix(literal_prefix)]


def download(url: RunPath, wanted: Sequence[Object]) -> list[pathlib.Path]:
    """Download the objects that the cache lacks or has in another version, and return the local paths of all.

    Raises `DataMissing` if the disk is too small or cannot be written, or if an object cannot be copied.
    """
    root = folder()
    # Cloud Storage decompresses these as it sends them, so neither ranges nor their size and checksum apply.
    if packed := next((each for each in wanted if each.encoding == "gzip"), None):
        raise DataMissing(
            f"gs://{packed.name} must be stored as it is to be read, got `Content-Encoding: gzip`: download it with "
            "`gcloud storage cp`, and name that copy, or upload it again without -Z, -z or --gzip-local."
        )
    try:
        if not all(map(_is_cached, wanted)):
            root.mkdir(parents=True, exist_ok=True)
            with file_lock(root / "lock", f"copies data to {root}"), unfinished(root) as scratch:
                _download_missing(url, [each for each in wanted if not _is_cached(each)], scratch)
    except OSError as error:
        raise DataMissing(
            f"{url} cannot be copied to {root} ({error.strerror}): set {VARIABLE} to a folder that can be written."
        ) from error
    return [_cached_file(each) for each in wanted]


def ensure_local(argument: str, path: str | os.PathLike, names: Sequence[str]) -> pathlib.Path:
    """Return `path` as a local folder. From a bucket, its files or folders `names` are first downloaded."""
    url = run_path(argument, path)
    if not is_bucket(url):
        return pathlib.Path(url)
    download(url, [each for name in names for each in list_objects(url / name)])
    return cached_path(url)


def upload(paths: Sequence[pathlib.Path], url: RunPath) -> None:
    """Copy files into a folder of a bucket. The last one appears only after all others."""
    with progress(f"copying to {url}", sum(path.stat().st_size for path in paths)) as advance:

        def send(path: pathlib.Path) -> None:
            target = url / path.name
            try:
                call_with_retries(
                    target, partial(_gcs_filesystem().put_file, os.fspath(path), _strip_url_scheme(target))
                )
            except FileNotFoundError:
                raise BucketError(f"{url} must be in a bucket that exists: create it, or name another.") from None
            advance(path.stat().st_size)

        _run_in_threads(send, paths[:-1])
        send(paths[-1])


@contextlib.contextmanager
def staging(url: RunPath, name: str) -> Iterator[pathlib.Path]:
    """Provide a local folder, of this process alone, in which to prepare a data set for upload to `url`.

    The folder is kept after an error, so that the next attempt needs to repeat only the upload.
    """
    kept = folder() / "staging" / _strip_url_scheme(url) / name
    with unfinished(kept.parent) as own:
        with contextlib.suppress(OSError):
            os.utime(kept)  # or it would look abandoned to other hosts
            kept.rename(own)
        try:
            yield own
        except BaseException:
            with contextlib.suppress(OSError):
                own.rename(kept)
            raise


def _gcs_filesystem() -> Any:
    import fsspec  # `run_path` has already checked that the extra `gcs` is installed

    return fsspec.filesystem("gcs")


def _strip_url_scheme(url: RunPath) -> str:
    return str(url).removeprefix("gs://")


def _run_listing(url: RunPath, request: Callable[[], dict[str, dict[str, Any]]]) -> list[Object]:
    """Run a listing request with retries, and return the files among its results."""
    try:
        listing = call_with_retries(url, request)
    except FileNotFoundError:
        return []
    objects = []
    for name, info in listing.items():
        # Skip placeholder objects for folders, and names that would lead out of the cache folder.
        if info["type"] == "file" and {"", ".", ".."}.isdisjoint(name.split("/")):
            generation = str(info.get("generation"))
            objects.append(Object(name, int(info["size"]), generation, info.get("crc32c"), info.get("contentEncoding")))
    return objects


def _cached_file(wanted: Object) -> pathlib.Path:
    """Return the path of an object's local copy."""
    return folder() / "objects" / wanted.name


def _version_file(wanted: Object) -> pathlib.Path:
    """Return the path of the file that records which version of an object is cached."""
    return folder() / "versions" / wanted.name


def _is_cached(wanted: Object) -> bool:
    """Whether the cache has a complete copy of this version of the object."""
    try:
        return (
            _version_file(wanted).read_text() == wanted.version and _cached_file(wanted).stat().st_size == wanted.size
        )
    except OSError:
        return False


def _download_missing(url: RunPath, missing: Sequence[Object], scratch: pathlib.Path) -> None:
    """Check that the disk has room, and download these objects in parallel."""
    if not missing:
        return
    scratch.mkdir()
    for each in missing:
        # Delete outdated copies before measuring the free space, but none that another host has just published.
        if _cached_file(each).exists() and not _is_cached(each):
            _cached_file(each).unlink(missing_ok=True)
        for path in (_cached_file(each), _version_file(each)):
            path.parent.mkdir(parents=True, exist_ok=True)
        (scratch / "version").write_text(each.version)
        (scratch / "version").replace(_version_file(each))
    needed = sum(each.size for each in missing)
    free = shutil.disk_usage(scratch).free
    if needed > free:
        raise DataMissing(
            f"{url} needs {format_bytes(needed)} in {folder()}, which has {format_bytes(free)} free: make room, or set "
            f"{VARIABLE} to a folder on a larger disk."
        )
    stop = threading.Event()
    with progress(f"copying {url} to {folder()}", needed) as advance:
        _run_in_threads(partial(_download_one, url, scratch, advance, stop), missing, on_end=stop.set)


def _download_one(
    url: RunPath, scratch: pathlib.Path, advance: Callable[[int], None], stop: threading.Event, wanted: Object
) -> None:
    """Download an object in chunks, verify its checksum, and move it into the cache."""
    import google_crc32c  # comes with gcsfs

    changed = f"gs://{wanted.name} was changed or damaged while it was copied: start again."
    checksum = google_crc32c.Checksum()
    own = scratch / str(threading.get_ident())
    with open(own, "wb") as file:
        for start in range(0, wanted.size, CHUNK):
            if stop.is_set():
                return
            end = min(start + CHUNK, wanted.size)
            try:
                chunk = call_with_retries(url, partial(_gcs_filesystem().cat_file, wanted.name, start=start, end=end))
            except FileNotFoundError:
                raise DataMissing(changed) from None
            file.write(chunk)
            checksum.update(chunk)
            advance(len(chunk))
    is_sound = wanted.crc32c in (None, base64.b64encode(checksum.digest()).decode())
    if not is_sound or _version_file(wanted).read_text() != wanted.version:  # another host copies another version
        raise DataMissing(changed)
    keep_first(own, _cached_file(wanted))


def _run_in_threads(
    work: Callable[[Any], None], items: Sequence[Any], on_end: Callable[[], None] = lambda: None
) -> None:
    """Call `work` on each item in a thread pool.

    After an error or Ctrl-C, no further item is begun, and `on_end` can cut short those that have begun.
    """
    pool = concurrent.futures.ThreadPoolExecutor(THREADS)
    try:
        list(pool.map(work, items))
    finally:
        on_end()
        pool.shutdown(cancel_futures=True)


@contextlib.contextmanager
def progress(title: str, num_bytes: int) -> Iterator[Callable[[int], None]]:
    """Show a progress bar that counts bytes, and yield a thread-safe function that advances it.

    If stderr is not a terminal, the bar is printed only twice a minute.
    """
    print(one_line(title), file=sys.stderr, flush=True)
    interval = 0.1 if sys.stderr.isatty() else 30.0
    lock = threading.Lock()
    with tqdm.tqdm(total=num_bytes, unit="B", unit_scale=True, mininterval=interval, maxinterval=30.0) as bar:

        def advance(more: int) -> None:
            with lock:
                bar.update(more)

        yield advance
