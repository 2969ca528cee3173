"""Traces cuDNN's attention on a machine without a GPU, so that XLA can compile it for one.

While it traces that kernel, JAX asks this machine for cuDNN's version and the card's compute capability. It has no
public way to answer for another machine, so this is the one use of its private names.
"""

import contextlib
from collections.abc import Iterator

import jax

CUDNN_VERSION = 91_000  # 9.10


@contextlib.contextmanager
def assuming_cudnn() -> Iterator[None]:
    """Let JAX assume a recent cuDNN and GPU inside this context, if the machine has no GPU.

    Raises `ImportError` or `AttributeError` if JAX has moved the names.
    """
    if jax.default_backend() == "gpu":
        yield
        return
    from unittest import mock  # slow to import

    from jax._src.cudnn import fused_attention_stablehlo

    with mock.patch.multiple(
        fused_attention_stablehlo, check_cudnn_version=lambda: CUDNN_VERSION, check_compute_capability=lambda _: True
    ):
        yield
