"""A language model of your own, on text that the trainer tokenizes and packs.

crossover-jax train --task=examples/tasks/text_task.py:make_task --data=docs/design.md
"""

import jax
import optax
from flax import nnx
from ml_collections import ConfigDict

from crossover_jax.trainer import Loss, Task, load_text, nnx_task


class Model(nnx.Module):
    """One layer of attention. Any model will do that gives logits `[rows, sequence, vocab_size]`."""

    def __init__(self, vocab_size: int, sequence: int, rngs: nnx.Rngs, width: int = 64):
        self.tokens = nnx.Embed(vocab_size, width, rngs=rngs)
        self.positions = nnx.Embed(sequence, width, rngs=rngs)
        self.attention = nnx.MultiHeadAttention(4, width, decode=False, rngs=rngs)
        self.head = nnx.Linear(width, vocab_size, rngs=rngs)

    def __call__(self, tokens: jax.Array, positions: jax.Array, mask: jax.Array) -> jax.Array:
        x = self.tokens(tokens) + self.positions(positions)
        return self.head(x + self.attention(x, mask=mask))


def loss(model: Model, batch: dict[str, jax.Array]) -> Loss:
    tokens, segments = batch["tokens"], batch["segments"]
    same_document = segments[:, None, :, None] == segments[:, None, None, :]
    logits = model(tokens, batch["positions"], nnx.make_causal_mask(tokens) * same_document)
    losses = optax.softmax_cross_entropy_with_integer_labels(logits[:, :-1], tokens[:, 1:])
    return Loss(losses, weight=batch["trained"][:, 1:])


def make_task(config: ConfigDict) -> Task:
    train, held_out, vocab_size = load_text(config)  # bytes; or tokenizer="HuggingFaceTB/SmolLM2-135M"

    def make_model(rngs: nnx.Rngs) -> Model:
        return Model(vocab_size, config.dataset.sequence, rngs)

    return nnx_task(make_model, loss, train_data=train, eval_data=held_out, unit="token")
