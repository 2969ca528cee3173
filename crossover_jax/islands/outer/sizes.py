"""How much of the outer steps' messages an island's first host may hold."""

from typing import NamedTuple

from crossover_jax.islands.outer.arithmetic import Arithmetic
from crossover_jax.islands.outer.segments import Segmentation

MOST_MEANS = 8  # that are kept of each part, for islands that have missed them
LEAST_BYTES = 1 << 26  # of the backlog, and of the parts that are copied for peers in a step
STEPS_PER_COPY = 64  # of a large model, as a whole


class Sizes(NamedTuple):
    message_bytes: int
    values_bytes: int  # of a whole part
    parts_per_step: int  # that a loop copies for peers
    num_means: int  # that are kept of each part
    backlog_bytes: int  # of all parts


def compute_sizes(segmentation: Segmentation, arithmetic: Arithmetic, num_hosts: int) -> Sizes:
    """Compute the host's buffer limits. Kept means and the backlog may each take half of a host's share of a model."""
    num_parts = segmentation.every * segmentation.num_parts
    spare_bytes = segmentation.row_bytes // (2 * num_hosts)
    return Sizes(
        segmentation.message_bytes,
        arithmetic.values_bytes,
        parts_per_step=max(num_parts // STEPS_PER_COPY, LEAST_BYTES // arithmetic.values_bytes, 1),
        num_means=min(max(spare_bytes // segmentation.message_bytes, 1), MOST_MEANS),
        backlog_bytes=max(num_parts * spare_bytes, LEAST_BYTES),
    )
