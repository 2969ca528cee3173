"""Computes from shapes the device and host memory that an island needs beyond its training state.

An island either gossips or runs DiLoCo, in which case `IslandSizes.outer` is set. DiLoCo's outer state is its slow
weights φ and its outer momentum, and may be offloaded to host memory. Reference weights are those from which deltas are
computed: φ for DiLoCo, and the initial weights for gossip. `is_first` marks the island's first host, which performs the
final averaging.
"""

from typing import NamedTuple

import jax

from crossover_jax._base.leaves import travels, widened
from crossover_jax.exchange.wire import Wire
from crossover_jax.islands.island import BUFFER
from crossover_jax.islands.outer.footprint import OuterFootprint
from crossover_jax.islands.trainer.exchange import exchange_arguments
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.core.algorithms import quantized_wire, sends_deltas
from crossover_jax.trainer.core.program import Program
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.hardware.memory import num_bytes
from crossover_jax.trainer.tasks.variables import by_name

SAMPLE_SIZE = 1 << 20  # encoded sizes are extrapolated from an array of this many values


class HostPhases(NamedTuple):
    """The bytes of a host's arrays in each phase of an island's run."""

    start: int
    save: int
    end: int
    resume: int
    rejoin: int  # when an island that already holds a state downloads a peer's
    last_save: int  # includes the final averaged model, which is kept for peers that finish late

    @property
    def certain(self) -> dict[str, int]:
        """The host's bytes in the phases that every run passes through: start, save and end."""
        return {"start": self.start, "save": self.save, "end": self.end}


