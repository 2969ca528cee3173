"""`crossover_jax.doctor` up to version 0.5: today `crossover_jax.commands.device_checks`."""

import sys

from crossover_jax.commands import device_checks

sys.modules[__name__] = device_checks
