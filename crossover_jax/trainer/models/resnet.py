"""Residual networks: the small-image family and ImageNet's ResNet-18, -34 and -50.

Parameter names follow the paths `stem`, `layer1/0`, ..., `fc`, such as 'layer1/0/conv1/kernel'. As in torchvision,
convolutions have no bias and symmetric padding, and strides are in the 3x3 convolutions. All convolutions and `fc` are
He-uniform (fan in), as in the Crossover-SGD runs. The bias of `fc` is zero (those runs keep PyTorch's uniform one).

Reference: He et al., Deep Residual Learning, arXiv:1512.03385; Yeo et al., Crossover-SGD, arXiv:2012.15198.
"""

from collections.abc import Callable, Sequence
from functools import partial

import jax
import jax.numpy as jnp
from flax import nnx
from jax.typing import DTypeLike

from crossover_jax.trainer.models.norm import normalization


def _conv(inputs: int, outputs: int, size: int, stride: int = 1, *, dtype: DTypeLike, rngs: nnx.Rngs) -> nnx.Conv:
    """Build a square convolution with symmetric padding and no bias."""
    return nnx.Conv(
        inputs,
        outputs,
        (size, size),
        strides=stride,
        padding=size // 2,
        use_bias=False,
        dtype=dtype,
        kernel_init=nnx.initializers.he_uniform(),
        rngs=rngs,
    )


class Shortcut(nnx.Module):
    """Projects the input if a block changes the shape: option B of He et al., a 1x1 convolution and a norm."""

    def __init__(self, inputs: int, outputs: int, stride: int, *, conv: Callable, norm: Callable):
        self.conv, self.norm = conv(inputs, outputs, 1, stride), norm(outputs)

    def __call__(self, x: jax.Array, train: bool) -> jax.Array:
        return self.norm(self.conv(x), train)


def _shortcut(inputs: int, outputs: int, stride: int, **layers: Callable) -> Shortcut | None:
    """Build a block's projection shortcut, or return None if the block keeps the shape."""
    return None if (inputs, stride) == (outputs, 1) else Shortcut(inputs, outputs, stride, **layers)


class BasicBlock(nnx.Module):
    """Two 3x3 convolutions with a skip connection."""

    expansion = 1

    def __init__(self, inputs: int, width: int, stride: int, *, conv: Callable, norm: Callable, last_scale: float):
        self.conv1, self.norm1 = conv(inputs, width, 3, stride), norm(width)
        self.conv2, self.norm2 = conv(width, width, 3), norm(width, scale=last_scale)
        self.shortcut = _shortcut(inputs, width, stride, conv=conv, norm=norm)

    def __call__(self, x: jax.Array, train: bool) -> jax.Array:
        y = jax.nn.relu(self.norm1(self.conv1(x), train))
        y = self.norm2(self.conv2(y), train)
        return jax.nn.relu(y + (x if self.shortcut is None else self.shortcut(x, train)))


