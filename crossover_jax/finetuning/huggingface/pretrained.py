"""Opens a language model: its config, tokenizer and tensors, from a folder or the Hub. No weight is read yet."""

import dataclasses
import pathlib
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np

from crossover_jax.finetuning.huggingface import hub, lora, tensors, tokenizer, weights
from crossover_jax.finetuning.huggingface.base_record import BaseRecord, read_base_record
from crossover_jax.finetuning.huggingface.tensors import Lazy, Stored
from crossover_jax.finetuning.huggingface.tokenizer import Tokenizer
from crossover_jax.finetuning.models import architecture
from crossover_jax.finetuning.models.architecture import Architecture
from crossover_jax.trainer import processes
from crossover_jax.trainer.files.model_files import read_json

# A tokenizer may have a few tokens beyond the embedding table, as Gemma 3's has for images. Text that uses such a token
# is refused.
MAX_TOKENS_WITHOUT_EMBEDDING = 8


class Adapter(NamedTuple):
    """A LoRA adapter in peft's format: its settings, lazy tensors, name, and the record of its base model."""

    lora: lora.Lora
    tensors: Mapping[str, Lazy]
    name: str
    base: BaseRecord


@dataclasses.dataclass(frozen=True, kw_only=True)
class Pretrained:
    """An opened model: its config, tokenizer and lazy tensors.

    For an adapter, all fields except `tokenizer`, `generation` and `adapter` describe its base model.
    """

    name: str  # an absolute path, a folder in a bucket, or a name on the Hub
    revision: str | None  # the commit on the Hub
    fields: Mapping[str, Any]  # of config.json
    architecture: Architecture
    tokenizer: Tokenizer
    generation: Mapping[str, Any]  # the fields of generation_config.json
    stored: Mapping[str, Stored] | None  # None: the model starts from random weights
    adapter: Adapter | None = None
    ignored: tuple[str, ...] = ()  # the fields of config.json that were left out

    def __post_init__(self) -> None:
        if self.tokenizer.vocab_size > self.architecture.vocab_size + MAX_TOKENS_WITHOUT_EMBEDDING:
            raise ValueError(
                f"`vocab_size` of {self.name} must be at least the {self.tokenizer.vocab_size} tokens of its "
                f"tokenizer, got {self.architecture.vocab_size}: use the tokenizer that belongs to it."
            )

    @property
    def files_dtype(self) -> np.dtype:
        """Return the dtype of the stored embedding, or the config's dtype before the weights are downloaded."""
        if self.stored and weights.EMBEDDING in self.stored:
            return self.stored[weights.EMBEDDING].dtype
        name = self.fields.get("dtype") or self.fields.get("torch_dtype")
        return jnp.dtype(name if name in ("bfloat16", "float16") else "float32")

    @property
    def adapted_format(self) -> str | None:
        """Return the quantization format that the base model had when its adapter was trained, or None."""
        return None if self.adapter is None else self.adapter.base.quantize

    def named_weights(self) -> dict[str, Lazy]:
        """Return the base model's lazy tensors by name, without a tied head."""
        assert self.stored is not None
        if self.architecture.tie_word_embeddings:
            return weights.drop_tied_head(self.stored, self.name)
        return dict(self.stored)


