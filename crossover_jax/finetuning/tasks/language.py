"""Builds the task of next-token prediction on --data, for training all weights or LoRA adapters.

The model is one from Hugging Face, or the built-in `decoder`.
"""

import dataclasses
import json
import math
from collections.abc import Mapping
from functools import partial
from typing import Any, Protocol

import jax
from ml_collections import ConfigDict

from crossover_jax.finetuning.data import documents
from crossover_jax.finetuning.data.documents.packed import Packed
from crossover_jax.finetuning.huggingface import saving, tensors, weights
from crossover_jax.finetuning.huggingface.pretrained import Pretrained
from crossover_jax.finetuning.models import kernel_choice, sharding
from crossover_jax.finetuning.models.causal_lm import CausalLM
from crossover_jax.finetuning.tasks import untrained_tokens
from crossover_jax.finetuning.tasks.language_model import LanguageModel, bind, model_of
from crossover_jax.finetuning.tasks.language_model import default_dtype as default_dtype
from crossover_jax.trainer import processes
from crossover_jax.trainer.configs import default
from crossover_jax.trainer.configs.keys import DatasetKeys, Plan
from crossover_jax.trainer.models import target
from crossover_jax.trainer.settings.request import make_request
from crossover_jax.trainer.task import Loss, Task, Trained, Variables
from crossover_jax.trainer.tasks.language import next_token_loss

PyTree = Any


class ModelLoss(Protocol):
    def __call__(self, model: CausalLM, batch: PyTree, /, *, key: jax.Array, train: bool) -> Loss | jax.Array:
        """Compute the loss of a batch, given the model instead of its variables."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class LanguageTask(Task):
    """A task that knows its language model, as `generate` and the choice of a sharding need."""

    model: LanguageModel
    has_chats: bool = True  # whether it is trained with its chat template

    def specs_for(self, *, fsdp: int, tensor: int) -> Variables:
        """Return the model's partition specs for the given sizes of the FSDP and tensor axes."""
        return _specs(self.model, fsdp, tensor)

    @property
    def language_model(self) -> LanguageModel:
        return self.model

    def with_language_model(self, model: LanguageModel, *, has_chats: bool) -> Task:
        return dataclasses.replace(self, model=model, export=partial(export_files, model, has_chats=has_chats))


def language_task(
    config: ConfigDict | Plan,
    *,
    loss: ModelLoss | None = None,
    train_data: Any = None,
    eval_data: Any = None,
    with_data: bool = True,
) -> LanguageTask:
    """Build the task that trains the config's language model, with its LoRA, quantization, sharding and export.

    Args:
      config: names the model, its options and adapters, and the text.
      loss: `loss(model, batch, key=key, train=train)` returns a `Loss`. None: `next_token_loss`.
      train_data: examples as `Task` takes them, such as preference pairs. None: the packed rows of the config's text.
      eval_data: held-out examples; needed with `train_data`.
      with_data: False makes a task without data, and prints nothing.

    Raises `ValueError` for a model, options or data that cannot be used.
    """
    config = make_request(config)
    _refuse_unused_settings(config, has_own_loss=loss is not None)
    if with_data:
        _require_data(config.dataset, train_data, eval_data)
    model = model_of(config)
    stored = model.stored_variables()
    if with_data or target.is_planning():
        model = _with_kernel(model, config.dataset.sequence)
    graphdef, _, _ = model.abstract()

    @partial(jax.jit, inline=True)  # jit caches the trace, because set-up evaluates these shapes many times
    def init(key: jax.Array) -> Variables:
        _, random_weights, adapters = model.build(key)
        return Variables(random_weights if model.lora is None else adapters)

    def loss_of_variables(variables: Variables, batch: PyTree, *, key: jax.Array, train: bool) -> Loss | jax.Array:
        return (loss or next_token_loss)(bind(graphdef, variables), batch, key=key, train=train)

    task = LanguageTask(
        model=model,
        init=init,
        loss=loss_of_variables,
        train_data=None,
        eval_data=None,
        pretrained=None if stored.params is None else Variables(stored.params),
        frozen=stored.frozen,
        frozen_digest=None if model.lora is None else _hash_base_model(model.source, model.quantize),
        specs=_specs(model, config.inner.fsdp, config.inner.tensor),
        export=partial(export_files, model, has_chats=True),
    )
    if loss is None:  # a custom loss need not be per token or a log-likelihood, so it gets no perplexity
        task = dataclasses.replace(task, unit="token", scores=_perplexity)
    if not with_data:
        return task
    if train_data is not None:
        return dataclasses.replace(task, train_data=train_data, eval_data=eval_data)
    model, train, held_out = _load_text(model, config.dataset, checks_end_of_turn=config["lora.check_end_of_turn"])
    return dataclasses.replace(
        task,
        model=model,
        train_data=train,
        eval_data=held_out,
        has_chats=train.has_chats,
        mean_weight=train.mean_weight if loss is None else None,
        export=partial(export_files, model, has_chats=train.has_chats),
    )