class Bottleneck(nnx.Module):
    """A residual block of three convolutions: 1x1 to `width`, 3x3 with the stride, and 1x1 to `4 * width`."""

    expansion = 4
    strides_first = False

    def __init__(self, inputs: int, width: int, stride: int, *, conv: Callable, norm: Callable, last_scale: float):
        outputs = self.expansion * width
        first_stride = stride if self.strides_first else 1
        self.conv1, self.norm1 = conv(inputs, width, 1, first_stride), norm(width)
        self.conv2, self.norm2 = conv(width, width, 3, stride // first_stride), norm(width)
        self.conv3, self.norm3 = conv(width, outputs, 1), norm(outputs, scale=last_scale)
        self.shortcut = _shortcut(inputs, outputs, stride, conv=conv, norm=norm)

    def __call__(self, x: jax.Array, train: bool) -> jax.Array:
        y = jax.nn.relu(self.norm1(self.conv1(x), train))
        y = jax.nn.relu(self.norm2(self.conv2(y), train))
        y = self.norm3(self.conv3(y), train)
        return jax.nn.relu(y + (x if self.shortcut is None else self.shortcut(x, train)))


class OriginalBottleneck(Bottleneck):
    """The bottleneck as He et al. published it, with the stride in the first 1x1 convolution."""

    strides_first = True


class Stem(nnx.Module):
    """The first convolution, its norm and ReLU, and for ImageNet the 3x3 max-pool with stride 2."""

    def __init__(self, inputs: int, width: int, size: int, stride: int, *, pool: bool, conv: Callable, norm: Callable):
        self.conv1, self.norm1, self.pool = conv(inputs, width, size, stride), norm(width), pool

    def __call__(self, x: jax.Array, train: bool) -> jax.Array:
        x = jax.nn.relu(self.norm1(self.conv1(x), train))
        return nnx.max_pool(x, (3, 3), (2, 2), padding=((1, 1), (1, 1))) if self.pool else x


class ResNet(nnx.Module):
    """A residual network: `stem`, stages `layer1`, `layer2`, ... of `blocks[k]` blocks, average pooling and `fc`.

    The stem is `width` wide, and stage `k` is `widths[k]` wide (None: `width * 2**k`). The first stage has the stride
    `first_stride`, and each later one halves height and width. Maps images `[batch, height, width, channels]` to
    float32 logits `[batch, num_classes]`. Computes in `dtype` and keeps parameters in float32. `zero_init` starts every
    block as the identity, with a zero scale in its last norm (the paper does not). `stem` is a constructor, see
    `small_resnet` and `imagenet_resnet`.
    """

    def __init__(
        self,
        blocks: Sequence[int],
        *,
        block: type[BasicBlock] | type[Bottleneck],
        stem: Callable,
        width: int,
        num_classes: int,
        channels: int,
        norm: str,
        bn_groups: int,
        zero_init: bool,
        dtype: DTypeLike,
        rngs: nnx.Rngs,
        widths: Sequence[int] | None = None,
        first_stride: int = 1,
    ):
        if widths is None:
            widths = [width * 2**k for k in range(len(blocks))]
        layers = {"conv": partial(_conv, dtype=dtype, rngs=rngs), "norm": normalization(norm, bn_groups=bn_groups)}
        self.stem = stem(channels, width, **layers)
        self.num_stages, self.dtype = len(blocks), dtype
        inputs = width
        for k, num_blocks in enumerate(blocks):
            outputs = block.expansion * widths[k]
            strides = [first_stride if k == 0 else 2] + [1] * (num_blocks - 1)
            shapes = zip([inputs] + [outputs] * (num_blocks - 1), strides, strict=True)
            stage = [block(m, widths[k], s, last_scale=float(not zero_init), **layers) for m, s in shapes]
            setattr(self, f"layer{k + 1}", nnx.List(stage))
            inputs = outputs
        self.fc = nnx.Linear(inputs, num_classes, dtype=dtype, kernel_init=nnx.initializers.he_uniform(), rngs=rngs)

    def __call__(self, x: jax.Array, *, train: bool, key: jax.Array | None) -> jax.Array:
        del key
        x = self.stem(x.astype(self.dtype), train)
        for k in range(self.num_stages):
            for block in getattr(self, f"layer{k + 1}"):
                x = block(x, train)
        return self.fc(x.mean((1, 2))).astype(jnp.float32)


def small_resnet(
    *,
    depth: int,
    num_classes: int,
    image_shape: Sequence[int],
    rngs: nnx.Rngs,
    width: int = 16,
    stem_stride: int = 1,
    norm: str = "batch",
    bn_groups: int = 1,
    zero_init: bool = False,
    dtype: DTypeLike = "float32",
) -> ResNet:
    """Build a ResNet of `depth = 6n + 2` for small images: 3x3 stem, three stages of n basic blocks, no max-pool.

    The shortcuts differ from He et al.: option B (projections), as in torchvision, instead of padding with zeros
    (ResNet-20 for CIFAR-10: 272,474 parameters, not 269,722). `stem_stride=2` makes it about four times cheaper. Raises
    `ValueError` for another depth.

    Reference: He et al., arXiv:1512.03385, section 4.2.
    """
    if depth < 8 or depth % 6 != 2:
        raise ValueError(f"`depth` must be 6n + 2, such as 8, 14, 20, got {depth}.")
    return ResNet(
        [(depth - 2) // 6] * 3,
        block=BasicBlock,
        stem=partial(Stem, size=3, stride=stem_stride, pool=False),
        width=width,
        num_classes=num_classes,
        channels=image_shape[-1],
        norm=norm,
        bn_groups=bn_groups,
        zero_init=zero_init,
        dtype=dtype,
        rngs=rngs,
    )


IMAGENET = {18: (BasicBlock, (2, 2, 2, 2)), 34: (BasicBlock, (3, 4, 6, 3)), 50: (Bottleneck, (3, 4, 6, 3))}


def imagenet_resnet(
    *,
    depth: int,
    num_classes: int,
    image_shape: Sequence[int],
    rngs: nnx.Rngs,
    width: int = 64,
    norm: str = "batch",
    bn_groups: int = 1,
    zero_init: bool = False,
    dtype: DTypeLike = "float32",
) -> ResNet:
    """Build torchvision's ResNet for ImageNet: 7x7 stem with stride 2, 3x3 max-pool with stride 2, four stages.

    Raises `ValueError` for a depth other than 18, 34 and 50.

    Reference: He et al., arXiv:1512.03385, table 1.
    """
    if depth not in IMAGENET:
        raise ValueError(f"`depth` must be one of {sorted(IMAGENET)}, got {depth}.")
    block, blocks = IMAGENET[depth]
    return ResNet(
        blocks,
        block=block,
        stem=partial(Stem, size=7, stride=2, pool=True),
        width=width,
        num_classes=num_classes,
        channels=image_shape[-1],
        norm=norm,
        bn_groups=bn_groups,
        zero_init=zero_init,
        dtype=dtype,
        rngs=rngs,
    )
