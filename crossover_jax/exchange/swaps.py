"""Swaps the segments of a model's codes between pairs of workers, by one all-to-all or by a `ppermute` per round."""

import dataclasses

import jax.numpy as jnp
import numpy as np
from jax import lax
from jaxtyping import Array, Int

from crossover_jax._base.axes import vary
from crossover_jax._base.marks import always_true
from crossover_jax.backends import cpu_hosts, gpus, tpus
from crossover_jax.backends.cpu_forms import unpack
from crossover_jax.exchange.codes import Codec
from crossover_jax.exchange.lowering import permute
from crossover_jax.exchange.packing import pack
from crossover_jax.topology.dense import MAX_ALL_PAIRS_WORKERS
from crossover_jax.topology.pairs import pairs


@dataclasses.dataclass(frozen=True)
class Swap:
    """One step's messages. The model has `stream` parts, of which a step sends one, in one segment for each round.

    A segment takes the next `peers` rounds at each of its turns.
    """

    partners: Int[np.ndarray, "rounds workers"]
    codec: Codec
    axis: str
    peers: int
    stream: int
    collective: str

    def differences(self, codes: list[Array], step: Array, is_current: Array, token: Array | None) -> list[Array]:
        """Return the peers' codes minus this worker's, for each peer and leaf, and zeros for what is not sent.

        A worker whose codes are not current sends blanks. With the `token` of `gpus.gradient_token`, the messages are
        in flight while the gradient is computed.
        """
        num_rounds, turn, part = len(self.partners), step // self.stream, step % self.stream
        multiple = 2 * self.stream * num_rounds
        vector = pack([vary(x, self.axis) for x in codes], -(-sum(x.size for x in codes) // multiple) * multiple)
        # Indexing by brackets would warn of int64 if a segment has over 2**31 codes.
        segments = lax.dynamic_index_in_dim(vector.reshape(self.stream, num_rounds, -1), part, keepdims=False)
        segments = jnp.where(is_current, segments, jnp.asarray(self.codec.blank, segments.dtype))

        # Slot k of round r holds the segment that meets its k-th peer there.
        rounds, slots = jnp.arange(num_rounds), jnp.arange(self.peers)
        first_round = turn % num_rounds * self.peers
        contents = (rounds[:, None] - slots[None] - first_round) % num_rounds
        send = self._send_all_to_all if self.collective == "all_to_all" else self._send_permutes
        sent, received, places = send(self.codec.pack(segments), contents, token)

        def subtract(slot: int) -> list[Array]:
            rows = places[(rounds + slot + first_round) % num_rounds]
            theirs, mine = (self.codec.unpack(jnp.take(x[:, slot], rows, 0, mode="clip")) for x in (received, sent))
            is_sent = (jnp.arange(self.stream) == part)[:, None, None]
            units = jnp.where(is_sent, self.codec.subtract(theirs, mine)[None], 0)
            return unpack(units.reshape(-1), [x.shape for x in codes])

        return [leaf for slot in range(self.peers) for leaf in subtract(slot)]

    def _send_all_to_all(self, segments: Array, contents: Array, token: Array | None) -> tuple[Array, Array, Array]:
        """Return what was sent and received, `[messages, peers, length]`, and the message of each round."""
        worker = lax.axis_index(self.axis)
        partners = jnp.asarray(self.partners.T, jnp.int32)[worker]
        # A block for a worker that is no partner is never read.
        rounds = jnp.asarray((self.partners.T[:, :, None] == np.arange(self.partners.shape[1])).argmax(1), jnp.int32)
        sent = lax.optimization_barrier(jnp.take(segments, contents[rounds[worker]], 0, mode="clip"))
        received = gpus.send_early(lambda x: tpus.all_to_all(x, self.axis), sent, token)
        return gpus.wait_for(token, sent), received, partners

    def _send_permutes(self, segments: Array, contents: Array, token: Array | None) -> tuple[Array, Array, Array]:
        """Return what `_send_all_to_all` does."""
        sent, messages = jnp.take(segments, contents, 0, mode="clip"), []
        for rows, partners in zip(sent, self.partners.tolist(), strict=True):
            message = rows.reshape(-1)  # a TPU would pad one row of bytes to four
            # Hosts that send in different orders wait for each other. With a token, this would wait for the gradient.
            if messages and token is None and cpu_hosts.are_in_use():
                message = gpus.wait_for(always_true(messages[-1][0] == 0), message)
            messages.append(permute(message, self.axis, partners, token))
        return gpus.wait_for(token, sent), jnp.concatenate(messages).reshape(sent.shape), jnp.arange(len(sent))


def choose_swap(
    codec: Codec, axis: str, peers: int, stream: int, overlap: bool, all_pairs: bool | None, collective: str | None
) -> Swap:
    """Take all pairs and one all-to-all for overlap, since NCCL can hide only one collective. TPUs take few rounds."""
    n = lax.axis_size(axis)
    if all_pairs is None:
        all_pairs = overlap and n <= MAX_ALL_PAIRS_WORKERS and (collective == "all_to_all" or not tpus.are_in_use())
    partners = pairs(n, is_dense=all_pairs).receive_from[:, 0]
    # Two workers need only one permute, which takes half the memory. Gloo has its own form of a swap.
    is_single = all_pairs and n > 2 and not (tpus.are_in_use() or cpu_hosts.are_in_use())
    collective = collective or ("all_to_all" if is_single else "ppermute")
    return Swap(partners, codec, axis, min(peers, len(partners)), stream, collective)
