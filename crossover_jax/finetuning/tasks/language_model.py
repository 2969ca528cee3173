"""Opens the language model that a config describes, with its options and its weights.

The weights are "lazy leaves": arrays that are read from their files only when they are indexed.
"""

import dataclasses
import difflib
import functools
import math
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from ml_collections import ConfigDict

from crossover_jax.finetuning.data import documents
from crossover_jax.finetuning.data.documents.batch_shapes import batch_shapes
from crossover_jax.finetuning.data.documents.packed import Packed
from crossover_jax.finetuning.huggingface import hub, lora, pretrained, quantized, weights
from crossover_jax.finetuning.huggingface.lora import Lora
from crossover_jax.finetuning.huggingface.pretrained import Pretrained
from crossover_jax.finetuning.huggingface.tensors import Lazy
from crossover_jax.finetuning.keys import LoraKeys
from crossover_jax.finetuning.models import architecture, causal_lm, fused, kernel_choice, layers, quantization
from crossover_jax.trainer.configs.config import basis
from crossover_jax.trainer.configs.keys import DatasetKeys, Plan
from crossover_jax.trainer.models import target
from crossover_jax.trainer.settings.request import make_request
from crossover_jax.trainer.task import Variables

PyTree = Any
LOGITS_AT_A_TIME = 2**26
DTYPES = ("float32", "bfloat16")
# Options of the built-in "decoder", with their defaults.
DECODER = {"num_layers": 4, "width": 128, "num_heads": 4, "mlp_width": 384}


