"""Where a model's files are: in a folder of this machine, or on the Hugging Face Hub and then in its cache."""

import contextlib
import importlib.util
import json
import pathlib
import re
from collections.abc import Iterator
from typing import Any

from crossover_jax.trainer.files.paths import local_path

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
# Repositories also hold the same weights for other frameworks, often several times.
SMALL_FILES = (
    CONFIG,
    INDEX,
    ADAPTER_CONFIG,
    GENERATION_CONFIG,
    "preprocessor_config.json",
    *TOKENIZER_FILES,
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
    """Whether `name` is a model's folder or config file on this machine; otherwise it is a name on the Hub.

    Raises `ValueError` if it can be neither.
    """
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


def model_file(name: str, filename: str) -> pathlib.Path | None:
    """One file of a model, downloaded if need be; None if the model has no such file.

    If `name` is itself a JSON file, that is the model's config.json, and the other files lie beside it.
    """
    if is_local(name):
        path = local_path("--model", name)
        if path.is_file() and filename == CONFIG:
            return path
        found = model_folder(name) / filename
        return found if found.is_file() else None
    require_extra()
    import huggingface_hub
    from huggingface_hub import errors

    repository, _, revision = name.partition("@")
    with _explained(name):
        try:
            return pathlib.Path(huggingface_hub.hf_hub_download(repository, filename, revision=revision or None))
        except errors.LocalEntryNotFoundError:
            # The Hub is out of reach. A model that is in the cache is there with all the files that it has.
            for config in (CONFIG, ADAPTER_CONFIG):
                cached = huggingface_hub.try_to_load_from_cache(repository, config, revision=revision or None)
                if isinstance(cached, str):
                    return None
            raise
        except errors.EntryNotFoundError:
            return None


def model_folder(name: str, *, weights: bool = True) -> pathlib.Path:
    """A local folder as it is, or a snapshot of the Hub's model with its configs, tokenizer and safetensors files."""
    if is_local(name):
        path = local_path("--model", name)
        return path.parent if path.is_file() else path
    require_extra()
    import huggingface_hub
    from huggingface_hub import errors
    from huggingface_hub.utils import disable_progress_bars

    repository, _, revision = name.partition("@")
    with _explained(name):
        with disable_progress_bars():  # it would draw one even if all files are in the cache
            snapshot = huggingface_hub.snapshot_download(
                repository, revision=revision or None, allow_patterns=list(SMALL_FILES)
            )
        folder = pathlib.Path(snapshot)
        wanted = []
        if weights and (folder / CONFIG).is_file():
            wanted += weight_files(folder)
        if weights and (folder / ADAPTER_CONFIG).is_file():
            wanted.append(ADAPTER_WEIGHTS)
        for filename in wanted:
            # Whoever reads the weights says which are missing. A snapshot's folder is named by its commit.
            with contextlib.suppress(errors.RemoteEntryNotFoundError):
                huggingface_hub.hf_hub_download(repository, filename, revision=folder.name)
    return folder


def weight_files(folder: pathlib.Path) -> list[str]:
    """The names that the safetensors files of the model in `folder` must have."""
    if (folder / WEIGHTS).is_file() or not (folder / INDEX).is_file():
        return [WEIGHTS]
    files = read_json(folder / INDEX).get("weight_map")
    if not isinstance(files, dict) or not files or not all(map(_is_plain_name, files.values())):
        raise ValueError(f"{folder / INDEX} must have a `weight_map` from tensors to files beside it: fetch it again.")
    return sorted(set(files.values()))


def read_json(path: pathlib.Path) -> dict[str, Any]:
    """The object in a JSON file of a model. Raises `ValueError` for anything else."""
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


def _is_plain_name(name: Any) -> bool:
    return isinstance(name, str) and pathlib.PurePath(name).name == name


@contextlib.contextmanager
def _explained(name: str) -> Iterator[None]:
    """Turn the Hub's errors, which take many lines, into one sentence."""
    from huggingface_hub import errors

    try:
        yield
    except errors.GatedRepoError:
        raise ValueError(
            f"The model {name} is gated: accept its terms on the Hugging Face Hub, then run `hf auth login`."
        ) from None
    except (errors.RepositoryNotFoundError, errors.RevisionNotFoundError, errors.HFValidationError):
        raise ValueError(
            f"`--model` must be a folder or a model on the Hugging Face Hub, got {name!r}, which is neither: check the "
            "spelling, or run `hf auth login` if the model is private."
        ) from None
    except errors.LocalEntryNotFoundError:
        raise ValueError(
            f"The model {name!r} is no folder and is not in the cache, and the Hugging Face Hub does not serve it: "
            "check the spelling, the network and HF_HUB_OFFLINE, or name a folder with its files."
        ) from None
    except OSError as error:
        cause = str(error).strip().partition("\n")[0]
        raise ValueError(f"The model {name!r} is no folder, and could not be downloaded: {cause}") from None
