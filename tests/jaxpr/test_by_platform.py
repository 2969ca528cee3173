"""`by_platform` under `vmap`, which also calls its rule for operands that are not mapped."""

import jax
import numpy as np

from crossover_jax._jaxpr.by_platform import by_platform


def double(x):
    return by_platform(x, default=lambda x: [2 * x], cpu=lambda x: [x + x])[0]


def test_operands_may_be_mapped_or_shared():
    x, y = np.arange(6.0).reshape(2, 3), np.arange(2.0)
    mapped = jax.vmap(lambda x, y: double(x) + double(y), in_axes=(1, None), axis_name="worker")
    np.testing.assert_array_equal(jax.jit(mapped)(x, y), 2 * x.T + 2 * y)
