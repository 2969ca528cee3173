"""Chooses a run's attention kernel. A fused one must first match the blockwise results on the run's own device."""

import functools
import timeit
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from crossover_jax.finetuning.models.architecture import Architecture
from crossover_jax.finetuning.models.attention import KERNELS
from crossover_jax.trainer.models.target import Target

OPTIONS = ("auto", "blockwise", "cudnn", "splash")
FUSED = {"gpu": "cudnn", "tpu": "splash"}
CUDNN_MAX_LENGTH = 8192  # its mask then takes 128 MiB for each row
CHECKED_MAX_LENGTH = 8192
TOLERANCE = 0.03  # largest relative error in L2 norm; bfloat16's rounding alone causes about 0.005


class Choice(NamedTuple):
    kernel: str
    reason: str = ""  # why the platform's fused kernel was rejected, if it was


def choose(
    option: str, architecture: Architecture, *, dtype: str, length: int, target: Target, is_present: bool
) -> Choice:
    """Choose the attention kernel for one of `OPTIONS`. Raises `ValueError` if a named kernel cannot be used.

    `is_present` says that this process has a device like `target`, on which the kernel is then tried.
    """
    kernel = FUSED.get(target.platform, "blockwise") if option == "auto" else option
    if kernel == "blockwise":
        return Choice(kernel)
    problem = find_obstacle(kernel, architecture, dtype, length, target)
    if problem is None and is_present:
        problem = find_failure(kernel, architecture, dtype, min(length, CHECKED_MAX_LENGTH))
    elif problem is None and kernel == "cudnn":
        problem = _tracing_failure(architecture, dtype)
    if problem is None:
        return Choice(kernel)
    if option != "auto":
        raise ValueError(f"`config.model.options.attention` must be auto or blockwise, got {option}, which {problem}.")
    return Choice("blockwise", f"{kernel} {problem}")


def find_obstacle(kernel: str, architecture: Architecture, dtype: str, length: int, target: Target) -> str | None:
    """Return a known reason why a fused kernel cannot serve this model on this device, or None."""
    head_dim = architecture.head_dim
    if FUSED.get(target.platform) != kernel:
        return f"does not run on a {target.platform.upper()}"
    if architecture.attention_dropout:
        return "has no attention dropout"
    if kernel == "splash":
        return f"needs heads of a multiple of 64, not {head_dim}" if head_dim % 64 else None
    if target.compute_capability is None or target.compute_capability < 8:
        return "needs a GPU by NVIDIA of compute capability 8.0 or higher"
    if dtype != "bfloat16":
        return f"does not compute in {dtype}"
    widest = 256 if target.compute_capability >= 9 else 128
    if head_dim % 8 or head_dim > widest:
        return f"needs heads of a multiple of 8 up to {widest}, not {head_dim}"
    if length > CUDNN_MAX_LENGTH:
        return f"needs a mask that is too large for rows of over {CUDNN_MAX_LENGTH} tokens"
    return None


@functools.cache
def find_failure(kernel: str, architecture: Architecture, dtype: str, length: int) -> str | None:
    """Test a kernel against the blockwise one on this process's device; return what went wrong, or None."""
    arrays, segments = _trial_inputs(architecture, dtype, length)
    names = ("output", "gradient by queries", "gradient by keys", "gradient by values")
    for window in dict.fromkeys(architecture.windows):
        expected = _run_kernel("blockwise", architecture.attention_scale, window, arrays, segments)
        try:
            results = _run_kernel(kernel, architecture.attention_scale, window, arrays, segments)
        except Exception as error:  # JAX, XLA, cuDNN and Mosaic each raise their own types
            return f"fails on this device ({_summarize_error(error)})"
        for name, result, reference in zip(names, results, expected, strict=True):
            difference = np.linalg.norm(result - reference) / np.linalg.norm(reference)
            if not difference <= TOLERANCE:
                return f"is wrong on this device (its {name} is off by {difference:.0%})"
    return None


@functools.cache
def _tracing_failure(architecture: Architecture, dtype: str) -> str | None:
    """Return why this JAX cannot trace cuDNN's kernel for an absent GPU, or None if it can."""
    function = _with_gradients(KERNELS["cudnn"], architecture.attention_scale, None)
    try:
        jax.eval_shape(function, *_trial_inputs(architecture, dtype, length=64))
    except Exception as error:
        return f"cannot be compiled without such a GPU ({_summarize_error(error)})"
    return None


def _summarize_error(error: Exception) -> str:
    """Summarize an exception as its type and the start of its first line."""
    first_line = str(error).strip().partition("\n")[0]
    return f"{type(error).__name__}: {first_line[:200]}"


def cudnn_time_ratio(architecture: Architecture, dtype: str, length: int) -> float:
    """Measure the time of cuDNN's forward and backward pass on this device, relative to the blockwise kernel.

    The timing is only reported and never selects a kernel, because all processes, and a resumed run, must take the same
    kernel.
    """
    inputs = jax.device_put(_trial_inputs(architecture, dtype, length))

    def seconds(kernel: str) -> float:
        function = _with_gradients(KERNELS[kernel], architecture.attention_scale, architecture.windows[0])
        return min(timeit.repeat(lambda: jax.block_until_ready(function(*inputs)), number=1, repeat=4))

    return seconds("cudnn") / seconds("blockwise_gpu")


def _trial_inputs(architecture: Architecture, dtype: str, length: int) -> tuple[list[np.ndarray], np.ndarray]:
    """Draw random queries, keys, values and output gradients, with segment ids, to test a kernel on."""
    rng = np.random.default_rng(0)
    key_heads = min(architecture.num_key_value_heads, 2)
    heads = key_heads * architecture.num_attention_heads // architecture.num_key_value_heads
    arrays = [
        rng.standard_normal((2, count, length, architecture.head_dim), np.float32).astype(jnp.dtype(dtype))
        for count in (heads, key_heads, key_heads, heads)
    ]
    # The first sequence is one document, and the second has two documents followed by padding.
    segments = np.ones((2, length), np.int32)
    segments[1, length // 3 :] = 2
    segments[1, length - length // 5 :] = 0
    return arrays, segments


def _run_kernel(
    kernel: str, scale: float, window: int | None, arrays: list[np.ndarray], segments: np.ndarray
) -> list[np.ndarray]:
    """Run an attention kernel, and return its output and input gradients as float32 numpy arrays."""
    function = _with_gradients(KERNELS[kernel], scale, window)
    with jax.transfer_guard("allow"):
        return [np.asarray(result, np.float32) for result in function(arrays, segments)]


def _with_gradients(kernel: Callable[..., jax.Array], scale: float, window: int | None) -> Callable[..., tuple]:
    """Return a jitted function that computes a kernel's output and the gradients of its inputs."""

    @jax.jit
    def function(arrays: list[jax.Array], segments: jax.Array) -> tuple[jax.Array, ...]:
        *inputs, output_grads = arrays
        outputs, pullback = jax.vjp(functools.partial(kernel, segments=segments, scale=scale, window=window), *inputs)
        return outputs, *pullback(output_grads)

    return function
