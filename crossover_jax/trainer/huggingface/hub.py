"""Finds a model's files in a local folder, or downloads them from a bucket or the Hub into a cache."""

import fnmatch
import importlib.util
import json
import pathlib
import re
from collections.abc import Iterable, Sequence
from typing import Any

from crossover_jax.trainer.files import cache
from crossover_jax.trainer.files.buckets import BucketError
from crossover_jax.trainer.files.paths import is_bucket, local_path, run_path
from crossover_jax.trainer.huggingface import repository

PACKAGES = ("huggingface_hub", "jinja2", "pyarrow", "safetensors", "tokenizers")
HUB_NAME = re.compile(r"(\w[\w.-]*/)?\w[\w.-]*(@[\w./-]+)?")  # OWNER/MODEL, or OWNER/MODEL@REVISION
CONFIG = "config.json"
GENERATION_CONFIG = "generation_config.json"
WEIGHTS = "model.safetensors"
INDEX = "model.safetensors.index.json"
ADAPTER_CONFIG = "adapter_config.json"
ADAPTER_WEIGHTS = "adapter_model.safetensors"
TOKENIZER_FILES = (
    "tokenizer.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "chat_template.jinja",
    "chat_template.json",
    "additional_chat_templates/*.jinja",
)
SENTENCEPIECE = "tokenizer.model"  # we do not read it, but converters such as Ollama's do
# Download only these files and the safetensors: repositories often hold more copies of the weights in other formats.
SMALL_FILES = (
    CONFIG,
    INDEX,
    ADAPTER_CONFIG,
    GENERATION_CONFIG,
    "preprocessor_config.json",
    *TOKENIZER_FILES,
    SENTENCEPIECE,
)


def require_extra() -> None:
    """Raise `ValueError` if a package of the extra `huggingface` is absent."""
    missing = [name for name in PACKAGES if importlib.util.find_spec(name) is None]
    if missing:
        raise ValueError(
            f"Models of Hugging Face and text in --data need the extra `huggingface` ({missing[0]} is missing): run "
            "`pip install '.[huggingface]'` in a clone, or `pip install 'crossover_jax[huggingface] @ URL'` with the "
            "URL of its wheel or git repository."
        )


def is_local(name: str) -> bool:
    """Return whether `name` is a local model folder or config file, and not in a bucket or on the Hub.

    Raises `ValueError` if it can be none of these.
    """
    if is_bucket(name):
        return False
    path = local_path("--model", name)
    if name and path.is_dir():
        return True
    if path.is_file():
        if path.suffix != ".json":
            raise ValueError(f"`--model` must be a folder or a config.json, got the file {name}: name its folder.")
        return True
    if not HUB_NAME.fullmatch(name) or path.suffix == ".json":
        raise ValueError(f"`--model` must be a folder or a name such as OWNER/MODEL, got {name!r}: no such folder.")
    return False


def is_on_hub(name: str) -> bool:
    return not is_bucket(name) and not is_local(name)


def at_revision(name: str, revision: str | None) -> str:
    """Pin a Hub model's name to `revision`. The name of a folder is returned unchanged.

    >>> at_revision("owner/model@main", "0a1b"), at_revision("gs://bucket/model", "0a1b")
    ('owner/model@0a1b', 'gs://bucket/model')
    """
    if revision is None or not is_on_hub(name):
        return name
    return f"{name.partition('@')[0]}@{revision}"


def any_config(name: str) -> pathlib.Path | None:
    """Return the path of a model's config.json, preferring a cached copy even if it is outdated.

    That is enough to identify the kind of model, and saves a request to the Hub. Returns None if there is no such file,
    as for an adapter.
    """
    if is_on_hub(name):
        require_extra()
        repository_name, _, revision = name.partition("@")
        folder = repository.cached_folder(repository_name, revision)
        if folder is not None and (folder / CONFIG).is_file():
            return folder / CONFIG
        if folder is not None and (folder / ADAPTER_CONFIG).is_file():
            return None
    return model_file(name, CONFIG)


