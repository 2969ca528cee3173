"""Translates a recommended algorithm into the trainer's config keys, which `plan` prints and `--link` sets."""

from typing import Any

from crossover_jax.costs.plan import GOSSIP_WIRE, MULTI_GOSSIP_ROUNDS, Advice, default_peers


def name_algorithm(advice: Advice) -> str:
    """Return the trainer's name for the advised algorithm."""
    if advice.gossiping == 1:  # no gossip: all workers form one group
        return "allreduce"
    if advice.is_diloco:
        return "diloco"
    if advice.every is not None:
        return "outer"
    if advice.ahead:
        return "crossover_overlap"
    return "crossover" if advice.overlaps or advice.stream > 1 else "multi_gossip"


def translate_advice(advice: Advice, algorithm: str) -> dict[str, Any]:
    """Return the config keys with which `algorithm` runs the advice, or comes closest to it.

    >>> translate_advice(Advice.of(8, "int8", step=1.0, reason="", every=9), "outer")
    {'outer.every': 9, 'outer.wire': 'int8', 'differences': True}
    """
    wire = None if advice.wire == "float32" else advice.wire
    options: dict[str, Any] = {}
    if algorithm == "allreduce":
        if wire is not None:
            options["wire"] = wire
        if advice.overlaps:
            options["overlap"] = True
    elif algorithm == "crossover_overlap":
        usual = {"peers": 1 if advice.measures else default_peers(advice.gossiping), "wire": GOSSIP_WIRE, "stream": 1}
        options = {key: getattr(advice, key) for key in usual if getattr(advice, key) != usual[key]}
    elif algorithm == "multi_gossip" and advice.rounds != MULTI_GOSSIP_ROUNDS:
        options = {"rounds": advice.rounds}
    elif algorithm == "diloco":
        options = {"every": advice.every, "stream": advice.stream > 1}
    elif algorithm == "outer" and advice.every is not None:
        options = {"every": advice.every, "wire": wire}
    elif algorithm == "crossover":  # set `rounds` even to its default, since the config `lm` has another
        options = {"wire": wire, "rounds": advice.rounds, "stream": advice.stream}
        if advice.overlaps:
            options |= {"during": True, "peers": advice.peers, "ahead": advice.ahead}
    keys = {f"{algorithm}.{key}": value for key, value in options.items()}
    if algorithm in ("crossover", "crossover_overlap", "multi_gossip") and (advice.rank or not advice.measures):
        keys["mean_rank"] = advice.rank
    # Send weight deltas: int4 is too coarse for whole weights, and exact averages for evaluation would dominate the
    # traffic of so small an exchange.
    if (advice.stream > 1 or advice.every is not None) and not advice.is_diloco:
        keys["differences"] = True
    return keys


def format_flags(advice: Advice) -> str:
    """Return the flags by which `train` runs the advice, also where a shipped config has another exchange."""
    algorithm = name_algorithm(advice)
    keys = translate_advice(advice, algorithm)
    flags = [f"--algorithm={algorithm}", *(f"--config.{key}={value}" for key, value in keys.items())]
    if advice.is_diloco:
        flags.append("--optimizer=muon")
    return " ".join(flags)
