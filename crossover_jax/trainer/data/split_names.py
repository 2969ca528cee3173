"""Infers a split (train, validation or test) from the name of a file, a folder, a sheet or a cell."""

import functools
import re
from collections.abc import Iterable

HELD_OUT = ("validation", "test")  # evaluation takes the first of these that the data have
FILLERS = (
    "(?:data|sets?|split|part|shard|examples|samples|files|images?|imgs?|photos|pics|pictures|dir|folder|labels?)*"
)
# A superset of the keywords of Hugging Face `datasets`. That library maps "eval" to the test split, which would merge
# eval and test files, so here it means validation.
SPELLINGS = {
    "train": "train training trn trainval",
    "validation": "validation validations validate validating valid val dev devel eval evals evaluate evaluation",
    "test": "test tests testing tst devtest holdout heldout",
}
SPLITS = {word: split for split, listed in SPELLINGS.items() for word in listed.split()}
SURE_WORDS = frozenset(("val", "valid", "validation", "tst", "devtest", "holdout", "heldout"))


def splits_in(name: str) -> list[str]:
    """List the splits that the words of a name refer to."""
    return [SPLITS[word] for word in words_of(name) if word in SPLITS]


def other_words(name: str) -> tuple[str, ...]:
    """Return the words of a name that refer to no split."""
    return tuple(word for word in words_of(name) if word not in SPLITS)


def split_of(name: str) -> str | None:
    """Return the split that a name refers to, or None if it refers to none or several, as train_test_split does.

    >>> [split_of(name) for name in ("ChatTest2", "trainimages", "sft_val-00000-of-00002", "contest")]
    ['test', 'train', 'validation', None]
    """
    splits = set(splits_in(name))
    return splits.pop() if len(splits) == 1 else None


def is_sure(name: str) -> bool:
    """Return whether the name of a held-out split can mean nothing else. A chapter may be `dev` or `testing`.

    >>> is_sure("val"), is_sure("TestSet"), is_sure("dev")
    (True, True, False)
    """
    return not SURE_WORDS.isdisjoint(words_of(name)) or re.search("set|data|split", name.lower()) is not None


def choose_splits(names: Iterable[str]) -> dict[str, str]:
    """Return the split of those names that mark one among their peers, such as the sheets of a workbook.

    Unless one is for training, a name with further words is a topic. So are two names like `dev` and `testing`, of
    which one would never be read.

    >>> choose_splits(["faq", "Test", "blood test"]), choose_splits(["guide", "dev", "testing"])
    ({'Test': 'test'}, {})
    """
    names = list(names)
    splits = {name: split for name in names if (split := split_of(name))}
    if "train" in splits.values():
        return splits
    stems = {(), *(words_of(name) for name in names if name not in splits)}  # Pets beside PetsVal
    splits = {name: split for name, split in splits.items() if other_words(name) in stems}
    return splits if len(set(splits.values())) == 1 or any(map(is_sure, splits)) else {}


def innermost_split(path: Iterable[str]) -> str | None:
    """Return the split named by the last component of a path that names one."""
    return next(filter(None, map(split_of, reversed(list(path)))), None)


@functools.lru_cache(maxsize=4096)  # it is called for each image
def words_of(name: str) -> tuple[str, ...]:
    """Cut a name into lower-case words, without numbers and fillers such as "data"."""
    name = re.sub(r"(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", " ", name).lower()
    name = re.sub(r"(h[eo]ld)[ _-]out", r"\1out", re.sub(r"\d+-of-\d+(-[0-9a-f]+\b)?", "", name))
    stems = (re.sub(f"^{FILLERS}|{FILLERS}$", "", word) for word in re.findall(r"[^\W\d_]+", name))
    return tuple(dict.fromkeys(filter(None, stems)))
