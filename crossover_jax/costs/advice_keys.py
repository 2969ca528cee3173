"""Translates an `Exchange` into the trainer's config keys, which `plan` prints and `--link` sets."""

from typing import Any

from crossover_jax.costs.description import GOSSIP_WIRE, Exchange, default_peers


def name_algorithm(exchange: Exchange) -> str:
    """Return the trainer's name for an exchange."""
    return "crossover_overlap" if exchange.kind == "gossip" else exchange.kind


def translate_exchange(exchange: Exchange, algorithm: str) -> dict[str, Any]:
    """Return the config keys with which `algorithm` runs an exchange, or comes closest to it.

    >>> translate_exchange(Exchange("outer", 8, "int8", every=9, reference="initial"), "outer")
    {'outer.every': 9, 'outer.wire': 'int8', 'relative': True}
    """
    wire = None if exchange.wire == "float32" else exchange.wire
    options: dict[str, Any] = {}
    if algorithm == "allreduce":
        options = {key: value for key, value in (("wire", wire), ("overlap", exchange.overlap)) if value}
    elif algorithm == "crossover_overlap":
        peers = 1 if exchange.shares_moment else default_peers(exchange.num_workers)
        usual = {"peers": peers, "wire": GOSSIP_WIRE, "stream": 1}
        options = {key: getattr(exchange, key) for key in usual if getattr(exchange, key) != usual[key]}
    elif algorithm == "diloco":
        options = {"every": exchange.every, "stream": exchange.stream > 1}
    elif algorithm == exchange.kind == "outer":
        options = {"every": exchange.every, "wire": wire}
    elif algorithm == "crossover":  # set `rounds` even to its default, since the config `lm` has another
        options = {"wire": wire, "rounds": 1 if exchange.overlap else exchange.peers, "stream": exchange.stream}
        if exchange.overlap:
            options |= {"during": True, "peers": exchange.peers, "ahead": True}
    keys = {f"{algorithm}.{key}": value for key, value in options.items()}
    if algorithm == "crossover_overlap" and not exchange.overlap:
        keys["overlap"] = False
    if algorithm in ("crossover", "crossover_overlap") and (exchange.rank or not exchange.shares_moment):
        keys["mean_rank"] = exchange.rank
    # In other gossip, the trainer sends deltas from the initial weights whenever it fine-tunes.
    if exchange.reference == "initial" and (exchange.stream > 1 or exchange.kind == "outer"):
        keys["relative"] = True
    return keys


def format_flags(exchange: Exchange) -> str:
    """Return the flags by which `train` runs an exchange, also where a shipped config has another."""
    algorithm = name_algorithm(exchange)
    keys = translate_exchange(exchange, algorithm)
    return " ".join([f"--algorithm={algorithm}", *(f"--config.{key}={value}" for key, value in keys.items())])
