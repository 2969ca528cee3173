"""Measures the bandwidth and latency between a mesh's workers, by timing exchanges in which all send at once."""

import time

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax import topology
from crossover_jax.costs import plan
from crossover_jax.trainer import processes

SMALL_MESSAGES = 8
LARGE_MESSAGES = 2  # timed messages, after a warm-up that opens connections and grows their TCP windows


def message_bytes(num_params: int) -> int:
    """Return a realistic test message's size in bytes: 1/16 of the float32 model, clipped to 256 KiB–256 MiB."""
    return min(max(num_params // 4, 1 << 18), 1 << 28)


def probe_bytes(num_params: int) -> int:
    """Return how many bytes a worker sends to measure its link."""
    return (1 + LARGE_MESSAGES) * message_bytes(num_params)


def measure_link(mesh: Mesh, num_params: int) -> plan.Link:
    """Measure the bandwidth and latency of the slowest link in a ring of the workers.

    All processes must call this, and all get the same result.

    The latency is the time of a whole exchange of a few bytes, with the handshake of the library that sends it.
    """
    size = message_bytes(num_params)
    latency = _time_ring_exchange(mesh, 1, SMALL_MESSAGES)
    seconds = _time_ring_exchange(mesh, size, LARGE_MESSAGES)
    transfer = max(seconds - latency, seconds / 10)  # on a fast link the difference is noise
    return plan.Link(size / transfer, latency)


def slowest(seconds: float) -> float:
    """Return the maximum of a duration over all processes."""
    return float(processes.fetch(np.array([seconds], np.float32)).max())


def _time_ring_exchange(mesh: Mesh, num_bytes: int, repeats: int) -> float:
    """Return the mean seconds of an exchange in which each worker sends `num_bytes` to its neighbour."""
    num_workers = mesh.shape["worker"]
    num_devices = mesh.size // num_workers
    spec = P(tuple(name for name in mesh.axis_names if name != "worker"))
    mix = cj.gossip(topology.exponential(num_workers), cj.whole(), topology.cycle, specs=spec)
    exchange = cj.per_worker(lambda x: mix(x, 0), mesh, out_specs=spec)  # the first round is the shift by one
    shape = (num_devices, -(-num_bytes // (4 * num_devices)))
    message = jax.block_until_ready(exchange(cj.copies(lambda: jnp.ones(shape, jnp.float32), mesh, specs=spec)))
    processes.barrier()
    began = time.perf_counter()
    for _ in range(repeats):
        message = jax.block_until_ready(exchange(message))
    return slowest((time.perf_counter() - began) / repeats)
