"""Describes a recommended algorithm: its settings, the code that builds it, and the bytes that it sends."""

from typing import NamedTuple

from crossover_jax.costs.exact_means import assume_shapes, default_rank, low_rank_bytes, renewal_bytes
from crossover_jax.costs.transfers import ALL_BYTES, BYTES, INT2_BYTES
from crossover_jax.topology.dense import needs_all_pairs

# Appended to the recommended code, because `allreduce_sgd` does not overlap in a user's own loop.
TRAINER_OVERLAPS = "  # overlapped by the trainer"


class _AdviceFields(NamedTuple):
    take: str  # the Python expression that builds the algorithm
    gossiping: int  # the number of workers that gossip; 1 means AllReduce
    members: int  # the workers that average their gradients within each gossiping group
    wire: str  # the number format of messages
    step: float  # the predicted step time in seconds
    reason: str


class Advice(_AdviceFields):
    """A recommended algorithm, with its predicted step time and the reason.

    Users unpack this tuple into six fields, so further settings are attributes and not fields.
    """

    rounds: int  # exchanges per step
    stream: int  # each step sends 1/stream of the model
    every: int | None  # inner steps per outer step; None without outer steps
    overlaps: bool  # whether messages travel during the gradient, not after the update
    is_diloco: bool  # whether outer steps take the mean of all workers, and do not gossip
    peers: int  # the number of workers that get each segment at once
    ahead: bool  # whether messages carry a prediction of the update
    rank: int | None  # of the low-rank mean after the gossip; 0: there is none; None: `plan.default_rank`
    measures: bool  # whether the link allows the all-reduce of `gossip_adamw`

    @classmethod
    def of(
        cls,
        gossiping: int,
        wire: str,
        step: float,
        reason: str,
        *,
        members: int = 1,
        rounds: int = 1,
        stream: int = 1,
        every: int | None = None,
        overlaps: bool = False,
        is_diloco: bool = False,
        peers: int = 1,
        ahead: bool = False,
        rank: int | None = 0,
        measures: bool = False,
    ) -> "Advice":
        """Build an `Advice` from an algorithm's settings, and generate the Python code that makes that algorithm.

        >>> Advice.of(8, "int4", step=1.0, reason="", stream=4).take
        'mix_after(opt, crossover(8, wire="int4", stream=4))'
        """
        messages = f'wire="{wire}"' + (f", stream={stream}" if stream > 1 else "")
        all_pairs = ", all_pairs=True" if overlaps and needs_all_pairs(gossiping) else ""
        mix = f"crossover({gossiping}, {messages}{all_pairs})"
        if gossiping == 1:  # AllReduce
            take = "allreduce_sgd(opt)" if wire == "float32" else f'allreduce_sgd(opt, wire="{wire}")'
            if overlaps:
                take += TRAINER_OVERLAPS
        elif ahead:
            take = f"crossover_sgd(opt, {gossiping}, peers={peers}, {messages}, overlap=True)"
        elif is_diloco:
            take = f"diloco(opt, every={every}{', stream=True' if stream > 1 else ''})"
        elif every is not None:
            take = f"outer(opt, outer_opt, {mix}, every={every})"
        elif overlaps or stream > 1:
            take = f"{'mix_during' if overlaps else 'mix_after'}(opt, {mix})"
        else:
            take = f"mix_after(opt, multi_gossip({gossiping}, rounds={rounds}, {messages}))"
        if rank != 0:
            take = f"with_low_rank_mean({take}{'' if rank is None else f', rank={rank}'})"
        advice = cls(take, gossiping, members, wire, step, reason)
        vars(advice).update(
            rounds=rounds, stream=stream, every=every, overlaps=overlaps, is_diloco=is_diloco, peers=peers, ahead=ahead
        )
        vars(advice).update(rank=rank, measures=measures)
        return advice


def sent_in_a_run(params: float, workers: int, advice: Advice, steps: int, evaluations: int) -> dict[str, float]:
    """Predict the bytes that a worker sends in a whole training run, by purpose.

    Each evaluation averages the workers' models. The last one does so in float32. If gossip is quantized, the earlier
    ones send int8 deltas. AllReduce needs no such average. `diloco` needs only the last, and only if it streams or the
    run ends between two outer steps.

    >>> sent_in_a_run(100, 4, Advice.of(4, "float32", step=1.0, reason=""), steps=10, evaluations=3)
    {'exchange': 4000.0, 'evaluations': 1200.0, 'last mean': 600.0}
    """
    group_size = workers if advice.gossiping == 1 else advice.gossiping
    allreduce_values = 2 * (group_size - 1) / group_size * params
    if advice.is_diloco:
        num_means, steps_left = divmod(steps, advice.every or 1)
        last_mean = allreduce_values * BYTES["float32"] if steps_left or advice.stream > 1 else 0.0
        if advice.stream > 1:
            num_means = steps / advice.stream
        return {"exchange": num_means * allreduce_values * INT2_BYTES, "evaluations": 0.0, "last mean": last_mean}
    if advice.gossiping == 1:  # AllReduce
        return {"exchange": steps * allreduce_values * BYTES[advice.wire], "evaluations": 0.0, "last mean": 0.0}
    models = advice.rounds * advice.peers / advice.stream
    exchange = steps // (advice.every or 1) * models * ALL_BYTES[advice.wire] * params
    if advice.rank != 0:
        shapes = assume_shapes(params)
        rank = default_rank(shapes, group_size) if advice.rank is None else advice.rank
        exchange += steps * allreduce_values / params * low_rank_bytes(shapes, rank)
    if advice.rank != 0 or advice.measures:
        exchange += steps * allreduce_values / params * renewal_bytes(assume_shapes(params))
    bytes_per_evaluation = allreduce_values * BYTES["float32" if advice.wire == "float32" else "int8"]
    return {
        "exchange": exchange,
        "evaluations": (evaluations - 1) * bytes_per_evaluation,
        "last mean": allreduce_values * BYTES["float32"],
    }
