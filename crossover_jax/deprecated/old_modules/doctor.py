"""Makes `crossover_jax.doctor`, the path up to version 0.5, an alias of `crossover_jax.commands.device_checks`."""

import sys

from crossover_jax.commands import device_checks

sys.modules[__name__] = device_checks
