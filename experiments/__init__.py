"""The paper's configs, the studies and their results. The trainer is `crossover_jax.trainer`."""
