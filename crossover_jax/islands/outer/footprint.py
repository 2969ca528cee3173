"""Predicts the memory use and the message sizes of DiLoCo on an island, from shapes alone.

The model is split into `every` segments, one of which is sent at each step, and each segment into parts.
"""

import math
from collections.abc import Sequence

import jax

from crossover_jax._base.leaves import PyTree
from crossover_jax.islands.outer import offload
from crossover_jax.islands.outer.arithmetic import Arithmetic
from crossover_jax.islands.outer.schedule import DELAYS_IN_A_PERIOD
from crossover_jax.islands.outer.segments import cached_segmentation
from crossover_jax.islands.outer.settings import Diloco
from crossover_jax.islands.outer.sizes import compute_sizes


class OuterFootprint:
    """DiLoCo's memory and message sizes for these leaves. Their shardings do not matter: parts are spread evenly."""

    def __init__(self, leaves: Sequence[jax.ShapeDtypeStruct], settings: Diloco, num_devices: int, num_hosts: int):
        self.settings = settings
        self.segmentation = segmentation = cached_segmentation(tuple(leaves), settings.every, settings.wire)
        arithmetic = Arithmetic(segmentation, settings)
        part, _ = jax.eval_shape(arithmetic.begin, segmentation.codec.vectors, None)
        parts_per_device = math.ceil(segmentation.num_parts / num_devices)
        num_parts = settings.every * segmentation.num_parts

        self.most_under_way = max(settings.every // DELAYS_IN_A_PERIOD, 1)  # segments in flight at once
        self.state_bytes_per_device = settings.every * parts_per_device * _num_bytes(part)
        self._sent_bytes_per_device = parts_per_device * _num_bytes([part.slow, part.error])  # of a segment
        self.message_bytes = segmentation.num_parts * segmentation.message_bytes  # of a segment

        sizes = compute_sizes(segmentation, arithmetic, num_hosts)
        self.means_bytes = num_parts * sizes.num_means * sizes.message_bytes + sizes.backlog_bytes  # on the first host
        self.fetched_bytes = num_parts * sizes.values_bytes  # the outer state that a newcomer downloads
        self.fetch_steps = math.ceil(num_parts / sizes.parts_per_step)  # the steps that a peer needs to copy it

    @property
    def working_bytes_per_device(self) -> int:
        """The bytes that are never offloaded: the state of the current segment, and the copies of those in flight."""
        return self._working_bytes(self.most_under_way + self.settings.delay)

    def is_offloaded(self, peak_bytes: float, pool_bytes: int) -> bool:
        """Predict whether the outer state is offloaded to the host, if training alone takes `peak_bytes` per device."""
        if self.settings.offload is not None:
            return self.settings.offload
        free_bytes = offload.USABLE_FRACTION * pool_bytes - peak_bytes - self._working_bytes(offload.OBSERVED_STEPS)
        return offload.HEADROOM * self.state_bytes_per_device > free_bytes

    def _working_bytes(self, num_sent: int) -> int:
        """Return the bytes per device of one segment's outer state plus `num_sent` segments in flight."""
        every = self.settings.every
        return self.state_bytes_per_device // every + min(num_sent, every) * self._sent_bytes_per_device


def _num_bytes(tree: PyTree) -> int:
    return sum(leaf.size * leaf.dtype.itemsize for leaf in jax.tree.leaves(tree))