def open_model(
    name: str,
    *,
    ignore: Collection[str] = (),
    from_scratch: bool = False,
    with_weights: bool = True,
    base: str | None = None,
    base_revision: str | None = None,
    accepts_other_base: bool = False,
) -> Pretrained:
    """Open a model or peft adapter from a folder or the Hub. Raises `ValueError` for what is not implemented.

    `ignore` lists fields of config.json to drop. The model starts from random weights if `from_scratch` is set, or if
    `name` is a JSON file. With `with_weights=False`, no weights are downloaded, and `stored` is empty unless they are
    already on disk. `base` and `base_revision` override the base model in an adapter's config. Unless
    `accepts_other_base`, it must have the weights that the adapter was trained on.
    """
    hub.require_extra()
    if hub.is_local(name) and pathlib.Path(name).expanduser().is_file():
        from_scratch = True
    base = None if from_scratch else lora.find_base_model(name, base)
    # Only an adapter has a base model. The rest of this function handles adapters.
    if base is None:
        return _open_base_model(name, ignore, from_scratch, with_weights)

    folder = hub.model_folder(name, weights=False)
    settings, stored = lora.read_adapter(name)
    record = read_base_record(next(iter(stored.values())).path)
    ignore = [*ignore, *(record.ignore or "").split(",")]
    with lora.explain_base_errors(name):
        model = _open_base_model(
            hub.at_revision(base, base_revision), ignore, from_scratch=False, with_weights=with_weights
        )
    if with_weights and model.stored and record.digest not in (None, tensors.sample_digest(model.stored)):
        cause = f"the adapter {name} was trained on other weights than {model.name} has now"
        if not accepts_other_base:
            raise ValueError(
                f"An adapter needs its own base, but {cause}: name the original, or this one to accept it, by "
                "--config.model.base=MODEL, or for `generate` by --base=MODEL."
            )
        processes.say(f"WARNING: {cause}.")
    adapter = Adapter(settings, lora.fill_missing_layers(stored, model.architecture.num_hidden_layers), name, record)
    adapter_fields: dict[str, Any] = {"adapter": adapter}
    if (folder / "tokenizer.json").is_file():
        adapter_fields["tokenizer"] = tokenizer.load(folder, base_eos_ids=model.tokenizer.eos_ids)
    if (folder / hub.GENERATION_CONFIG).is_file():
        adapter_fields["generation"] = read_json(folder / hub.GENERATION_CONFIG)
    return dataclasses.replace(model, **adapter_fields)


def from_config_fields(fields: Mapping[str, Any], name: str) -> Pretrained:
    """Describe a model with a byte tokenizer and no weights, from the fields of a config.json."""
    hub.require_extra()
    return Pretrained(
        name=name,
        revision=None,
        fields=fields,
        architecture=architecture.read(fields, name),
        tokenizer=tokenizer.of_bytes(),
        generation={},
        stored=None,
    )


def _open_base_model(name: str, ignore: Collection[str], from_scratch: bool, with_weights: bool) -> Pretrained:
    folder = hub.model_folder(name, weights=False)
    is_local = hub.is_local(name)
    path = hub.model_file(name, hub.CONFIG) if is_local else folder / hub.CONFIG
    if path is None or not path.is_file():
        raise ValueError(f"{name} must hold a {hub.CONFIG}, as a model of Hugging Face does: name the model's folder.")
    fields = {key: value for key, value in read_json(path).items() if key not in ignore}
    # Parse the config first, so that an unsupported model is refused before its weights are downloaded.
    model_architecture = architecture.read(fields, str(path) if is_local else f"{hub.CONFIG} of {name}")

    if from_scratch:
        stored = None
    elif not with_weights:
        is_downloaded = all((folder / file).is_file() for file in hub.weight_files(folder))
        stored = tensors.read_folder(folder) if is_downloaded else {}
    else:
        folder = hub.model_folder(name)
        if not _has_weights(folder):
            raise ValueError(
                f"{name} must have {hub.WEIGHTS} or {hub.INDEX}, got neither: convert other formats with transformers' "
                "`save_pretrained`, or start from random weights with --config.model.options.from_scratch=True."
            )
        stored = tensors.read_folder(folder)
    has_tokenizer = any(folder.glob("tokenizer*"))
    has_generation = (folder / hub.GENERATION_CONFIG).is_file()
    revision = None
    if is_local:
        name = str(folder.resolve())
    elif hub.is_on_hub(name):
        name = name.partition("@")[0]
        revision = folder.name
    return Pretrained(
        name=name,
        revision=revision,
        fields=fields,
        architecture=model_architecture,
        tokenizer=tokenizer.of_bytes() if not stored and not has_tokenizer else tokenizer.load(folder),
        generation=read_json(folder / hub.GENERATION_CONFIG) if has_generation else {},
        stored=stored,
        ignored=tuple(sorted(set(ignore) - {""})),
    )


def _has_weights(folder: pathlib.Path) -> bool:
    return (folder / hub.WEIGHTS).is_file() or (folder / hub.INDEX).is_file()
