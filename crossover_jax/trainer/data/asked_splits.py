"""Says which split of --data the user has asked for. A reader must give that split, or refuse."""

from crossover_jax.trainer.configs.keys import DatasetKeys
from crossover_jax.trainer.data.split_names import split_of


def find_eval_split(dataset: DatasetKeys) -> str | None:
    """Return the split that `config.dataset` names for evaluation, or None if the data decide.

    The key's default, "test", counts only if the user has repeated it.
    """
    is_named = dataset.eval_split != "test" or dataset.prefer_test
    return dataset.eval_split if is_named else None


def is_training_split(dataset: DatasetKeys, split: str) -> bool:
    """Return whether `split` is the one that `config.dataset` trains on, in any of its spellings."""
    names = (name.removesuffix("[:]") for name in (split, dataset.train_split))
    return len({(name.isalpha() and split_of(name)) or name for name in names}) == 1
