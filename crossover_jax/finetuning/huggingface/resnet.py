"""Imports ResNets from transformers and timm, and exports them in the format of transformers."""

import dataclasses
import pathlib
import re
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import jax
import numpy as np
from flax import nnx
from jax.typing import DTypeLike

from crossover_jax.finetuning.huggingface import hub, tensors
from crossover_jax.trainer.files.model_files import write_json
from crossover_jax.trainer.limits import MAX_LAYERS
from crossover_jax.trainer.models.resnet import BasicBlock, Bottleneck, OriginalBottleneck, ResNet, Stem

PyTree = Any
TIMM = {  # timm's ResNets that match torchvision's: name -> (block type, blocks per stage)
    "resnet18": ("basic", (2, 2, 2, 2)),
    "resnet34": ("basic", (3, 4, 6, 3)),
    "resnet26": ("bottleneck", (2, 2, 2, 2)),
    "resnet50": ("bottleneck", (3, 4, 6, 3)),
    "resnet101": ("bottleneck", (3, 4, 23, 3)),
    "resnet152": ("bottleneck", (3, 8, 36, 3)),
}
LEAVES = {"kernel": "weight", "scale": "weight", "bias": "bias", "mean": "running_mean", "var": "running_var"}
COUNTER = "num_batches_tracked"  # a buffer of PyTorch's BatchNorm, which is unused with a fixed momentum


