"""Predicts how many more steps than AllReduce an exchange needs for the same loss, from a study of a small decoder."""

import math
from collections.abc import Sequence

import numpy as np

from crossover_jax.costs.description import Exchange
from crossover_jax.costs.exact_means import Shape, default_rank

WORKERS = (8, 32)
# Percent of extra steps with so many `WORKERS`, by the stream or period. `experiments/studies/slow_links.py` prints it.
EXTRA_STEPS = {
    "gossip": {1: (7, 8), 2: (7, 8), 4: (9, 11), 16: (27, 27)},
    "gossip at half the rank": {4: (11, 19)},
    "pure gossip": {1: (18, 39), 4: (30, 93), 16: (107, 529)},
    "DiLoCo": {5: (82, 116), 20: (97, 241)},
}


def predict_steps(exchange: Exchange, shapes: Sequence[Shape]) -> float:
    """Predict the steps to a given loss, over those of AllReduce, for a model with leaves of these `shapes`.

    Outer steps by gossip count as DiLoCo, and blocking gossip as overlapped, since the study has only the latter forms.

    >>> predict_steps(Exchange("allreduce", 8, "int8"), [(64, 64)])
    1.0
    """
    n, stream = exchange.num_workers, exchange.stream
    if exchange.kind == "allreduce":
        return 1.0
    if exchange.kind != "gossip":
        return 1 + _look_up("DiLoCo", exchange.every, n)
    full, pure = _look_up("gossip", stream, n), _look_up("pure gossip", stream, n)
    if exchange.rank == 0:  # without the low-rank mean, what a stream adds grew in proportion to the workers
        of_stream = (pure - _look_up("pure gossip", 1, n)) * min(1, n / WORKERS[0])
        return 1 + _look_up("gossip" if exchange.shares_moment else "pure gossip", 1, n) + of_stream
    half = full + _look_up("gossip at half the rank", 4, n) - _look_up("gossip", 4, n)
    usual_rank = default_rank(shapes, n)
    share = exchange.rank / usual_rank if exchange.rank and usual_rank else 1
    return 1 + float(np.interp(share, (0, 0.5, 1), (pure, half, full)))


def describe_extra_steps(steps: float) -> str:
    """Put a result of `predict_steps` into a sentence."""
    amount = f"about {100 * steps - 100:.0f} % more steps than" if steps >= 1.005 else "about as many steps as"
    return f"Expect {amount} AllReduce for the same loss, by a study of a small decoder with AdamW: docs/algorithms.md."


def _look_up(method: str, period: int, num_workers: int) -> float:
    """Return a method's share of extra steps, interpolated linearly in the workers and in the period's logarithm.

    Beyond the study, it grows in proportion to the workers, and along the line through the two longest periods.
    """
    table = EXTRA_STEPS[method]
    x, xs = math.log(period), [math.log(each) for each in table]
    ys = [float(np.interp(num_workers, WORKERS, percents)) for percents in table.values()]
    beyond = (ys[-1] - ys[-2]) * (x - xs[-1]) / (xs[-1] - xs[-2]) if x > xs[-1] else 0
    return (float(np.interp(x, xs, ys)) + beyond) * max(1, num_workers / WORKERS[-1]) / 100