class IslandSizes:
    """Computes the memory of an island's messages, reference weights and outer state.

    Raises `ValueError` for an algorithm that islands do not support.
    """

    def __init__(self, config: Plan, program: Program, cluster: Cluster):
        self.cluster = cluster
        self.exchange = exchange_arguments(config)
        params = {name: leaf for name, leaf in by_name(program.shapes.params).items() if travels(leaf)}
        leaves = [jax.ShapeDtypeStruct((1, *leaf.shape), leaf.dtype) for leaf in params.values()]
        self.model_bytes = num_bytes(leaves)
        self.state_bytes = num_bytes(program.shapes)
        self.buffer_bytes = max(BUFFER, self.model_bytes // 16)
        self.outer: OuterFootprint | None = None
        if "algorithm" in self.exchange:  # only DiLoCo has this argument
            self.outer = OuterFootprint(leaves, self.exchange["algorithm"], cluster.num_devices, cluster.num_hosts)
            self.encoded_bytes = self.outer.settings.every * self.outer.message_bytes  # of the whole model
            self._reference_bytes = num_bytes([leaf.update(dtype=widened(leaf.dtype)) for leaf in leaves])  # φ
        else:
            self.encoded_bytes = _encoded_bytes(leaves, Wire(self.exchange["wire"]))
            self._reference_bytes = 0
            if quantized_wire(config) is not None and sends_deltas(config, program.task):
                given = {} if program.task.pretrained is None else by_name(program.task.pretrained.params)
                dtypes = {name: jax.dtypes.canonicalize_dtype(x.dtype) for name, x in (params | given).items()}
                self._reference_bytes = sum(x.size * dtypes[name].itemsize for name, x in params.items())
        self._saves = config.checkpoint.every is not None
        self._saved_outer_bytes = 2 * self._reference_bytes if self.outer and self._saves else 0
        self.checkpoint_bytes = self.state_bytes + self._saved_outer_bytes if self._saves else 0

    @property
    def has_reference(self) -> bool:
        """Whether the island keeps reference weights, from which it computes the deltas that it sends."""
        return self._reference_bytes > 0

    # Device memory. `parameter_bytes` is the size of one device's shards of the parameters.

    @property
    def outer_state_bytes(self) -> int:
        """The bytes per device of DiLoCo's outer state, when it is not offloaded."""
        return self.outer.state_bytes_per_device if self.outer else 0

    @property
    def packed_bytes(self) -> int:
        """The bytes per device of encoded gossip messages that wait to be sent.

        Each device of a single host has them all; several hosts split them by rows.
        """
        if self.outer:
            return 0
        return self._offered_bytes // (self.cluster.devices_per_host if self.cluster.num_hosts > 1 else 1)

    def device_bytes(self, parameter_bytes: int, *, is_offloaded: bool) -> int:
        """Return the bytes per device that synchronization between islands occupies throughout the run."""
        if self.outer:
            return self.outer.working_bytes_per_device + (0 if is_offloaded else self.outer_state_bytes)
        return self.packed_bytes + self._reference_on_device(parameter_bytes)

    def saving_bytes(self, parameter_bytes: int) -> int:
        """Return the extra bytes per device while DiLoCo's outer state is checkpointed.

        φ and the momentum take the parameters' shapes. A single host copies one after the other off its devices.
        """
        if not self._saved_outer_bytes:
            return 0
        return min(self.cluster.num_hosts, 2) * self._reference_on_device(parameter_bytes)

    def ending_bytes(self, parameter_bytes: int) -> int:
        """Return the extra bytes per device for the final averaging, which holds the slow weights and then the mean."""
        return max(parameter_bytes, self._reference_on_device(parameter_bytes) if self.outer else 0)

    def is_offloaded(self, peak_bytes: float) -> bool:
        """Whether the outer state rests in the hosts' memory, if training alone takes `peak_bytes` of each device."""
        pool_bytes = self.cluster.pool_bytes
        return self.outer is not None and pool_bytes is not None and self.outer.is_offloaded(peak_bytes, pool_bytes)

    def _reference_on_device(self, parameter_bytes: int) -> int:
        """Return the bytes of one device's shard of the reference weights."""
        return self._reference_bytes * parameter_bytes // self.model_bytes

    # In a host's memory

    def host_phases(self, training_bytes: int, *, is_offloaded: bool, is_first: bool) -> HostPhases:
        """Compute a host's memory use when the island starts, saves, ends, resumes and rejoins.

        `training_bytes` are a device's weights and optimizer state. On CPUs, the host holds these too.
        """
        cluster = self.cluster
        is_cpu = cluster.target.platform == "cpu"
        training = cluster.devices_per_host * training_bytes if is_cpu else 0
        # The outer state rests on the host at least until the first steps have shown that the devices have room.
        start = training + cluster.devices_per_host * self.outer_state_bytes
        resident = start if is_offloaded or is_cpu else 0
        saved = self.checkpoint_bytes // cluster.num_hosts
        # For the final averaging, the first host holds the island's parameters, the reference weights that become the
        # mean, and the partial sums of its share. If it has to average alone, a peer's parameters replace the
        # references.
        ending = 2 * self.model_bytes + self._reference_bytes if is_first else 0
        if not is_first and not self.outer:
            ending = self._reference_bytes
        # A rejoining island keeps a copy of its starting parameters until the slow weights have arrived.
        params_at_join = self._reference_bytes // cluster.num_hosts if self.outer else 0
        return HostPhases(
            start=start,
            save=resident + saved,
            end=resident + ending,
            resume=start + self._saved_outer_bytes // cluster.num_hosts,
            rejoin=resident + params_at_join + min(cluster.devices_per_host * training_bytes, self.state_bytes),
            last_save=resident + saved + (self.model_bytes if is_first else 0),
        )

    def host_buffer_bytes(self, *, is_first: bool) -> int:
        """Return the peak bytes of message buffers in a host's memory.

        While an island sends its state to a joining one, it holds two batches of data, each twice the size of a buffer.
        """
        for_newcomer = min(4 * self.buffer_bytes, self.state_bytes)
        if self.outer:
            return for_newcomer + (self.outer.means_bytes if is_first else 0)
        return for_newcomer + 3 * self._offered_bytes  # messages that are ready, outgoing and incoming

    @property
    def _offered_bytes(self) -> int:
        """The most bytes of encoded parameters that a host keeps ready for its peers."""
        return min(self.buffer_bytes, self.encoded_bytes // self.cluster.num_hosts)


def _encoded_bytes(leaves: list[jax.ShapeDtypeStruct], wire: Wire) -> int:
    """Compute the size of the arrays after encoding them in the given wire format."""
    dtypes = {leaf.dtype for leaf in leaves}
    samples = {dtype: jax.eval_shape(wire.encode, jax.ShapeDtypeStruct((SAMPLE_SIZE,), dtype)) for dtype in dtypes}
    return sum(leaf.size * num_bytes(samples[leaf.dtype]) for leaf in leaves) // SAMPLE_SIZE
