"""Implements `--algorithm=gossip`, which exchanges whole models along a built-in graph or one read from a file."""

from collections.abc import Iterator
from typing import Any

import numpy as np
import optax

import crossover_jax as cj
from crossover_jax import topology
from crossover_jax.exchange.failures import lossy_gossip
from crossover_jax.topology.names import RANDOM, TOPOLOGIES, option_names, pool_of, summarize_file
from crossover_jax.trainer.configs.keys import Plan

PyTree = Any
NAME = "gossip"


def graph_gossip(
    optimizer: optax.GradientTransformation, num_workers: int, params: PyTree, specs: PyTree, **keys: Any
) -> cj.Algorithm:
    """Build the algorithm that gossips the whole model along the graph of `config.gossip.topology`."""
    del params
    pool = _load_topology(keys["topology"], num_workers, keys["seed"])
    table = _schedule_rounds(keys["topology"], pool, keys["seed"])
    if keys["drop"]:
        mix = lossy_gossip(pool, keys["drop"], table, seed=keys["seed"], specs=specs, wire=keys["wire"])
    else:
        mix = cj.gossip(pool, cj.whole(), table, specs=specs, wire=keys["wire"])
    return (cj.mix_during if keys["during"] else cj.mix_after)(optimizer, mix)


def check_topology(config: Plan) -> None:
    """Raise `ValueError` unless `config.gossip.topology` names a built-in graph or looks like a file name."""
    if config.algorithm == NAME:
        option_names(config.gossip.topology)


def messages_per_step(config: Plan) -> np.ndarray:
    """Return how many models each worker sends in a step, on average."""
    keys = config.gossip
    pool = _load_topology(keys.topology, config.num_workers, keys.seed)
    # A permutation runs if any worker has a non-zero weight for it. All workers then send, even with weight zero.
    is_sent = pool.share[:, 1:].any(-1, keepdims=True) & (pool.receive_from != np.arange(pool.num_workers))
    return is_sent.sum(1)[_schedule_rounds(keys.topology, pool, keys.seed)[:, 0]].mean(0)


def busiest_bytes(config: Plan, mean_bytes: float) -> dict[str, float]:
    """Return the most bytes that any worker sends per step, as a metrics dict; {} except for gossip on a graph."""
    if config.algorithm != NAME or not mean_bytes:
        return {}
    messages = messages_per_step(config)
    return {"busiest_wire_bytes_per_step": float(mean_bytes * messages.max() / messages.mean())}


def describe_graph(config: Plan) -> Iterator[str]:
    """Yield log lines about the gossip graph and its traffic, for the start of a run."""
    if config.algorithm != NAME or config.num_workers == 1:
        return
    name, messages = config.gossip.topology, messages_per_step(config)
    if summary := summarize_file(name, config.num_workers):
        yield f"topology {name}: {summary}"
    yield f"topology {name}: models sent per step, mean {messages.mean():.3g}, busiest worker {messages.max():.3g}"
    if not _load_topology(name, config.num_workers, config.gossip.seed).keeps_mass:
        yield f"WARNING: the weights of {name} lose the workers' mean: their columns do not sum to 1."


def _load_topology(name: str, num_workers: int, seed: int) -> topology.Pool:
    """Build or read the named topology, and check that the rows of its mixing matrices sum to 1."""
    pool = pool_of(name, num_workers, seed=seed)
    if not pool.keeps_agreement:
        sums = pool.share.sum(1)
        p, i = np.unravel_index(np.abs(sums - 1).argmax(), sums.shape)
        raise ValueError(
            f"in {name}, each row must sum to 1, got {sums[p, i]:.6g} for row {i}: weights of which only the columns "
            "sum to 1 need push-sum, `sgp(optimizer, n, pool=topology.read(FILE, n))`, in --algorithm=FILE:FUNCTION."
        )
    return pool


def _schedule_rounds(name: str, pool: topology.Pool, seed: int) -> np.ndarray:
    """Return which round of the topology each step takes: shuffled for random topologies, and otherwise in turn."""
    if TOPOLOGIES.get(name) in RANDOM:
        return topology.shuffle(1, pool.num_rounds, seed=seed)
    return topology.cycle(1, pool.num_rounds)
