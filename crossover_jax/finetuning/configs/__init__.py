"""The presets of runs on --data. Like the core's, they are imported from `crossover_jax.trainer.configs`."""
