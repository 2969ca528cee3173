"""Keeps the config keys and file formats of earlier releases working for the trainer."""

from crossover_jax._base.checks import warn_caller as warn  # noqa: F401  # for the files here
