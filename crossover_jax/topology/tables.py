"""Builds tables, which schedule the gossip round that each segment of the model takes at each step.

`table[t % period, s]` is the index, in the pool of P rounds, of the round that segment `s` takes at step `t`. An entry
of −1 means that the segment is not sent.

Tables are drawn with numpy, so they are the same on every host, in every JAX version and after every resume. Sizes
below 1 raise `ValueError`.
"""

import numpy as np
from jaxtyping import Int

from crossover_jax._base.checks import at_least

Table = Int[np.ndarray, "period segments"]


def shuffle(num_segments: int, pool_size: int, period: int = 1024, *, seed: int = 0) -> Table:
    """Build a table that assigns gossip rounds to segments at random, using every round equally often at each step.

    Rounds are equally likely in every segment; where `pool_size` does not divide `num_segments`, counts differ by one.

    >>> np.sort(shuffle(4, pool_size=2, period=2), axis=1)
    array([[0, 0, 1, 1],
           [0, 0, 1, 1]], dtype=int32)
    """
    at_least(1, num_segments=num_segments, pool_size=pool_size, period=period)
    rng = np.random.default_rng([seed, num_segments, pool_size])
    return _draw_balanced_rows(rng, period, num_segments, pool_size)


def rotate(num_segments: int, pool_size: int) -> Table:
    """Build a table in which segment `s` takes gossip round (s + t) mod P at step `t`.

    With one peer and 2^k workers, P steps of `exponential` or `base` average every segment exactly. A worker meets up
    to P others per step.

    >>> rotate(4, pool_size=3)
    array([[0, 1, 2, 0],
           [1, 2, 0, 1],
           [2, 0, 1, 2]], dtype=int32)
    """
    at_least(1, num_segments=num_segments, pool_size=pool_size)
    return ((np.arange(num_segments) + np.arange(pool_size)[:, None]) % pool_size).astype(np.int32)


def rotate_streamed(pool_size: int, every: int) -> Table:
    """Build a table that sends its segments at the steps of `stream`, each in the rounds that `rotate` gives it.

    >>> rotate_streamed(pool_size=2, every=2)
    array([[ 0, -1,  1, -1],
           [-1,  0, -1,  1],
           [ 1, -1,  0, -1],
           [-1,  1, -1,  0]], dtype=int32)
    """
    return np.kron(rotate(pool_size, pool_size) + 1, np.eye(every, dtype=np.int32)) - 1


def sample(num_segments: int, pool_size: int, period: int = 1024, *, seed: int = 0) -> Table:
    """Build a table in which each segment draws its gossip round independently at every step, as in Crossover-SGD.

    How often a step uses a round is random, so the rounds cannot be compiled to static channels.
    Reference: Yeo et al., Crossover-SGD, arXiv:2012.15198, Algorithm 1.

    >>> sample(3, pool_size=8, period=2).shape
    (2, 3)
    """
    at_least(1, num_segments=num_segments, pool_size=pool_size, period=period)
    rng = np.random.default_rng([seed, num_segments, pool_size])
    return rng.integers(pool_size, size=(period, num_segments), dtype=np.int32)


def cycle(num_segments: int, pool_size: int) -> Table:
    """Build a table in which all segments take round t mod P at step `t`, and so go to the same peers, as in SGP.

    >>> cycle(3, pool_size=2)
    array([[0, 0, 0],
           [1, 1, 1]], dtype=int32)
    """
    at_least(1, num_segments=num_segments, pool_size=pool_size)
    return np.repeat(np.arange(pool_size, dtype=np.int32)[:, None], num_segments, axis=1)


def stream(num_segments: int, pool_size: int, every: int, *, period: int = 1024, seed: int = 0) -> Table:
    """Build a table that sends segment `s` only at steps t ≡ s (mod `every`), in a random round as in `shuffle`.

    So every step sends 1/`every` of the model. `period` is rounded up to a multiple of `every`.

    >>> stream(4, pool_size=1, every=2, period=2)
    array([[ 0, -1,  0, -1],
           [-1,  0, -1,  0]], dtype=int32)
    """
    at_least(1, num_segments=num_segments, pool_size=pool_size, every=every, period=period)
    rng = np.random.default_rng([seed, num_segments, pool_size])
    # Round the period up. Otherwise segments would be sent at uneven intervals where the table wraps around.
    passes = -(-period // every)
    table = np.full((passes * every, num_segments), -1, np.int32)
    for phase in range(min(every, num_segments)):
        # Segments of one phase are sent together, so these must share the rounds evenly.
        num_sent = len(range(phase, num_segments, every))
        table[phase::every, phase::every] = _draw_balanced_rows(rng, passes, num_sent, pool_size)
    return table


def _draw_balanced_rows(rng: np.random.Generator, period: int, num_segments: int, pool_size: int) -> Table:
    """Draw random assignments of gossip rounds to segments, each using all rounds equally often, up to one."""
    # Concatenating random permutations of all rounds keeps their counts within one of each other.
    passes = -(-num_segments // pool_size)
    orders = rng.permuted(np.tile(np.arange(pool_size, dtype=np.int32), (period, passes, 1)), axis=-1)
    return rng.permuted(orders.reshape(period, -1)[:, :num_segments], axis=-1)