@dataclasses.dataclass(frozen=True, kw_only=True)
class Architecture:
    """The fields of transformers' `ResNetConfig` that change the mathematics, with its defaults."""

    num_channels: int = 3
    embedding_size: int = 64
    hidden_sizes: Sequence[int] = (256, 512, 1024, 2048)
    depths: Sequence[int] = (3, 4, 6, 3)
    layer_type: str = "bottleneck"
    hidden_act: str = "relu"
    downsample_in_first_stage: bool = False
    downsample_in_bottleneck: bool = False

    def build(
        self, *, num_classes: int, rngs: nnx.Rngs, norm: str = "batch", bn_groups: int = 1, dtype: DTypeLike = "float32"
    ) -> ResNet:
        """Create a ResNet of this architecture with random weights."""
        block: type[BasicBlock] | type[Bottleneck] = BasicBlock
        if self.layer_type == "bottleneck":
            block = OriginalBottleneck if self.downsample_in_bottleneck else Bottleneck
        return ResNet(
            self.depths,
            block=block,
            stem=partial(Stem, size=7, stride=2, pool=True),
            width=self.embedding_size,
            widths=[size // block.expansion for size in self.hidden_sizes],
            first_stride=2 if self.downsample_in_first_stage else 1,
            num_classes=num_classes,
            channels=self.num_channels,
            norm=norm,
            bn_groups=bn_groups,
            zero_init=False,
            dtype=dtype,
            rngs=rngs,
        )


def is_timm_config(config: Mapping[str, Any]) -> bool:
    return "architecture" in config and config.get("model_type", "timm_wrapper") == "timm_wrapper"


def parse_architecture(name: str, config: Mapping[str, Any]) -> Architecture:
    """Parse a ResNet's architecture from its config.json. Raises `ValueError` for all that is not implemented."""
    if is_timm_config(config):
        return _parse_timm_architecture(name, config)
    fields = {field.name: config[field.name] for field in dataclasses.fields(Architecture) if field.name in config}
    parsed = Architecture(**fields)
    num_stages = len(parsed.depths) if _are_positive_integers(parsed.depths) else 0
    multiple = 4 if parsed.layer_type == "bottleneck" else 1
    # For each field: whether it is valid, and the requirement to quote in the error.
    requirements = {
        "num_channels": (parsed.num_channels in (1, 3), "1 or 3"),
        "embedding_size": (_are_positive_integers([parsed.embedding_size]), "a positive integer"),
        "depths": (
            num_stages > 0 and sum(parsed.depths) <= MAX_LAYERS,
            f"a list of positive integers with a sum of at most {MAX_LAYERS:,}",
        ),
        "layer_type": (parsed.layer_type in ("basic", "bottleneck"), "'basic' or 'bottleneck'"),
        "hidden_sizes": (
            _are_positive_integers(parsed.hidden_sizes, multiple) and len(parsed.hidden_sizes) == num_stages,
            f"a positive multiple of {multiple} for each of the {num_stages} `depths`",
        ),
        "hidden_act": (parsed.hidden_act == "relu", "'relu'"),
        "downsample_in_first_stage": (parsed.downsample_in_first_stage in (False, True), "true or false"),
        "downsample_in_bottleneck": (parsed.downsample_in_bottleneck in (False, True), "true or false"),
    }
    for key, (is_valid, requirement) in requirements.items():
        if not is_valid:
            raise ValueError(
                f"`{key}` in the {hub.CONFIG} of {name} must be {requirement}, got {getattr(parsed, key)!r}: name "
                "another model, or bring this one as a task of your own."
            )
    for key in ("auto_map", "quantization_config"):
        if config.get(key):
            raise ValueError(f"the {hub.CONFIG} of {name} must have no `{key}`, which is not implemented, got one.")
    return parsed


def read_class_names(config: Mapping[str, Any]) -> list[str]:
    """Return the names of the head's classes in their order; none if the config does not name them."""
    names = config.get("id2label") or config.get("label_names") or []
    if isinstance(names, dict):
        return [str(names.get(str(label))) for label in range(len(names))]
    return [str(name) for name in names]


def read_weights(folder: pathlib.Path, like: PyTree, *, of_timm: bool) -> PyTree:
    """Return the model's tensors as lazy float32 leaves in our layout. `like` has the shapes of `(params, state)`.

    The head is read if `like` has one. Raises `ValueError` unless the files have these tensors and no others.
    """
    stored = tensors.read_folder(folder)
    if not of_timm:  # a model that was saved without its head has no prefix
        stored = {re.sub(r"^(?=embedder|encoder)", "resnet.", name): tensor for name, tensor in stored.items()}
    unread = {name for name in stored if not name.endswith(COUNTER) and not name.startswith(("classifier.", "fc."))}

    def read(path: tuple, wanted: jax.ShapeDtypeStruct) -> tensors.Lazy:
        ours = jax.tree_util.keystr(path[1:], simple=True, separator="/")
        name = _name_in_timm(ours) if of_timm else _name_in_transformers(ours)
        shape = tuple(wanted.shape[axis] for axis in _torch_axis_order(wanted.ndim))
        got = stored[name].shape if name in stored else "no such tensor"
        if got != shape:
            raise ValueError(
                f"{name} in {folder} must have the shape {shape} that its {hub.CONFIG} describes, got {got}: copy or "
                "download the whole model again."
            )
        unread.discard(name)
        return stored[name].transpose(*np.argsort(_torch_axis_order(wanted.ndim)).tolist()).astype(np.float32)

    weights = jax.tree.map_with_path(read, like)
    if unread:
        raise ValueError(
            f"{folder} must have only the tensors that its {hub.CONFIG} describes, got {len(unread)} more, such as "
            f"{min(unread)}: copy or download the whole model again."
        )
    return weights


def write(folder: pathlib.Path, architecture: Architecture, classes: Sequence[str], weights: PyTree) -> None:
    """Save a ResNet as transformers' `ResNetForImageClassification`. `weights` is `(params, state)`."""
    named = {}
    for path, leaf in jax.tree.leaves_with_path(weights):
        name = _name_in_transformers(jax.tree_util.keystr(path[1:], simple=True, separator="/"))
        named[name] = np.asarray(leaf).transpose(_torch_axis_order(leaf.ndim))
        if name.endswith("running_mean"):
            named[name.replace("running_mean", COUNTER)] = np.zeros((), np.int64)
    tensors.write_folder(folder, named)
    config = {
        "architectures": ["ResNetForImageClassification"],
        "model_type": "resnet",
        "problem_type": "single_label_classification",
        "torch_dtype": "float32",
        "id2label": dict(enumerate(classes)),
        "label2id": {name: label for label, name in enumerate(classes)},
    }
    write_json(folder / hub.CONFIG, config | dataclasses.asdict(architecture))


def _are_positive_integers(values: Any, multiple: int = 1) -> bool:
    if not isinstance(values, list | tuple):
        return False
    return all(type(value) is int and value > 0 and value % multiple == 0 for value in values)


def _parse_timm_architecture(name: str, config: Mapping[str, Any]) -> Architecture:
    given = {key: config.get(key) for key in ("architecture", "model_args", "global_pool") if config.get(key)}
    if str(config["architecture"]) not in TIMM or "model_args" in given or given.get("global_pool", "avg") != "avg":
        raise ValueError(
            f"a model of timm must be one of {', '.join(TIMM)} as they come, got {name} with {given}: name another "
            "model, or bring this one as a task of your own."
        )
    layer_type, depths = TIMM[config["architecture"]]
    expansion = 4 if layer_type == "bottleneck" else 1
    sizes = [expansion * width for width in (64, 128, 256, 512)]
    return Architecture(hidden_sizes=sizes, depths=depths, layer_type=layer_type)


def _torch_axis_order(ndim: int) -> tuple[int, ...]:
    """Return the permutation from our `[height, width, inputs, outputs]` or `[inputs, outputs]` to PyTorch's axes."""
    if ndim == 4:
        return 3, 2, 0, 1
    return tuple(reversed(range(ndim)))


def _name_in_transformers(ours: str) -> str:
    """Translate the path of one of our weights to its name in transformers.

    >>> _name_in_transformers("layer2/0/norm1/var")
    'resnet.encoder.stages.1.layers.0.layer.0.normalization.running_var'
    """
    *modules, layer, leaf = ours.split("/")
    if layer == "fc":
        return f"classifier.1.{LEAVES[leaf]}"
    kind = "convolution" if layer.startswith("conv") else "normalization"
    if modules == ["stem"]:
        return f"resnet.embedder.embedder.{kind}.{LEAVES[leaf]}"
    stage = int(modules[0].removeprefix("layer")) - 1
    within = "shortcut" if modules[-1] == "shortcut" else f"layer.{int(layer[-1]) - 1}"
    return f"resnet.encoder.stages.{stage}.layers.{modules[1]}.{within}.{kind}.{LEAVES[leaf]}"


def _name_in_timm(ours: str) -> str:
    """Translate the path of one of our weights to its name in timm.

    >>> _name_in_timm("layer2/0/shortcut/norm/scale"), _name_in_timm("stem/norm1/mean")
    ('layer2.0.downsample.1.weight', 'bn1.running_mean')
    """
    module, _, leaf = ours.removeprefix("stem/").rpartition("/")
    module = module.replace("shortcut/conv", "downsample/0").replace("shortcut/norm", "downsample/1")
    return f"{module.replace('norm', 'bn').replace('/', '.')}.{LEAVES[leaf]}"
