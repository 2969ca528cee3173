"""The parts of a language model's task on which a user's own loss or data can build."""

import jax
import jax.numpy as jnp

from crossover_jax._base.leaves import PyTree
from crossover_jax.finetuning.models.causal_lm import CausalLM
from crossover_jax.finetuning.tasks.language_model import model_of
from crossover_jax.trainer.task import Loss

__all__ = ["model_of", "next_token_loss"]


def next_token_loss(model: CausalLM, batch: PyTree, *, key: jax.Array, train: bool) -> Loss:
    """Compute the next-token cross-entropy at each position, with weight 0 for tokens that are not trained.

    Args:
      model: with its current weights.
      batch: `tokens`, `positions`, `segments` and `trained`, each `[rows, sequence]`.
      key: for dropout.
      train: False in an evaluation.
    """
    hidden = model(batch["tokens"], batch["positions"], batch["segments"], dropout_key=key if train else None)
    labels = jnp.roll(batch["tokens"], -1, axis=1)
    is_trained = jnp.pad(batch["trained"][:, 1:], ((0, 0), (0, 1)))
    loss, correct = model.cross_entropy(hidden, labels)
    return Loss(loss, is_trained.astype(jnp.float32), {"accuracy": correct})