@dataclasses.dataclass(frozen=True)
class LanguageModel:
    """A model's files, and how it is trained. With LoRA, `params` are the adapters and `frozen` the model's weights."""

    source: Pretrained
    lora: Lora | None
    dtype: str
    remat: bool
    quantize: str | None = None  # the format of the frozen base
    attention: str = "auto"  # the user's option; `kernel` is the kernel that was chosen for it
    kernel: str = "blockwise"
    is_for_gpu: bool = False
    # For full fine-tuning from an adapter: the quantization format to which the base is rounded before merging.
    merged_format: str | None = None
    splash_block: int = fused.SPLASH_BLOCK

    def build(self, key: jax.Array) -> tuple[nnx.GraphDef, PyTree, PyTree]:
        """Initialize the model, and return its graph definition, random weights and new LoRA adapters."""
        model = causal_lm.CausalLM(
            self.source.architecture,
            lora=self.lora,
            dtype=self.dtype,
            remat=self.remat,
            rngs=nnx.Rngs(key),
            quantize=self.quantize,
            kernel="blockwise_gpu" if self.kernel == "blockwise" and self.is_for_gpu else self.kernel,
            splash_block=self.splash_block,
        )
        return causal_lm.split(model)

    def with_tokenizer(self, tokenizer: Any) -> "LanguageModel":
        if tokenizer is self.source.tokenizer:
            return self
        return dataclasses.replace(self, source=dataclasses.replace(self.source, tokenizer=tokenizer))

    def abstract(self) -> tuple[nnx.GraphDef, PyTree, PyTree]:
        """Return the graph definition, and the shapes of the weights and LoRA adapters."""
        return self._abstract

    @functools.cached_property
    def _abstract(self) -> tuple[nnx.GraphDef, PyTree, PyTree]:
        """Trace the model's initialization once, and cache the shapes."""
        return jax.eval_shape(lambda: self.build(jax.random.key(0)))

    def stored_variables(self) -> Variables:
        """Return the pretrained variables as lazy leaves; `params` is None if they start at random.

        Raises `ValueError` if files and config differ.

        While a run is only planned, the leaves are shapes.

        LoRA's frozen base keeps the dtype of its files, or takes the compute dtype if that is narrower. A CPU that
        computes in float32 also holds it in float32.
        """
        if self.source.stored is None:
            return Variables(None)
        base, adapters = self._planned_leaves() if target.is_planning() else self._lazy_leaves()
        if self.lora is None:
            return Variables(base)

        def frozen(path: tuple, leaf: Any) -> Any:
            dtype = self.storage_dtype(path, leaf)
            # On a CPU, widen the base once. Otherwise every step would convert all of it, and hold both copies.
            is_widened = target.current().platform == "cpu" and self.dtype == "float32"
            return as_dtype(leaf, dtype) if is_widened or dtype.itemsize < leaf.dtype.itemsize else leaf

        return Variables(as_dtype(adapters, np.float32), frozen=jax.tree.map_with_path(frozen, base))

    def storage_dtype(self, path: tuple, leaf: Any) -> np.dtype:
        """Return the dtype to which the model casts a weight, so that storing it in this dtype changes no result."""
        name = path[-1].key
        if name in ("codes", "scales"):
            return leaf.dtype
        return jnp.dtype("float32" if name.endswith("norm") else self.dtype)

    def base_tensors(self) -> dict[str, Lazy]:
        """Return the base model's tensors by name, rounded as in training if it is quantized."""
        named = self.source.named_weights()
        return named if self.quantize is None else quantized.round_projections(named, self.quantize)

    def _lazy_leaves(self) -> tuple[PyTree, PyTree]:
        """Return the base weights and the adapters as lazy trees, quantized or merged as configured."""
        source = self.source
        given_lora = None if source.adapter is None else source.adapter.lora
        _, weight_shapes, adapter_shapes = dataclasses.replace(self, lora=given_lora, quantize=None).abstract()
        named = source.named_weights()
        base = weights.as_tree(named, weight_shapes, source.name)
        if self.quantize is not None:
            _, quantized_shapes, _ = self.abstract()
            base = weights.as_tree(quantized.quantize_projections(named, self.quantize), quantized_shapes, source.name)
        if source.adapter is None:
            return base, None
        adapters = weights.as_tree(source.adapter.tensors, adapter_shapes, source.adapter.name)
        if self.lora is None:
            if self.merged_format is not None:
                named = quantized.round_projections(named, self.merged_format)
            named = weights.merge_adapters(named, source.adapter.tensors, source.adapter.lora.scale)
            base = weights.as_tree(named, weight_shapes, source.name)
        return base, adapters

    def _planned_leaves(self) -> tuple[PyTree, PyTree]:
        """Return the shapes and dtypes that the base weights and adapters will have, without reading files."""
        _, weight_shapes, adapter_shapes = self.abstract()
        has_adapter = self.source.adapter is not None
        dtype = np.dtype(np.float32) if has_adapter and self.lora is None else self.source.files_dtype

        def as_in_files(path: tuple, leaf: Any) -> Any:
            if self.quantize is not None and path[-1].key == "scales":
                return as_dtype(leaf, quantization.scale_dtype(self.quantize, dtype))
            return leaf if path[-1].key == "codes" else as_dtype(leaf, dtype)

        return jax.tree.map_with_path(as_in_files, weight_shapes), adapter_shapes if has_adapter else None

    def forward_backward_bytes(self, tokens: float, device: target.Target, *, is_sharded: bool, tensor: int) -> float:
        """Estimate the temporary bytes of the forward and backward pass.

        The constant factors are rounded from the memory analysis of compiled steps.
        """
        sizes = self.source.architecture
        itemsize = jnp.dtype(self.dtype).itemsize
        query_width = sizes.num_attention_heads * sizes.head_dim
        layer_inputs = tokens * sizes.num_hidden_layers * sizes.hidden_size * itemsize
        mlp_tokens = tokens
        if self.remat:
            is_read_only = self.lora is not None and not is_sharded
            mlp_tokens = min(tokens, layers.FROZEN_MLP_TOKENS if is_read_only else layers.MLP_TOKENS)
        in_attention = 6 * tokens * (sizes.hidden_size + query_width / tensor)
        in_mlp = 5 * mlp_tokens * sizes.intermediate_size / tensor
        inside_layer = (in_attention + in_mlp) * itemsize

        layer_weights = sizes.hidden_size * (3 * query_width + 3 * sizes.intermediate_size) / tensor
        head_weights = sizes.hidden_size * sizes.vocab_size / tensor
        in_layers = inside_layer + 2 * layer_weights * itemsize  # sliced, gathered or dequantized
        in_loss = 3 * 4 * min(tokens * sizes.vocab_size, LOGITS_AT_A_TIME)
        if is_sharded or self.lora is None:
            in_loss += head_weights * itemsize
        if self.lora is None:  # weight gradients exist unsharded before their reduce-scatter
            in_layers += 4 * layer_weights
            in_loss += 2 * 4 * head_weights
        if device.emulates_bfloat16:  # each matmul converts its operands to float32
            in_layers += 4 * layer_weights
            in_loss += 4 * head_weights
        return layer_inputs + max(in_layers, in_loss)

    def flops_per_token(self, sequence: int, *, frozen: bool) -> float:
        """Count the matmul FLOPs of a token's forward and backward pass."""
        return architecture.flops_per_token(self.source.architecture, sequence, frozen=frozen)

    def batch_shapes(self, rows: int, sequence: int) -> dict[str, jax.ShapeDtypeStruct]:
        """Return the shapes of a batch, with which a run is planned before any text is read."""
        return batch_shapes(rows, sequence)

    def load_text(self, dataset: DatasetKeys) -> tuple[Packed, Packed]:
        """Tokenize and pack the training and the held-out text for this model."""
        return documents.load_dataset(dataset, self.source.tokenizer, vocab_size=self.source.architecture.vocab_size)


