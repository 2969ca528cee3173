"""Gives a user's own language model the trainer's tokenizing and packing of --data."""

from typing import NamedTuple

from ml_collections import ConfigDict

from crossover_jax.finetuning.huggingface import hub
from crossover_jax.trainer.data import Split
from crossover_jax.trainer.settings.request import make_request


class Text(NamedTuple):
    """Packed sequences for a `Task`, and the number of token ids that its model needs."""

    train_data: Split
    eval_data: Split
    vocab_size: int


def load_text(config: ConfigDict, tokenizer: str | None = None) -> Text:
    """Read, tokenize and pack the text or the chats of --data, as for the trainer's own language models.

    Args:
      config: the task function's argument. Its group `dataset` has the files, `sequence` and `held_out`.
      tokenizer: a folder or a model of the Hub with a tokenizer.json. None: bytes, and one id that ends a document.

    Returns:
      The data, whose batches have four arrays `[rows, sequence]`: "tokens"; "positions", which restart in each
      document; "segments", the document's number in its row, or 0 for padding; and "trained", whether a token is to be
      predicted from those before it.

    Raises:
      ValueError: without --data, and for data or a tokenizer that cannot be used.
    """
    hub.require_extra()
    from crossover_jax.finetuning.data.documents import load_dataset  # these need that extra
    from crossover_jax.finetuning.huggingface import tokenizer as tokenizers

    dataset = make_request(config).dataset
    if dataset.name != "files" or dataset.data_dir is None:
        raise ValueError("`load_text` needs text to train on, got none: pass --data=FILE.")
    chosen = tokenizers.of_bytes() if tokenizer is None else tokenizers.load(hub.model_folder(tokenizer, weights=False))
    return Text(*load_dataset(dataset, chosen), chosen.vocab_size)
