"""Image classification on a user's own data: `crossover-jax train --model=... --data=photos`."""

# ruff: noqa: F401  # imported for callers

from crossover_jax.finetuning.tasks.images.prediction import classify
