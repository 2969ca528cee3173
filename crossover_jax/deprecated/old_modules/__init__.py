"""Modules of version 0.1. This folder is on the package's path, so `forms.py` is imported as `crossover_jax.forms`."""
