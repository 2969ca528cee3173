"""Computes each token's cross-entropy in chunks of tokens, so that the logits of a batch are never held whole.

A token's loss depends on its own hidden state alone. So the forward pass computes that gradient while it has the
logits, and the backward pass only scales it. Logits are computed again just for the gradient of the head, which the
compiler drops if the head is frozen.

The "head" is the output projection. XLA does not hoist collectives out of loops. So a sharded head is all-gathered
before the loops over chunks, and each device accumulates its own partial gradient of the head, which is summed over
devices after the loop. In einsums, d is devices, t tokens, v vocabulary and w width.
"""

from functools import partial

import jax
import jax.numpy as jnp
from jax import lax

from crossover_jax.finetuning.models import sharding
from crossover_jax.finetuning.models.products import float32_einsum
from crossover_jax.finetuning.models.sharding import join_chunks, split_into_chunks

CHUNK_TOKENS = 256  # tokens per chunk and device; fewer would make the matmuls slower


def cross_entropy(
    hidden: jax.Array, head: jax.Array, labels: jax.Array, soft_cap: float | None = None
) -> tuple[jax.Array, jax.Array]:
    """Return each token's cross-entropy and top-1 accuracy (0 or 1), both as float32 `[rows, sequence]`.

    `hidden` is `[rows, sequence, width]` and `head` `[vocabulary, width]`. The logits are `hidden @ head.T`,
    soft-capped unless `soft_cap` is None.
    """
    return _cross_entropy(soft_cap, hidden, head, labels)


def apply_soft_cap(logits: jax.Array, soft_cap: float | None) -> jax.Array:
    """Soft-cap logits by a scaled tanh, unless `soft_cap` is None."""
    return logits if soft_cap is None else soft_cap * jnp.tanh(logits / soft_cap)


@partial(jax.custom_vjp, nondiff_argnums=(0,))
def _cross_entropy(soft_cap: float | None, hidden: jax.Array, head: jax.Array, labels: jax.Array) -> tuple:
    return _forward(soft_cap, hidden, head, labels)[0]


def _forward(soft_cap: float | None, hidden: jax.Array, head: jax.Array, labels: jax.Array) -> tuple[tuple, tuple]:
    """Compute the losses chunk by chunk, and save their gradients with respect to the hidden states."""
    matrix = sharding.gather_matrix(head.astype(hidden.dtype), "lm_head")

    def run_chunk(chunk: tuple[jax.Array, jax.Array]) -> tuple[jax.Array, ...]:
        states, targets = chunk
        loss, correct, logit_grads = _score_chunk(states, matrix, targets, soft_cap)
        return loss, correct, logit_grads.astype(matrix.dtype) @ matrix

    chunks = lax.map(run_chunk, (split_into_chunks(hidden, CHUNK_TOKENS), split_into_chunks(labels, CHUNK_TOKENS)))
    loss, correct, hidden_grads = (join_chunks(x, *labels.shape) for x in chunks)
    return (loss, correct), (hidden, head, matrix, labels, hidden_grads)


def _backward(soft_cap: float | None, saved: tuple, cotangents: tuple) -> tuple[jax.Array, jax.Array, None]:
    """Scale the saved gradients of the hidden states, and accumulate the head's gradient chunk by chunk."""
    hidden, head, matrix, labels, hidden_grads = saved
    weights, _ = cotangents
    row_axes = sharding.row_axes(len(hidden))
    vocabulary_axes = sharding.dividing_axes(len(head), ["tensor"])

    def add(totals: jax.Array, chunk: tuple[jax.Array, ...]) -> tuple[jax.Array, None]:
        states, targets, weight = chunk
        _, _, logit_grads = _score_chunk(states, matrix, targets, soft_cap)
        weighted = (logit_grads * weight[..., None]).astype(states.dtype)
        totals += float32_einsum("dtv,dtw->dvw", weighted, states)
        return sharding.constrain(totals, row_axes, vocabulary_axes), None

    # Each chunk reads and writes the head's whole gradient, so fewer chunks are faster. Let a chunk's logits take a
    # quarter as much memory as that gradient.
    size = max(CHUNK_TOKENS, head.shape[1] // 4)
    chunks = (split_into_chunks(hidden, size), split_into_chunks(labels, size), split_into_chunks(weights, size))
    totals, _ = lax.scan(add, jnp.zeros((sharding.num_devices(row_axes), *head.shape), jnp.float32), chunks)
    return (hidden_grads * weights[..., None]).astype(hidden.dtype), totals.sum(0).astype(head.dtype), None


_cross_entropy.defvjp(_forward, _backward)


def _score_chunk(
    states: jax.Array, matrix: jax.Array, labels: jax.Array, soft_cap: float | None
) -> tuple[jax.Array, ...]:
    """Return a chunk's losses, whether its labels are predicted, and the gradients of its uncapped logits."""
    raw_logits = jnp.einsum("dtw,vw->dtv", states, matrix, preferred_element_type=jnp.float32)
    logits = apply_soft_cap(raw_logits, soft_cap)
    tokens = lax.broadcasted_iota(labels.dtype, logits.shape, 2)
    is_label = tokens == labels[..., None]
    largest = raw_logits.max(-1, keepdims=True)
    peak = apply_soft_cap(largest, soft_cap)
    exponentials = jnp.exp(logits - peak)
    total = exponentials.sum(-1, keepdims=True)
    # The next two lines use the logits without subtracting their maximum. Otherwise XLA:CPU fuses the subtraction into
    # the matmul, which halves its speed.
    loss = jnp.log(total[..., 0]) + (peak[..., 0] - jnp.where(is_label, logits, 0).sum(-1))
    correct = jnp.where(raw_logits == largest, tokens, len(matrix)).min(-1) == labels  # argmax, but vectorized on CPUs
    logit_grads = exponentials / total - is_label
    if soft_cap is not None:
        logit_grads *= 1 - jnp.square(logits / soft_cap)
    return loss, correct.astype(jnp.float32), logit_grads
