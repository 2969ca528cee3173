"""Models on which the one call was not tuned, each small and about ten times as large."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import numpy as np
import optax
from flax import nnx

from crossover_jax.trainer.models import MODELS

Batch = dict[str, Any]


class Block(nnx.Module):
    def __init__(self, width: int, rngs: nnx.Rngs):
        self.before_attention, self.before_mlp = nnx.LayerNorm(width, rngs=rngs), nnx.LayerNorm(width, rngs=rngs)
        self.attention = nnx.MultiHeadAttention(4, width, decode=False, keep_rngs=False, rngs=rngs)
        self.up, self.down = nnx.Linear(width, 4 * width, rngs=rngs), nnx.Linear(4 * width, width, rngs=rngs)

    def __call__(self, x: jax.Array) -> jax.Array:
        x += self.attention(self.before_attention(x))
        return x + self.down(nnx.gelu(self.up(self.before_mlp(x))))


class ViT(nnx.Module):
    """Twelve layers that are not scanned, on 16 patches."""

    def __init__(self, width: int, rngs: nnx.Rngs):
        self.patches = nnx.Conv(3, width, (8, 8), 8, rngs=rngs)
        self.positions = nnx.Param(0.02 * rngs.normal((1, 16, width)))
        self.blocks = nnx.Sequential(*(Block(width, rngs) for _ in range(12)))
        self.norm, self.head = nnx.LayerNorm(width, rngs=rngs), nnx.Linear(width, 10, rngs=rngs)

    def __call__(self, images: jax.Array, **_: Any) -> jax.Array:
        x = self.patches(images).reshape(len(images), 16, -1) + self.positions[...]
        return self.head(self.norm(self.blocks(x)).mean(1))


class BagOfWords(nnx.Module):
    def __init__(self, rows: int, rngs: nnx.Rngs):
        self.table, self.head = nnx.Embed(rows, 64, rngs=rngs), nnx.Linear(64, 10, rngs=rngs)

    def __call__(self, tokens: jax.Array, **_: Any) -> jax.Array:
        return self.head(self.table(tokens).mean(1))


def build_resnet(width: int, rngs: nnx.Rngs) -> nnx.Module:
    return MODELS["resnet50"](num_classes=10, image_shape=(64, 64, 3), width=width, norm="group", rngs=rngs)


def build_decoder(width: int, layers: int, rngs: nnx.Rngs) -> nnx.Module:
    sizes = {"width": width, "mlp_width": 3 * width, "num_layers": layers}
    return MODELS["decoder"](num_classes=256, image_shape=(64,), rngs=rngs, **sizes)


class Workload(NamedTuple):
    build: Callable[[nnx.Rngs], nnx.Module]
    inputs: tuple[int, ...]  # the shape of a batch for all workers: images, or else tokens
    num_tokens: int = 0
    predicts_tokens: bool = False

    def draw_batch(self) -> Batch:
        rng = np.random.default_rng(0)
        x = rng.integers(self.num_tokens, size=self.inputs) if self.num_tokens else rng.normal(size=self.inputs)
        labels = np.roll(x, -1, 1) if self.predicts_tokens else rng.integers(10, size=len(x))
        return {"x": x.astype(np.int32 if self.num_tokens else np.float32), "label": labels.astype(np.int32)}


def compute_losses(model: Any, batch: Batch) -> jax.Array:
    """Return the loss of each example."""
    losses = optax.softmax_cross_entropy_with_integer_labels(model(batch["x"], train=True, key=None), batch["label"])
    return losses.reshape(len(losses), -1).mean(1)


WORKLOADS = {
    "ViT": Workload(partial(ViT, 64), (128, 32, 32, 3)),
    "large ViT": Workload(partial(ViT, 192), (128, 32, 32, 3)),
    "ResNet-50": Workload(partial(build_resnet, 8), (128, 64, 64, 3)),
    "large ResNet-50": Workload(partial(build_resnet, 24), (128, 64, 64, 3)),
    "decoder": Workload(partial(build_decoder, 128, 4), (32, 64), 256, predicts_tokens=True),
    "large decoder": Workload(partial(build_decoder, 256, 10), (32, 64), 256, predicts_tokens=True),
    "embedding": Workload(partial(BagOfWords, 16_000), (512, 32), 16_000),
    "large embedding": Workload(partial(BagOfWords, 160_000), (512, 32), 160_000),
}
