"""The earlier name of `definitions.py`."""

from crossover_jax.trainer.core.definitions import AlgorithmDefinition as Recipe  # noqa: F401
