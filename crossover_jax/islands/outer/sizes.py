"""Limits on the memory that an island's first host uses to buffer DiLoCo's messages.

A part is the slice of the model that one island averages, and a mean is one encoded outer step of it. The backlog is
the updates that the devices have not applied yet.
"""

from typing import NamedTuple

from crossover_jax.islands.outer.arithmetic import Arithmetic
from crossover_jax.islands.outer.segments import Segmentation

MOST_MEANS = 8  # the most past means that are kept of each part, for islands that have missed them
LEAST_BYTES = 1 << 26  # the least capacity of the backlog, and the least budget for copies for peers in a step
STEPS_PER_COPY = 64  # about the number of steps in which a large model is copied for a peer


class Sizes(NamedTuple):
    message_bytes: int  # one part's encoded pseudo-gradient or mean
    values_bytes: int  # a full copy of one part's outer state
    parts_per_step: int  # the most parts that the training loop copies for peers in one step
    num_means: int  # the past means that are kept of each part
    backlog_bytes: int  # the capacity of all parts' backlogs together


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