def bind(graphdef: nnx.GraphDef, variables: Variables) -> causal_lm.CausalLM:
    """Merge a graph definition and its variables into a callable model."""
    if variables.frozen:
        return causal_lm.merge(graphdef, variables.frozen, variables.params)
    return causal_lm.merge(graphdef, variables.params, {})


def model_of(config: ConfigDict | Plan) -> LanguageModel:
    """Open the language model that `config.model` and `config.lora` describe."""
    config = make_request(config)
    name = config.model.name
    options = config.model.options.to_dict()
    further_options = DECODER if name == "decoder" else ("quantize", "from_scratch", "ignore")
    _check_option_names(options, ["dtype", "remat", "attention", "splash_block", *further_options], name)
    dtype = _read_choice_option(options, "dtype", DTYPES) or default_dtype()
    attention = _read_choice_option(options, "attention", kernel_choice.OPTIONS) or "auto"
    block = options.get("splash_block", fused.SPLASH_BLOCK)
    if type(block) is not int or block < fused.LANES or block.bit_count() != 1:
        raise ValueError(
            f"`config.model.options.splash_block` must be a power of two from {fused.LANES} on, got {block!r}."
        )
    # Rematerialize by default on accelerators, where memory is scarcer than compute.
    remat = _read_bool_option(options, "remat", target.current().platform != "cpu")
    quantize = _read_choice_option(options, "quantize", quantization.FORMATS)
    if quantize is not None and config["lora.rank"] is None:
        raise ValueError(
            f"`config.model.options.quantize` needs a frozen base, got {quantize} for weights that are all trained: "
            "add --lora=16."
        )
    if name == "decoder":
        source = _describe_decoder(DECODER | options, config.dataset.sequence)
    else:
        source = pretrained.open_model(
            hub.at_revision(name, config["model.revision"]),
            base=config["model.base"],
            accepts_other_base=config["model.base"] is not None or bool(basis(config).stored),
            base_revision=config["model.base_revision"],
            ignore=_parse_name_list(options.get("ignore", ())),
            from_scratch=_read_bool_option(options, "from_scratch", False),
            with_weights=not target.is_planning(),
        )
    base_format = quantize if "quantize" in options else source.adapted_format
    adapters = _resolve_lora(LoraKeys(config.entries, "lora."), source)
    if adapters is None:
        return LanguageModel(
            source, None, dtype, remat, attention=attention, merged_format=base_format, splash_block=block
        )
    return LanguageModel(source, adapters, dtype, remat, base_format, attention, splash_block=block)


def default_dtype() -> str:
    return "float32" if target.current().platform == "cpu" else "bfloat16"


