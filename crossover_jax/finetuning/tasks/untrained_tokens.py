"""Finds tokens that LoRA cannot learn to produce, and replaces a chat's end-of-turn token if it is one of them.

Pretraining treats all tokens that it never sees alike, so their rows in the head (the output projection) end up nearly
equal. A frozen head then cannot prefer one of them. Base models often have such a token at the end of their chat
template's turns.
"""

import numpy as np

from crossover_jax.finetuning.huggingface import weights
from crossover_jax.finetuning.huggingface.pretrained import Pretrained
from crossover_jax.finetuning.huggingface.tokenizer import Tokenizer
from crossover_jax.trainer import processes
from crossover_jax.trainer.data import acceptance
from crossover_jax.trainer.data.split import Split

NUM_COLUMNS = 64  # columns of the head to read; they are enough to tell its rows apart
# Rows count as equal within this fraction of a typical row's distance from the mean. SmolLM2's unseen tokens are below
# 0.001, and its end of turn is at 0.2.
ROW_TOLERANCE = 0.03
SAMPLE_SIZE = 256  # training sequences to search for untrained target tokens


class FrozenHead:
    """The output layer of a model whose weights have been downloaded."""

    def __init__(self, source: Pretrained):
        assert source.stored is not None
        head = source.stored.get(weights.HEAD) or source.stored[weights.EMBEDDING]
        self._rows = head[:, :NUM_COLUMNS].astype(np.float32)
        self._least_distance = ROW_TOLERANCE * np.median(np.linalg.norm(self._rows - self._rows.mean(0), axis=1))
        self._stop_ids = set(source.tokenizer.stop_ids(is_chat=True))

    def is_untrained(self, token: int) -> bool:
        """Return whether a token's row in the head nearly equals another's. Stop tokens may resemble each other."""
        if token >= len(self._rows):  # text that uses such a token is refused
            return False
        near_duplicates = np.flatnonzero(np.linalg.norm(self._rows - self._rows[token], axis=1) < self._least_distance)
        return bool(set(near_duplicates.tolist()) - (self._stop_ids if token in self._stop_ids else {token}))


def with_trained_end_of_turn(tokenizer: Tokenizer, head: FrozenHead) -> Tokenizer:
    """Replace an end-of-turn token that pretraining never saw by a trained stop token, if there is one.

    `inspect` reads no weights, so it shows the original token. This was tested only on small synthetic models.
    """
    if tokenizer.end_of_turn_id is not None and head.is_untrained(tokenizer.end_of_turn_id):
        for token in tokenizer.eos_ids:
            if not head.is_untrained(token):
                return tokenizer.with_end_of_turn(token)
    return tokenizer


def report_end_of_turn(original: Tokenizer, tokenizer: Tokenizer, head: FrozenHead) -> None:
    """Print a note if the end-of-turn token was replaced. Raises `ValueError` if answers could never end."""
    if original.end_of_turn_id is None or not head.is_untrained(original.end_of_turn_id):
        return
    cause = f"the base has never learned {original.decode([original.end_of_turn_id])}, which ends its chat's turns"
    if tokenizer.end_of_turn_id is None or head.is_untrained(tokenizer.end_of_turn_id):
        raise ValueError(
            f"`--lora` needs a model that can end its answers, but {cause}, or any other stop token: take its "
            "instruction-tuned version, or leave out --lora. --config.lora.check_end_of_turn=False trains it anyway."
        )
    processes.say(
        f"note: {cause}, and LoRA does not train the head. Turns end with "
        f"{tokenizer.decode([tokenizer.end_of_turn_id])} instead, also in the export's chat template"
    )


def check_targets(
    tokenizer: Tokenizer, head: FrozenHead, train_data: Split, accept: str | None, *, checks_end_of_turn: bool
) -> None:
    """Raise `ValueError` for special tokens among the targets, such as <tool_call>, that the frozen head cannot learn.

    Those that the user accepts get a warning.
    """
    batch = train_data.read(np.unique(np.linspace(0, len(train_data) - 1, SAMPLE_SIZE).astype(np.int64)), None)
    targets = np.intersect1d(batch["tokens"][batch["trained"]], tokenizer.added_ids).tolist()
    untrained = [token for token in targets if head.is_untrained(token)]
    if not untrained:
        return
    cause = (
        f"the base has never learned {', '.join(tokenizer.decode([token]) for token in untrained)}, and LoRA does not "
        "train the head, so the model will not learn to produce that: take its instruction-tuned version, or "
        "leave out --lora."
    )
    is_unchecked_end = not checks_end_of_turn and untrained == [tokenizer.end_of_turn_id]
    if not is_unchecked_end and not acceptance.accepts(accept, "tokens"):
        raise ValueError(
            f"`--lora` needs a model that knows the data's tokens, but {cause} To train anyway, pass "
            f"{acceptance.as_flag(accept, 'tokens')}"
        )
    processes.say(f"WARNING: {cause}")
