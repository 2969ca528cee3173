"""Refuses training and evaluation splits of a --dataset that overlap."""

from collections.abc import Mapping

import tensorflow_datasets as tfds

from crossover_jax.trainer import processes
from crossover_jax.trainer.data import acceptance


def check(train_split: str, eval_split: str, splits: Mapping[str, range], accept: str | None) -> None:
    """Raise `ValueError`, or warn if the user accepts it, if the two splits share examples.

    `splits` has the range of example indices of each unsliced split.
    """
    training, evaluation = (
        list(splits.values()) if split == "all" else select(split, splits) for split in (train_split, eval_split)
    )
    num_shared = 0
    for part in evaluation:
        start = part.start
        for trained in sorted(training, key=lambda trained: trained.start):
            num_shared += len(range(max(start, trained.start), min(part.stop, trained.stop), part.step))
            start = max(start, trained.stop)
    if not num_shared:
        return
    cause = f"{num_shared} of the {sum(map(len, evaluation))} examples for evaluation are also trained on"
    if not acceptance.accepts(accept, "splits"):
        raise ValueError(
            f"`config.dataset.eval_split` must name a part outside {train_split}, got {eval_split}: {cause}. Change "
            f"either split or, for scores on training data, pass {acceptance.as_flag(accept, 'splits')}"
        )
    processes.say(f"WARNING: {cause}, so the scores will not be those on new examples.")


def select(split: str, splits: Mapping[str, range]) -> list[range]:
    """Return the index range that each term of `split`, in TFDS' notation, takes from the whole `splits`."""
    infos = {name: tfds.core.SplitInfo(name, [len(numbers)], num_bytes=0) for name, numbers in splits.items()}
    parts = tfds.core.ReadInstruction.from_spec(split).to_absolute(infos)
    return [splits[part.splitname][part.from_ : part.to] for part in parts]


def number_splits(builder: tfds.core.DatasetBuilder) -> dict[str, range]:
    """Assign consecutive ranges of example indices to the splits of a prepared data set."""
    splits = {}
    start = 0
    for name, info in builder.info.splits.items():
        splits[name] = range(start, start + info.num_examples)
        start += info.num_examples
    return splits
