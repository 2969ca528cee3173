"""Floors for the update of simulated workers: one array for all parameters, no leaves, and no check for NaN."""

import statistics
import time
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

WORKERS = 64
SEGMENTS = 8
BLOCKS = 38  # of 256 values in a segment, which makes about ResNet-8's 77,754 parameters
HOPS = 6
REPEATS = 100

State = tuple[jax.Array, jax.Array, jax.Array]  # parameters, momentum, step


def updates() -> dict[str, float]:
    """Processor seconds of SGD with momentum and one exchange, or three in int8."""
    seconds = {}
    for name, update in (("floor", _with_one_exchange), ("floor_in_int8", _with_three_in_int8)):
        values = np.random.default_rng(0).normal(size=(3, WORKERS, SEGMENTS, BLOCKS, 256))
        params, momentum, grads = (jnp.array(each, jnp.float32) for each in values)
        seconds[name] = seconds_per_call(jax.jit(update, donate_argnums=0), (params, momentum, jnp.int32(0)), grads)
    return seconds


def seconds_per_call(update: Callable, state: Any, grads: Any) -> float:
    """The median processor time of `state = update(state, grads)`."""
    seconds = []
    for _ in range(REPEATS):
        began = time.process_time()
        state = jax.block_until_ready(update(state, grads))
        seconds.append(time.process_time() - began)
    return statistics.median(seconds)


def _with_one_exchange(state: State, grads: jax.Array) -> State:
    params, momentum = _sgd(state, grads)
    return 0.5 * params + 0.5 * _of_peers(params, state[2]), momentum, state[2] + 1


def _with_three_in_int8(state: State, grads: jax.Array) -> State:
    params, momentum = _sgd(state, grads)
    for round_ in 3 * state[2] + jnp.arange(3):
        scales = jnp.abs(params).max(-1, keepdims=True) / 127 + 1e-30
        integers, scales = jax.lax.optimization_barrier((jnp.round(params / scales).astype(jnp.int8), scales))
        params += 0.5 * (_of_peers(integers, round_) * _of_peers(scales, round_) - integers * scales)
    return params, momentum, state[2] + 1


def _sgd(state: State, grads: jax.Array) -> tuple[jax.Array, jax.Array]:
    momentum = 0.9 * state[1] + grads
    return state[0] - 0.1 * momentum, momentum


def _of_peers(values: jax.Array, round_: jax.Array) -> jax.Array:
    """Each segment of another worker, along the exponential graph."""
    hops = 2 ** ((np.arange(HOPS)[:, None] + np.arange(SEGMENTS)) % HOPS)
    peers = (np.arange(WORKERS)[None, :, None] + hops[:, None]) % WORKERS
    return values[jnp.asarray(peers)[round_ % HOPS], np.arange(SEGMENTS)]
