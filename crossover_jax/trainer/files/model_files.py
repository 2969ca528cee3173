"""Reads and writes the JSON files of a model's folder, and copies such a folder from a bucket."""

import fnmatch
import json
import pathlib
from collections.abc import Iterable, Sequence
from typing import Any

from crossover_jax.trainer.files import cache
from crossover_jax.trainer.files.buckets import BucketError
from crossover_jax.trainer.files.paths import is_bucket, run_path
from crossover_jax.trainer.files.workdir import CONFIG


def read_json(path: pathlib.Path) -> dict[str, Any]:
    """Return the object in a JSON file of a model. Raises `ValueError` for anything else."""
    try:
        fields = json.loads(path.read_bytes())  # from bytes, so that a BOM or UTF-16 is recognized
    except OSError as error:
        raise ValueError(f"{path} cannot be read: {error.strerror}.") from None
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{path} must be JSON, got an error: {error}.") from None
    if not isinstance(fields, dict):
        raise ValueError(f"{path} must hold a JSON object, got a {type(fields).__name__}.")
    return fields


def write_json(path: pathlib.Path, fields: dict[str, Any]) -> None:
    path.write_text(json.dumps(fields, indent=2, sort_keys=True) + "\n", encoding="utf-8")


def fetch_export(name: str) -> pathlib.Path:
    """Return an export's local folder. From a bucket, its config and the weights of orbax are first downloaded."""
    if is_bucket(name):
        return copy_from_bucket(name, (CONFIG, "model/*"))
    return pathlib.Path(name).expanduser()


def read_config(folder: pathlib.Path) -> dict[str, Any]:
    """Return the config.json of a model's folder, or {} if it has none."""
    return read_json(folder / CONFIG) if (folder / CONFIG).is_file() else {}


def copy_from_bucket(name: str, patterns: Sequence[str]) -> pathlib.Path:
    """Download a model's files that match the patterns, and return their cache folder. Raises `ValueError`."""
    try:
        return _copy(name, patterns)
    except (BucketError, cache.DataMissing) as error:
        raise ValueError(str(error)) from error


def _copy(name: str, patterns: Sequence[str]) -> pathlib.Path:
    url = run_path("--model", name)
    prefix = f"{url}/".removeprefix("gs://")
    objects = {each.name.removeprefix(prefix): each for each in cache.list_objects(url) if each.name.startswith(prefix)}
    if not objects:
        raise ValueError(f"`--model` must be a folder with a model's files, got {name}, below which there is nothing.")
    cache.download(url, [objects[file] for file in filter_by_patterns(objects, patterns)])
    folder = cache.cached_path(url)
    copies = [path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file()]
    # Delete stale files of an earlier model at this URL, which would otherwise be loaded.
    for file in set(copies) - set(objects):
        (folder / file).unlink(missing_ok=True)
    return folder


def filter_by_patterns(files: Iterable[str], patterns: Sequence[str]) -> list[str]:
    return [file for file in files if any(fnmatch.fnmatchcase(file, pattern) for pattern in patterns)]
