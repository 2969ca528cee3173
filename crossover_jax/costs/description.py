"""Defines `Exchange`, which says what workers send to each other, and counts its bytes.

The one call, `plan`, `--link` and the trainer all choose such a value, and `algorithms/building.py` builds it.
"""

import dataclasses
from collections.abc import Sequence
from typing import Literal

from crossover_jax.costs.exact_means import (
    FEWEST_FOR_MEAN,
    Shape,
    default_all_reduce_bytes,
    default_rank,
    low_rank_bytes,
    measurement_bytes,
)
from crossover_jax.costs.step_times import OVERLAP_PEERS
from crossover_jax.costs.transfers import ALL_BYTES, CODE_BYTES, INT2_BYTES

GOSSIP_WIRE = "int8"
KINDS = ("allreduce", "gossip", "outer", "diloco")
REFERENCES = (None, "initial", "following")


@dataclasses.dataclass(frozen=True)
class Exchange:
    """What workers send to each other, and when.

    Attributes:
      kind: AllReduce of gradients, gossip at every step, outer steps by gossip, or DiLoCo.
      num_workers: how many workers exchange.
      wire: the dtype of messages. None sends the parameters' own.
      overlap: whether messages travel while the gradient is computed.
      peers: how many workers get each segment in a step: at once with `overlap`, and otherwise in turn.
      stream: each step sends 1/stream of the model.
      every: inner steps per outer step.
      reference: messages carry weight deltas from the "initial" weights, or with None whole weights. "following" is the
        default gossip, whose messages are codes on a grid that follows the workers' disagreement.
      rank: of the low-rank mean. 0: there is none. None: `default_rank`.
      shares_moment: whether the optimizer may all-reduce Adam's statistics, and the norm for clipping.
    """

    kind: Literal["allreduce", "gossip", "outer", "diloco"]
    num_workers: int
    wire: str | None = None
    overlap: bool = False
    peers: int = 1
    stream: int = 1
    every: int = 1
    reference: Literal["initial", "following"] | None = None
    rank: int | None = 0
    shares_moment: bool = False

    def __post_init__(self) -> None:
        for name, choices in (("kind", KINDS), ("reference", REFERENCES)):
            if (value := getattr(self, name)) not in choices:
                raise ValueError(f"`{name}` must be one of {', '.join(map(repr, choices))}, got {value!r}.")


def default_peers(num_workers: int) -> int:
    """Return to how many peers pure gossip sends each segment in a step.

    Pure gossip has no exact mean beside it. With eight workers one peer reaches the loss of three. With 32 it costs 0.6
    to 1 % of the loss.

    >>> default_peers(8), default_peers(9)
    (1, 3)
    """
    return 1 if num_workers <= 8 else OVERLAP_PEERS


def default_gossip(
    num_workers: int, *, overlap: bool = True, stream: int = 1, rank: int | None = None, wire: str | None = GOSSIP_WIRE
) -> Exchange:
    """Return the gossip to take if the link is unknown: one peer with exact means, or for a `rank` of 0 pure gossip.

    It is that of `crossover_adamw`, of the trainer between processes, and the first that `recommend` considers. The
    options are those of `crossover_adamw`.

    >>> default, pure = default_gossip(16), default_gossip(16, rank=0)
    >>> (default.peers, default.reference), (pure.peers, pure.reference)
    ((1, 'following'), (3, 'initial'))
    """
    is_quantized = wire not in (None, "float32")
    gossip = Exchange("gossip", num_workers, wire, overlap, stream=stream)
    if rank == 0:
        reference = "initial" if is_quantized else None
        return dataclasses.replace(gossip, peers=default_peers(num_workers) if stream == 1 else 1, reference=reference)
    rank = 0 if rank is None and num_workers < FEWEST_FOR_MEAN else rank
    return dataclasses.replace(gossip, reference="following", rank=rank, shares_moment=True)


def list_exact_means(exchange: Exchange, shapes: Sequence[Shape], *, optimizer: str) -> list[float]:
    """List the bytes of the blocking all-reduces beside gossip: of the low-rank mean, and of the optimizer."""
    rank = default_rank(shapes, exchange.num_workers) if exchange.rank is None else exchange.rank
    if exchange.reference == "following":
        return [default_all_reduce_bytes(shapes, rank, exchange.num_workers, optimizer=optimizer)]
    sizes = 2 * [low_rank_bytes(shapes, rank) / 2] if rank else []
    return [*sizes, measurement_bytes(shapes)] if optimizer == "adamw" and exchange.shares_moment else sizes


def count_sent_bytes(exchange: Exchange, params: float, shapes: Sequence[Shape], *, optimizer: str) -> float:
    """Count the bytes that a worker sends in an average step.

    >>> count_sent_bytes(Exchange("allreduce", 4, "bfloat16"), 100, [(100,)], optimizer="adamw")
    300.0
    """
    ring = 2 * (exchange.num_workers - 1) / exchange.num_workers
    if exchange.kind == "diloco":
        return ring * INT2_BYTES * params / exchange.every
    if exchange.reference == "following":  # of an odd number of workers, one has no peer for each segment
        paired = 1 - exchange.num_workers % 2 / exchange.num_workers
        model = paired * CODE_BYTES[exchange.wire or "float32"] * params
    else:
        model = ALL_BYTES[exchange.wire or "float32"] * params
    if exchange.kind == "allreduce":
        return ring * model
    exact_means = list_exact_means(exchange, shapes, optimizer=optimizer)
    return exchange.peers * model / exchange.stream / exchange.every + ring * sum(exact_means)
