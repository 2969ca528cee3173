"""The paper's configs, the studies and their results. The trainer is `crossover_jax.trainer`."""

from crossover_jax.deprecated import modules

modules.install()  # `experiments.train` and the other paths that the trainer's modules were released under