def make_task(config: Plan, with_data: bool = True) -> LanguageTask:
    """Build the default next-token prediction task for --model and --data."""
    return language_task(config, with_data=with_data)


def _refuse_unused_settings(config: Plan, *, has_own_loss: bool) -> None:
    """Raise `ValueError` for config settings that a language model would ignore."""
    if config.dataset.augment:
        raise ValueError("`config.dataset.augment` must be False for text, got True.")
    if config.label_smoothing and not has_own_loss:
        raise ValueError(f"`config.label_smoothing` must be 0 for a language model, got {config.label_smoothing}.")
    if config.dataset.train_split != default.get_config().dataset.train_split:
        raise ValueError(
            f"`config.dataset.train_split` must be left out for text in --data, got {config.dataset.train_split!r}: "
            "name the files to train on by --data."
        )


def _require_data(dataset: DatasetKeys, train_data: Any, eval_data: Any) -> None:
    """Raise `ValueError` unless both `train_data` and `eval_data` are given, or neither is and --data is set."""
    if (train_data is None) != (eval_data is None):
        raise ValueError("`train_data` and `eval_data` must be given together, got one of them: hold a part out.")
    if train_data is None and dataset.data_dir is None:
        raise ValueError("A language model needs text to train on, got none: pass --data=FILE.")


def _load_text(
    model: LanguageModel, dataset: DatasetKeys, *, checks_end_of_turn: bool
) -> tuple[LanguageModel, Packed, Packed]:
    """Load and tokenize the text, and return `(model, training data, held-out data)`.

    With LoRA, the returned model's chat template may have another end-of-turn token: see `untrained_tokens`.
    """
    source = model.source
    load = partial(documents.load_dataset, dataset, vocab_size=source.architecture.vocab_size)
    # The checks for untrained tokens below apply only to a frozen head whose weights have been downloaded.
    if model.lora is None or not source.stored:
        return model, *load(source.tokenizer)
    head = untrained_tokens.FrozenHead(source)
    tokenizer = source.tokenizer
    if checks_end_of_turn:
        tokenizer = untrained_tokens.with_trained_end_of_turn(tokenizer, head)
    train, held_out = load(tokenizer)
    if checks_end_of_turn and train.has_chats:
        untrained_tokens.report_end_of_turn(source.tokenizer, tokenizer, head)
        model = model.with_tokenizer(tokenizer)
    untrained_tokens.check_targets(tokenizer, head, train, dataset.accept, checks_end_of_turn=checks_end_of_turn)
    return model, train, held_out


def _specs(model: LanguageModel, fsdp: int, tensor: int) -> Variables:
    """Return the partition specs of the model's trained and frozen weights."""
    _, weight_shapes, adapter_shapes = model.abstract()
    specs = partial(sharding.specs, fsdp=fsdp, tensor=tensor)
    if model.lora is None:
        return Variables(specs(weight_shapes))
    return Variables(specs(adapter_shapes), frozen=sharding.frozen_specs(weight_shapes, fsdp=fsdp, tensor=tensor))


def _with_kernel(model: LanguageModel, sequence: int) -> LanguageModel:
    """Choose the model's attention kernel, and print the choice unless the run is only planned."""
    choice = kernel_choice.choose(
        model.attention,
        model.source.architecture,
        dtype=model.dtype,
        length=sequence,
        target=target.current(),
        is_present=target.is_present(),
    )
    if not target.is_planning():
        _print_model_summary(model, choice, sequence)
    return dataclasses.replace(model, kernel=choice.kernel, is_for_gpu=target.current().platform == "gpu")


