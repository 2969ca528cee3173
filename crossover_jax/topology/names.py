"""Looks up a topology by its name or its file, for `describe` and the trainer."""

import difflib
import inspect
import os
from collections.abc import Callable

from crossover_jax.topology import files
from crossover_jax.topology.graphs import base, complete, exponential, hypercube, ring, star, torus
from crossover_jax.topology.pool import Pool
from crossover_jax.topology.random import advised_pool_size, balanced, derangements, latin, pull, symmetric

DETERMINISTIC = (base, complete, exponential, hypercube, ring, star, torus)  # deterministic
RANDOM = (balanced, derangements, latin, pull, symmetric)  # random
TOPOLOGIES: dict[str, Callable[..., Pool]] = dict(sorted((make.__name__, make) for make in DETERMINISTIC + RANDOM))


def option_names(name: str) -> list[str]:
    """Return the arguments of a topology besides the number of workers.

    Raises `ValueError` unless it is a name or a file.
    """
    if name in TOPOLOGIES:
        return list(inspect.signature(TOPOLOGIES[name]).parameters)[1:]
    if "." in name or os.sep in name or os.path.isfile(name):
        return []
    near = difflib.get_close_matches(name, TOPOLOGIES, n=1, cutoff=0.4)
    advice = f"did you mean {near[0]!r}?" if near else f"choose from {', '.join(TOPOLOGIES)}."
    raise ValueError(f"{name!r} is not a topology; {advice}")


def summarize_file(name: str, num_workers: int) -> str | None:
    """Describe how the graph file `name` is read, or return None if `name` is a built-in topology."""
    return None if name in TOPOLOGIES else files.read_with_summary(name, num_workers)[1]


def pool_of(name: str, num_workers: int, **options: int) -> Pool:
    """Build a topology from its name or its file, passing on those `options` that it takes.

    >>> pool_of("exponential", 9, peers=2).num_rounds
    2
    """
    accepted = option_names(name)
    if name not in TOPOLOGIES:
        return files.read(name, num_workers)
    options = {"pool_size": advised_pool_size(num_workers), "slices": 1} | options
    return TOPOLOGIES[name](num_workers, **{option: value for option, value in options.items() if option in accepted})