def model_file(name: str, filename: str) -> pathlib.Path | None:
    """Return the path of one of a model's files, downloading it if needed; None if there is no such file.

    If `name` is itself a JSON file, that is the model's config.json, and the other files lie beside it.
    """
    if is_local(name):
        path = local_path("--model", name)
        if path.is_file() and filename == CONFIG:
            return path
    path = _fetch(name, [filename]) / filename
    return path if path.is_file() else None


def model_folder(name: str, *, weights: bool = True) -> pathlib.Path:
    """Return a model's local folder, downloading its configs, tokenizer and safetensors files if it is remote."""
    # `model` is the folder of weights in our own exports of classifiers.
    folder = _fetch(name, (*SMALL_FILES, "model/*") if is_bucket(name) else SMALL_FILES)
    wanted = []
    if weights and (folder / CONFIG).is_file():
        wanted += weight_files(folder)
    if weights and (folder / ADAPTER_CONFIG).is_file():
        wanted.append(ADAPTER_WEIGHTS)
    return _fetch(name, wanted) if wanted else folder  # missing files are reported when the weights are read


def has_whole_model(name: str) -> bool:
    """Return whether a folder holds a full model's config and weights, and not only an adapter."""
    return model_file(name, CONFIG) is not None and any(model_file(name, file) for file in (INDEX, WEIGHTS))


def weight_files(folder: pathlib.Path) -> list[str]:
    """Return the names that the safetensors files of the model in `folder` must have."""
    if (folder / WEIGHTS).is_file() or not (folder / INDEX).is_file():
        return [WEIGHTS]
    files = read_json(folder / INDEX).get("weight_map")
    if not isinstance(files, dict) or not files or not all(map(_is_bare_filename, files.values())):
        raise ValueError(f"{folder / INDEX} must have a `weight_map` from tensors to files beside it: fetch it again.")
    return sorted(set(files.values()))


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


def _is_bare_filename(name: Any) -> bool:
    return isinstance(name, str) and pathlib.PurePath(name).name == name


def _fetch(name: str, patterns: Sequence[str]) -> pathlib.Path:
    """Download a remote model's files that match the patterns, and return the model's local folder."""
    if is_local(name):
        path = local_path("--model", name)
        return path.parent if path.is_file() else path
    if is_bucket(name):
        try:
            return _copy_from_bucket(name, patterns)
        except (BucketError, cache.DataMissing) as error:
            raise ValueError(str(error)) from error
    require_extra()
    from huggingface_hub.utils import disable_progress_bars

    repository_name, _, revision = name.partition("@")
    snapshot = repository.snapshot(repository_name, revision)
    files = _filter_by_patterns(snapshot.files, patterns)
    with disable_progress_bars():
        snapshot.download(_filter_by_patterns(files, SMALL_FILES))
    snapshot.download(files)
    return snapshot.folder


def _copy_from_bucket(name: str, patterns: Sequence[str]) -> pathlib.Path:
    """Download a model's files that match the patterns from a bucket, and return their cache folder."""
    url = run_path("--model", name)
    prefix = f"{url}/".removeprefix("gs://")
    objects = {each.name.removeprefix(prefix): each for each in cache.list_objects(url) if each.name.startswith(prefix)}
    if not objects:
        raise ValueError(f"`--model` must be a folder with a model's files, got {name}, below which there is nothing.")
    cache.download(url, [objects[file] for file in _filter_by_patterns(objects, patterns)])
    folder = cache.cached_path(url)
    copies = [path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file()]
    # Delete stale files of an earlier model at this URL, which would otherwise be loaded.
    for file in set(copies) - set(objects):
        (folder / file).unlink(missing_ok=True)
    return folder


def _filter_by_patterns(files: Iterable[str], patterns: Sequence[str]) -> list[str]:
    return [file for file in files if any(fnmatch.fnmatchcase(file, pattern) for pattern in patterns)]
