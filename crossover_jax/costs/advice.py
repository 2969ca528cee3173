"""Defines a recommended exchange with its predicted costs, and writes the call that builds it."""

import dataclasses
from typing import NamedTuple

from crossover_jax.costs.description import Exchange, default_gossip
from crossover_jax.costs.transfers import BYTES


class Advice(NamedTuple):
    """A recommended exchange, with what it is predicted to cost."""

    exchange: Exchange
    take: str  # the call that builds it in a loop of your own
    step: float  # seconds
    sent: float  # bytes per worker and step
    reason: str
    steps: float = 1.0  # to the same loss, over AllReduce's
    candidates: tuple["Advice", ...] = ()  # from which it was chosen


def format_call(exchange: Exchange, *, optimizer: str) -> str:
    """Write the library's shortest call that builds an exchange, from the optimizer `opt` or the learning rate `lr`.

    >>> format_call(default_gossip(16, overlap=False), optimizer="adamw")
    'crossover_adamw(lr, overlap=False)'
    >>> format_call(default_gossip(4), optimizer="muon"), format_call(default_gossip(4), optimizer="sgd")
    ('crossover_muon(lr)', 'with_crossover(opt)')
    >>> format_call(Exchange("gossip", 4, "int4", stream=4), optimizer="sgd")
    'advised(opt, plan.Exchange("gossip", 4, wire="int4", stream=4))'
    """
    n = exchange.num_workers
    if exchange.kind == "allreduce":
        return "allreduce_sgd(opt)" if exchange.wire == "float32" else f'allreduce_sgd(opt, wire="{exchange.wire}")'
    if exchange.kind == "diloco":
        return f"diloco(opt, every={exchange.every}{', stream=True' * (exchange.stream > 1)})"
    for rank in (None, exchange.rank):
        if exchange == default_gossip(n, overlap=exchange.overlap, stream=exchange.stream, rank=rank):
            options = ", overlap=False" * (not exchange.overlap) + f", stream={exchange.stream}" * (exchange.stream > 1)
            options += f", rank={rank}" * (rank is not None)
            return f"with_crossover(opt{options})" if optimizer == "sgd" else f"crossover_{optimizer}(lr{options})"
    inner = f"gossip_adamw(lr, {n}, b2=0.999)" if optimizer == "adamw" and exchange.kind == "gossip" else "opt"
    values = ((field, getattr(exchange, field.name)) for field in dataclasses.fields(exchange)[2:])
    options = "".join(f", {field.name}={value!r}" for field, value in values if value != field.default)
    return f"advised({inner}, plan.Exchange({exchange.kind!r}, {n}{options}))".replace("'", '"')


def sent_in_a_run(params: float, advice: Advice, steps: int, evaluations: int) -> dict[str, float]:
    """Predict the bytes that a worker sends in a whole training run, by purpose.

    Each evaluation averages the workers' models. The last one does so in float32, and under gossip the earlier ones
    send int8 deltas. The default gossip has no reference for those, and first takes a rough mean in int8. AllReduce
    needs no such average. `diloco` needs only the last, and only if it streams or the run ends between two outer steps.

    >>> sent_in_a_run(64, Advice(Exchange("gossip", 4, "int8"), "", 1.0, 65.0, ""), steps=10, evaluations=3)
    {'exchange': 650.0, 'evaluations': 195.0, 'last mean': 384.0}
    """
    exchange = advice.exchange
    values = 2 * (exchange.num_workers - 1) / exchange.num_workers * params  # that an all-reduce of the model sends
    steps_left = steps % exchange.every if exchange.stream == 1 else 0
    gossips = exchange.kind in ("gossip", "outer")
    ends_apart = gossips or steps_left > 0 or exchange.stream > 1
    estimate = BYTES["int8"]
    if exchange.reference == "following":
        estimate = BYTES["float32"] if exchange.wire in (None, "float32") else 2 * BYTES["int8"]
    return {
        "exchange": (steps - steps_left) * advice.sent,
        "evaluations": gossips * (evaluations - 1) * values * estimate,
        "last mean": ends_apart * values * BYTES["float32"],
    }
