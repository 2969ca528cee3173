"""Finds a model's files in a local folder, or downloads them from a bucket or the Hub into a cache."""

import importlib.util
import pathlib
import re
from collections.abc import Sequence
from typing import Any

from crossover_jax.finetuning.huggingface import repository
from crossover_jax.trainer.files.model_files import copy_from_bucket, filter_by_patterns, read_json
from crossover_jax.trainer.files.paths import is_bucket, local_path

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


def _is_bare_filename(name: Any) -> bool:
    return isinstance(name, str) and pathlib.PurePath(name).name == name


def _fetch(name: str, patterns: Sequence[str]) -> pathlib.Path:
    """Download a remote model's files that match the patterns, and return the model's local folder."""
    if is_local(name):
        path = local_path("--model", name)
        return path.parent if path.is_file() else path
    if is_bucket(name):
        return copy_from_bucket(name, patterns)
    require_extra()
    from huggingface_hub.utils import disable_progress_bars

    repository_name, _, revision = name.partition("@")
    snapshot = repository.snapshot(repository_name, revision)
    files = filter_by_patterns(snapshot.files, patterns)
    with disable_progress_bars():
        snapshot.download(filter_by_patterns(files, SMALL_FILES))
    snapshot.download(files)
    return snapshot.folder
