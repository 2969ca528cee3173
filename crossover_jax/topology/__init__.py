"""Gossip topologies, which say who receives from whom at each step. They use only numpy, and are equal on all hosts.

This package is built on the module `pool`. It imports only the argument checks of `_base`.
"""
# ruff: noqa: F401  # imported for callers

from crossover_jax.topology.dense import all_pairs
from crossover_jax.topology.files import read
from crossover_jax.topology.graphs import base, complete, exponential, hypercube, ring, star, strided, torus
from crossover_jax.topology.matrices import metropolis
from crossover_jax.topology.names import pool_of
from crossover_jax.topology.pool import Pool
from crossover_jax.topology.random import advised_pool_size, balanced, derangements, latin, pull, symmetric
from crossover_jax.topology.spectral import (
    Contraction,
    Messages,
    contraction,
    decay,
    effective_neighbors,
    ideal_contraction,
    messages,
    modes,
    product,
    rounds_until,
)
from crossover_jax.topology.tables import cycle, rotate, sample, shuffle, stream
