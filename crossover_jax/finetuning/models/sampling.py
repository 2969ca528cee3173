"""Continues a prompt token by token, with a cache of keys and values. Tokens are chosen as transformers does."""

import contextlib
import dataclasses
from collections.abc import Collection, Iterator, Sequence
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np

from crossover_jax.finetuning.models.causal_lm import Cache, CausalLM

PROMPT_BLOCK = 64  # tokens of a prompt per call; bounds the memory of attention
# Initial length of the KV cache, which doubles when full. It starts small, because attention reads the whole cache.
FIRST_CAPACITY = 256


@dataclasses.dataclass(frozen=True, kw_only=True)
class Sampling:
    temperature: float = 0.0  # 0: greedy
    top_k: int = 0  # 0: all tokens
    top_p: float = 1.0
    repetition_penalty: float = 1.0


def generate(
    model: CausalLM,
    prompt: Sequence[int],
    *,
    max_new_tokens: int,
    stop_ids: Collection[int],
    sampling: Sampling,
    seed: int | None = None,
) -> Iterator[int]:
    """Yield the tokens that follow a non-empty prompt, up to and including the first of `stop_ids`."""
    if max(prompt) >= model.architecture.vocab_size:
        raise ValueError(
            f"The prompt's tokens must be below the model's vocab_size of {model.architecture.vocab_size}, got "
            f"{max(prompt)}: remove that special token."
        )
    rng = np.random.default_rng(seed)
    tokens = list(prompt)
    capacity = FIRST_CAPACITY
    while capacity < len(tokens):
        capacity *= 2
    cache = model.empty_cache(1, capacity)
    logits = None
    for start in range(0, len(tokens), PROMPT_BLOCK):
        block = tokens[start : start + PROMPT_BLOCK]
        # Later tokens overwrite the padding in the cache before they can see it.
        padded = np.pad(np.array([block], np.int32), ((0, 0), (0, PROMPT_BLOCK - len(block))))
        logits, cache = _extend(model, padded, start, len(block) - 1, cache)
    for remaining in reversed(range(max_new_tokens)):
        token = choose(np.asarray(logits), tokens, sampling, rng)
        yield token
        if token in stop_ids or not remaining:
            return
        if len(tokens) == capacity:
            cache = Cache(*(jnp.concatenate([part, jnp.zeros_like(part)], axis=3) for part in cache))
            capacity *= 2
        logits, cache = _extend(model, np.array([[token]], np.int32), len(tokens), 0, cache)
        tokens.append(token)


@partial(jax.jit, donate_argnames="cache")
def _extend(model: CausalLM, tokens: jax.Array, start: jax.Array, last: jax.Array, cache: Cache) -> tuple:
    """Append tokens to the KV cache, and return the logits at index `last` with the new cache."""
    # Set the mesh so that the model's sharding constraints apply. Otherwise XLA moves the weights for each token.
    mesh = jax.typeof(model.head).sharding.mesh
    with jax.sharding.use_abstract_mesh(mesh) if mesh.size > 1 else contextlib.nullcontext():
        hidden, cache = model.extend(tokens, start, cache)
        return model.logits(hidden[0, last]), cache


def choose(logits: np.ndarray, earlier: Sequence[int], sampling: Sampling, rng: np.random.Generator) -> int:
    """Sample the next token from its logits `[vocabulary]`. Raises `ValueError` if they are not finite."""
    if not np.isfinite(logits).all():
        raise ValueError("The model's logits are not finite: its weights are damaged, or its training diverged.")
    logits = logits.astype(np.float64)
    seen = np.unique(np.asarray(earlier, np.int64))
    logits[seen] *= np.where(logits[seen] < 0, sampling.repetition_penalty, 1 / sampling.repetition_penalty)
    if sampling.temperature == 0:
        return int(logits.argmax())
    return int(rng.choice(len(logits), p=probabilities(logits, sampling)))


def probabilities(logits: np.ndarray, sampling: Sampling) -> np.ndarray:
    """Compute the sampling distribution: a softmax at the temperature, cut by `top_k` and then by `top_p`.

    >>> probabilities(np.log([0.1, 0.6, 0.2, 0.1]), Sampling(temperature=1.0, top_p=0.7))
    array([0.  , 0.75, 0.25, 0.  ])
    """
    order = np.argsort(-logits, kind="stable")[: sampling.top_k or None]
    weights = np.exp((logits[order] - logits.max()) / sampling.temperature)
    weights /= weights.sum()
    weights[weights.cumsum() - weights >= sampling.top_p] = 0
    result = np.zeros(len(logits))
    result[order] = weights / weights.sum()
    return result
