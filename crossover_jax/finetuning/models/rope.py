"""Reads the settings of rotary position embeddings (RoPE) from a config.json, and applies the rotation.

References: Su et al., RoFormer, arXiv:2104.09864; Peng et al., YaRN, arXiv:2309.00071, section 3.
"""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from crossover_jax.finetuning.models.fields import Fields

KINDS = ("default", "linear", "llama3", "yarn")


class Rope(NamedTuple):
    frequencies: tuple[float, ...]  # radians per position, of each pair of a head's features
    amplitude: float  # multiplies queries and keys


def read(config: Fields, head_dim: int, max_positions: int) -> Rope:
    """Read the rotary embedding's frequencies and amplitude from a config.json.

    They come from `rope_theta` and `rope_scaling`, or from `rope_parameters`, with the precedence of transformers.
    """
    config.skip(("rope_scaling", "rope_parameters"))
    name = "rope_scaling" if config.get("rope_scaling") else "rope_parameters"
    parameters = config.nested(name)
    config.require("partial_rotary_factor", 1.0)
    parameters.require("partial_rotary_factor", 1.0)

    theta = parameters.positive("rope_theta", config.positive("rope_theta", 10_000.0))
    kind = parameters.choice("rope_type" if parameters.get("rope_type") else "type", KINDS, "default")
    parameters.skip(("type",))
    original = parameters.integer("original_max_position_embeddings", max_positions)
    original = config.integer("original_max_position_embeddings", original)

    frequencies = theta ** (-np.arange(0, head_dim, 2) / head_dim)
    amplitude = 1.0
    if kind != "default":
        factor = parameters.positive("factor", max_positions / original if kind == "yarn" else None)
        kept = np.zeros_like(frequencies)  # per frequency, 1 leaves it unchanged and 0 divides it by `factor`
        if kind == "llama3":
            kept = _kept_by_llama3(parameters, frequencies, original)
        if kind == "yarn":
            kept = _kept_by_yarn(parameters, theta, head_dim, original)
            amplitude = _amplitude_of_yarn(parameters, factor)
        frequencies = frequencies * (kept + (1 - kept) / factor)
    parameters.refuse_unread(f"use a model without it, or with rope_type {kind!r} alone")
    return Rope(tuple(frequencies.tolist()), amplitude)


def _kept_by_llama3(parameters: Fields, frequencies: np.ndarray, original: int) -> np.ndarray:
    """Return the share of each frequency that Llama 3's RoPE scaling leaves unscaled."""
    low = parameters.positive("low_freq_factor")
    high = parameters.positive("high_freq_factor")
    if high <= low:
        parameters.refuse("high_freq_factor", f"above low_freq_factor = {low}")
    turns = original * frequencies / (2 * math.pi)
    return np.clip((turns - low) / (high - low), 0, 1)


def _kept_by_yarn(parameters: Fields, theta: float, head_dim: int, original: int) -> np.ndarray:
    """Return the share of each frequency that YaRN leaves unscaled."""

    def pair_with(turns: float) -> float:
        """Return the fractional index of the feature pair that rotates `turns` times in the original context."""
        return head_dim * math.log(original / (turns * 2 * math.pi)) / (2 * math.log(theta))

    if theta <= 1:
        parameters.refuse("rope_theta", "above 1")
    first = pair_with(parameters.positive("beta_fast", 32))
    last = pair_with(parameters.positive("beta_slow", 1))
    if parameters.switch("truncate", True):
        first = math.floor(first)
        last = math.ceil(last)
    first = max(first, 0)
    last = min(last, head_dim - 1)
    return 1 - np.clip((np.arange(head_dim // 2) - first) / (last - first or 0.001), 0, 1)


def _amplitude_of_yarn(parameters: Fields, factor: float) -> float:
    """Return the factor by which YaRN multiplies queries and keys."""

    def amplitude(slope: float) -> float:
        return 1 + 0.1 * slope * math.log(max(factor, 1))

    default = amplitude(1)
    if all([parameters.get("mscale"), parameters.get("mscale_all_dim")]):
        default = amplitude(parameters.positive("mscale")) / amplitude(parameters.positive("mscale_all_dim"))
    return parameters.positive("attention_factor", default)


def rotation(rope: Rope, positions: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Compute RoPE's cosines and sines `[rows, 1, sequence, head_dim / 2]` for `positions` `[rows, sequence]`."""
    frequencies = np.asarray(rope.frequencies, np.float32).reshape(1, 1, 1, -1)
    angles = positions[:, None, :, None].astype(jnp.float32) * frequencies
    return rope.amplitude * jnp.cos(angles), rope.amplitude * jnp.sin(angles)


def rotate(x: jax.Array, cos: jax.Array, sin: jax.Array) -> jax.Array:
    """Rotate the feature pairs (i, i + head_dim / 2) of `x` `[rows, heads, sequence, head_dim]`, in float32."""
    first, second = jnp.split(x.astype(jnp.float32), 2, axis=-1)
    return jnp.concatenate([first * cos - second * sin, second * cos + first * sin], -1).astype(x.dtype)
