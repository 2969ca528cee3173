"""The modules that users import from `crossover_jax.trainer.tasks`, which is their only name."""
