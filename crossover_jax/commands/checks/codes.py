"""Checks that DiLoCo's two-bit messages arrive unchanged.

A code is the two bits to which a value is quantized. The training check must tolerate codes that rounding flips, but
this check detects a single corrupted code.
"""

import jax
import numpy as np

from crossover_jax.commands.checks import hosts
from crossover_jax.commands.checks.outcome import REPORT_IT, Outcome
from crossover_jax.exchange.quantized_allreduce import Owners
from crossover_jax.exchange.wire import Wire
from crossover_jax.workers.mesh import Workers, axis_sizes
from crossover_jax.workers.state import split
from crossover_jax.workers.step import per_worker

SIZE = 4096  # elements in each worker's random vector
TOLERANCE = 0.05  # the tolerance for a sum of standard normal values, whose quantization levels are at least 0.9 apart


def mean_and_error(change: jax.Array) -> tuple[jax.Array, ...]:
    """Average `change` over the workers in two bits, and return the mean and this worker's quantization error."""
    owners = Owners(("worker",), Wire("int2"))
    error, _, _ = owners.scatter(change, None)
    return owners.gather(error)


def check(workers: Workers) -> Outcome:
    """Check that no two-bit value is corrupted while the workers average random vectors.

    However a device rounds, n × mean + the sum of the quantization errors equals the sum of the inputs. Only a code
    that is corrupted in transit breaks this identity.
    """
    (n,) = axis_sizes(workers, "worker")
    changes = np.random.default_rng(0).standard_normal((n, SIZE), np.float32)
    means, errors = hosts.on_host(per_worker(mean_and_error, workers, donate=False)(split(changes.ravel(), workers)))
    is_wrong = ~(np.abs(n * means - (changes - errors).sum(0, dtype=np.float64)) <= TOLERANCE)
    if not is_wrong.any():
        return Outcome("ok", f"{changes.size:,} arrive as they were sent")
    worker = is_wrong.sum(1).argmax()
    cause = f"{is_wrong[worker].sum():,} of {SIZE:,} means at worker {worker} are not those of the codes that were sent"
    return Outcome("FAILED", f"wrong at {is_wrong.any(1).sum()} of {n} workers", f"{cause}: {REPORT_IT}")