def _perplexity(means: Mapping[str, float]) -> dict[str, float]:
    return {"perplexity": math.exp(min(means["loss"], 700))}  # capped to avoid overflow


def export_files(model: LanguageModel, trained: Trained, *, has_chats: bool) -> None:
    """Write the whole model or its adapters, as transformers or peft load them."""
    source = model.source
    named = weights.as_named(trained.variables.params)
    if model.lora is None:
        saving.write_model(trained.folder, source, named, trained.summary, has_chats=has_chats, dtype=trained.dtype)
    elif trained.merge:
        whole = weights.merge_adapters(model.base_tensors(), named, model.lora.scale)
        saving.write_model(trained.folder, source, whole, trained.summary, has_chats=has_chats, dtype=trained.dtype)
    else:
        summary = trained.summary
        if model.quantize is not None:
            summary = (
                f"The adapter was trained and evaluated on a base in {model.quantize}, and `crossover-jax` loads it "
                "so. The Python code above loads the base unquantized, which gives another loss; `export --merge` "
                f"writes the trained model.\n\n{summary}"
            )
        saving.write_adapter(
            trained.folder, source, model.lora, named, summary, has_chats=has_chats, quantize=model.quantize
        )


def _hash_base_model(source: Pretrained, quantize: str | None) -> str:
    """Hash the base model's weights, config and quantization format."""
    if target.is_planning():
        return "not read"
    assert source.stored is not None
    fields = json.dumps(source.fields, sort_keys=True)
    digest = processes.digest(tensors.digest(source.stored).encode(), fields.encode())
    return digest if quantize is None else f"{digest} in {quantize}"


def _print_model_summary(model: LanguageModel, choice: kernel_choice.Choice, sequence: int) -> None:
    """Print the model's size, dtype, LoRA settings and attention kernel, with any warnings."""
    source = model.source
    _, weight_shapes, adapter_shapes = dataclasses.replace(model, quantize=None).abstract()
    start = "from random weights" if source.stored is None else "pretrained"
    trained = "all are trained"
    if model.lora is not None:
        frozen = "frozen" if model.quantize is None else f"frozen in {model.quantize}"
        trained = f"{frozen}; LoRA of rank {model.lora.rank} trains {_count_parameters(adapter_shapes):,}"
    processes.say(
        f"model: {source.name}, {start}, in {model.dtype}; {_count_parameters(weight_shapes):,} weights, {trained}"
    )
    if model.lora is not None and source.adapted_format not in (None, model.quantize):
        processes.say(
            f"WARNING: the adapter was trained on a base in {source.adapted_format}, and begins with another loss on "
            "this one: leave out `config.model.options.quantize` to keep its format."
        )
    if choice.reason:
        processes.say(f"attention: {choice.kernel}, because {choice.reason}")
    elif choice.kernel != "blockwise":
        processes.say(f"attention: {choice.kernel}, which gave the blockwise results on this device")
    if choice.kernel == "cudnn":
        ratio = kernel_choice.cudnn_time_ratio(source.architecture, model.dtype, sequence)
        advice = ": try --config.model.options.attention=blockwise" if ratio > 1 else ""
        processes.say(f"attention: in a trial, cudnn took {ratio:.2f} times as long as blockwise{advice}")
    device = target.current()
    if model.dtype == "bfloat16" and device.emulates_bfloat16:
        processes.say(
            f"note: a GPU of compute capability {device.compute_capability} computes bfloat16 in float32, without its "
            "tensor cores: that saves memory, but no time. Cards from 8.0 on, such as an L4 or A10G, use them"
        )
    positions = source.architecture.max_position_embeddings
    if sequence > positions:
        processes.say(f"note: `config.dataset.sequence` is {sequence}, but the model is made for {positions} positions")


def _count_parameters(tree: PyTree) -> int:
    return sum(math.prod(leaf.shape) for leaf in jax.tree.leaves(tree))
