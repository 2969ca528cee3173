"""Reads and writes peft's adapter_config.json, and determines which layers get LoRA adapters."""

import contextlib
import math
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from crossover_jax.finetuning.huggingface import hub, tensors
from crossover_jax.finetuning.models.fields import Fields
from crossover_jax.finetuning.models.lora import LINEAR, Lora
from crossover_jax.trainer.files.model_files import read_json

ALL_LINEAR = "all-linear"
# Fields that do not change what a trained adapter computes. All others must be off.
HARMLESS_FIELDS = (
    "auto_mapping",
    "inference_mode",
    "lora_dropout",
    "megatron_core",
    "peft_version",
    "qalora_group_size",
    "runtime_config",
)
# Fields that select the layers to adapt. We ignore them, and infer the adapted layers from the tensors' names.
PLACEMENT_FIELDS = ("target_modules", "exclude_modules", "layers_to_transform", "layers_pattern")
TENSOR = re.compile(
    r"(?P<stack>base_model\.model\.model\.layers)\.\d+\.(?P<rest>\w+\.(?P<target>\w+)\.lora_[AB]\.weight)"
)
MERGE_ADVICE = "merge the adapter into its base model with peft, and name the result"
NAME_THE_BASE = "name a base that is not quantized by --config.model.base=MODEL, or for `generate` by --base=MODEL"
# The other ways to initialize, such as PiSSA, also change the base model.
INITIALIZATIONS = (True, False, "gaussian", "eva", "orthogonal")


def parse_targets(names: str | Iterable[str], source: str) -> tuple[str, ...]:
    """Parse LoRA's target layers from "all-linear", names with commas, or a list.

    >>> parse_targets("v_proj, q_proj", "`config.lora.targets`")
    ('q_proj', 'v_proj')
    """
    if names == ALL_LINEAR:
        return LINEAR
    listed = [name.strip() for name in names.split(",")] if isinstance(names, str) else list(names)
    if not listed or any(name not in LINEAR for name in listed):
        raise ValueError(f"{source} must be {ALL_LINEAR} or some of {', '.join(LINEAR)}, got {names!r}.")
    return tuple(name for name in LINEAR if name in listed)


def find_base_model(name: str, chosen: str | None = None) -> str | None:
    """Return an adapter's base model: the `chosen` one, or that of its config. None if `name` is no adapter."""
    path = None if name.endswith(".json") else hub.model_file(name, hub.ADAPTER_CONFIG)
    if path is None:
        if chosen is not None:
            raise ValueError(f"A base model can be named only for an adapter, got {chosen} for {name}: leave it out.")
        return None
    if chosen is not None:
        return chosen
    if hub.has_whole_model(name):
        return name
    config = Fields(read_json(path), str(path))
    base = config.get("base_model_name_or_path")
    if not isinstance(base, str) or not base:
        config.refuse("base_model_name_or_path", "a folder or a name on the Hub", NAME_THE_BASE)
    with explain_base_errors(name):
        return hub.at_revision(base, config.get("revision") or None) if hub.is_on_hub(base) else base


@contextlib.contextmanager
def explain_base_errors(adapter: str) -> Iterator[None]:
    """Add advice on naming another base model to any `ValueError` in the block.

    An adapter's config often names an unusable base: a 4-bit copy, or a folder on its author's machine.
    """
    try:
        yield
    except ValueError as error:
        raise ValueError(f"The base model of {adapter} cannot be used: {error} To go on, {NAME_THE_BASE}.") from None


def read_adapter(name: str) -> tuple[Lora, dict[str, tensors.Stored]]:
    """Read a peft adapter's LoRA settings and lazy tensors.

    Raises `ValueError` for all but plain or rank-stabilized LoRA.
    """
    path = hub.model_folder(name, weights=False) / hub.ADAPTER_CONFIG
    values = read_json(path)
    config = Fields(values, str(path))
    config.choice("peft_type", ("LORA",))
    config.require("task_type", "CAUSAL_LM")
    config.require("bias", "none")
    if config.get("init_lora_weights", True) not in INITIALIZATIONS:
        config.refuse("init_lora_weights", "one that leaves the base model as it is", "merge the adapter with peft")
    rank = config.size("r", 8)
    alpha = config.positive("lora_alpha", 8)
    if config.switch("use_rslora", False):
        alpha *= math.sqrt(rank)
    config.skip((*HARMLESS_FIELDS, *PLACEMENT_FIELDS, "base_model_name_or_path", "revision"))
    # Accept unknown fields that are switched off or empty.
    config.skip([field for field, value in values.items() if value is False or value in ({}, [])])
    config.refuse_unread(MERGE_ADVICE)

    file = hub.model_file(name, hub.ADAPTER_WEIGHTS)
    if file is None:
        raise ValueError(
            f"{name} must have {hub.ADAPTER_WEIGHTS}, got none: convert other formats with peft's `save_pretrained`."
        )
    stored = tensors.read_file(file)
    return Lora(rank, alpha, _find_adapted_layers(stored, name)), stored


def fill_missing_layers(stored: Mapping[str, tensors.Lazy], num_layers: int) -> dict[str, tensors.Lazy]:
    """Add zero LoRA factors for the layers without an adapter. Two zero factors get no gradient, and stay zero."""
    zeros = {}
    for name, tensor in stored.items():
        for layer in range(num_layers):
            zeros[TENSOR.sub(rf"\g<stack>.{layer}.\g<rest>", name)] = tensors.Zeros(tensor.shape, tensor.dtype)
    return {**zeros, **stored}


def _find_adapted_layers(stored: Mapping[str, Any], adapter: str) -> tuple[str, ...]:
    """Return the projections that an adapter has tensors for, and check that each has both factors."""
    targets = []
    for name in stored:
        match = TENSOR.fullmatch(name)
        if match is None or match["target"] not in LINEAR:
            raise ValueError(f"{adapter} must adapt only {', '.join(LINEAR)}, got the tensor {name}: {MERGE_ADVICE}.")
        for factor in ("lora_A", "lora_B"):
            if (needed := re.sub("lora_[AB]", factor, name)) not in stored:
                raise ValueError(f"{adapter} lacks the tensor {needed}: fetch the whole adapter again.")
        targets.append(match["target"])
    return parse_targets(targets, f"The layers that {adapter} has tensors for")


def config_fields(lora: Lora, base: str, revision: str | None) -> dict[str, Any]:
    """Build the contents of adapter_config.json. `base` is a folder or a name on the Hub."""
    return {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": base,
        "revision": revision,
        "r": lora.rank,
        "lora_alpha": int(lora.alpha) if float(lora.alpha).is_integer() else lora.alpha,
        "lora_dropout": 0.0,
        "target_modules": list(lora.targets),
        "bias": "none",
        "inference_mode": True,
    }
