"""Says which split of --data the user has asked for. A reader must give that split, or refuse."""

from ml_collections import ConfigDict

from crossover_jax.trainer.configs.config import is_given
from crossover_jax.trainer.data.split_names import VOCABULARY
from crossover_jax.trainer.processes import say


def find_eval_split(dataset: ConfigDict) -> str | None:
    """Return the split that `config.dataset` names for evaluation, or None if the data decide.

    The key's default, "test", counts only if the user has repeated it.
    """
    is_named = dataset.eval_split != "test" or (dataset.prefer_test and dataset.requires_test)
    return dataset.eval_split if is_named else None


def warn_of_stored_choice(dataset: ConfigDict, origin: str) -> None:
    """Tell a stored run that asks for the test split which data it really scores."""
    if (dataset.prefer_test or is_given(dataset, "eval_split")) and find_eval_split(dataset) is None:
        say(
            f"WARNING: this run keeps the held-out data that it began with, {origin}, whether or not they are the "
            "split `test`; `crossover-jax eval --split=test` scores the test split, and "
            "--allow_config_change=dataset.eval_split,data makes the run take it."
        )


def is_training_split(dataset: ConfigDict, split: str) -> bool:
    """Return whether `split` is the one that `config.dataset` trains on, in any of its spellings."""
    names = (name.removesuffix("[:]") for name in (split, dataset.train_split))
    return len({(name.isalpha() and VOCABULARY.split_of(name)) or name for name in names}) == 1