def as_dtype(tree: PyTree, dtype: Any) -> PyTree:
    """Cast a tree of lazy leaves or shapes to `dtype`."""

    def converted(leaf: Any) -> Any:
        return leaf.update(dtype=dtype) if isinstance(leaf, jax.ShapeDtypeStruct) else leaf.astype(dtype)

    return jax.tree.map(converted, tree)


def _describe_decoder(options: Mapping[str, Any], sequence: int) -> Pretrained:
    """Describe the built-in "decoder", a small Llama on bytes, from its options."""
    for name in DECODER:
        if type(options[name]) is not int or options[name] < 1:
            raise ValueError(f"`config.model.options.{name}` must be a positive integer, got {options[name]!r}.")
    if options["width"] % (2 * options["num_heads"]):
        raise ValueError(
            f"`config.model.options.num_heads` must cut the width of {options['width']} into heads of even size, got "
            f"{options['num_heads']}."
        )
    fields = {
        "model_type": "llama",
        "vocab_size": 257,
        "bos_token_id": None,
        "eos_token_id": 256,
        "num_hidden_layers": options["num_layers"],
        "hidden_size": options["width"],
        "num_attention_heads": options["num_heads"],
        "intermediate_size": options["mlp_width"],
        "max_position_embeddings": sequence,
        "rms_norm_eps": 1e-6,
        "rope_theta": 10_000.0,
        "tie_word_embeddings": False,
    }
    return pretrained.from_config_fields(fields, "decoder")


def _resolve_lora(settings: LoraKeys, source: Pretrained) -> Lora | None:
    """Validate `config.lora` against the model, and return the LoRA settings, or None for full fine-tuning."""
    if settings.rank is None:
        if settings.alpha is not None or settings.targets != lora.ALL_LINEAR:
            raise ValueError("`config.lora.alpha` and `config.lora.targets` need a rank, got none: add --lora=16.")
        return None
    if settings.rank < 1:
        raise ValueError(
            f"`--lora` must be a rank of at least 1, got {settings.rank}: leave it out to train all weights."
        )
    if settings.alpha is not None and not 0 < settings.alpha < math.inf:
        raise ValueError(f"`config.lora.alpha` must be positive, got {settings.alpha}.")
    if source.stored is None:
        raise ValueError(f"`--lora` needs pretrained weights, and {source.name} starts from random ones: leave it out.")
    targets = lora.parse_targets(settings.targets, "`config.lora.targets`")
    if source.adapter is None:
        return Lora(settings.rank, float(settings.alpha or 2 * settings.rank), targets)
    # An existing adapter is trained further, so the config must not contradict its settings.
    given = source.adapter.lora
    if (
        settings.rank != given.rank
        or settings.alpha not in (None, given.alpha)
        or targets not in (lora.LINEAR, given.targets)
    ):
        raise ValueError(
            f"{source.adapter.name} is an adapter of rank {given.rank} and alpha {given.alpha:g}: pass "
            f"--lora={given.rank} alone to train it further, or no --lora to merge it and train all weights."
        )
    return given


def _check_option_names(options: Mapping[str, Any], known: list[str], model: str) -> None:
    """Raise `ValueError` for an unknown model option, and suggest the closest known one."""
    for name in options:
        if name not in known:
            near = difflib.get_close_matches(name, known, n=1)
            advice = f"did you mean {near[0]}?" if near else f"it has {', '.join(known)}."
            raise ValueError(f"`config.model.options.{name}` is no option of {model}: {advice}")


def _read_choice_option(options: Mapping[str, Any], name: str, choices: Sequence[str]) -> str | None:
    value = options.get(name)
    if value is not None and value not in choices:
        raise ValueError(f"`config.model.options.{name}` must be {' or '.join(choices)}, got {value!r}.")
    return value


def _read_bool_option(options: Mapping[str, Any], name: str, default: bool) -> bool:
    value = options.get(name, default)
    if not isinstance(value, bool):
        raise ValueError(f"`config.model.options.{name}` must be True or False, got {value!r}.")
    return value


def _parse_name_list(value: Any) -> list[str]:
    if isinstance(value, list | tuple):
        return [str(name) for name in value]
    return str(value).split(",")
