"""Infers a split (train, validation or test) from the name of a file, a folder, a sheet or a cell."""

import functools
import re
from collections.abc import Callable, Iterable, Mapping, Sequence

HELD_OUT = ("validation", "test")  # evaluation takes the first of these that the data have
FILLERS = (
    "(?:data|sets?|split|part|shard|examples|samples|files|images?|imgs?|photos|pics|pictures|dir|folder|labels?)*"
)


class Vocabulary:
    """Recognizes splits in names. `spellings` has each split's words, and `words` cuts a name into words."""

    def __init__(self, spellings: Mapping[str, str], words: Callable[[str], Sequence[str]]):
        self.splits = {word: split for split, listed in spellings.items() for word in listed.split()}
        self.words = functools.lru_cache(maxsize=4096)(words)  # cached, because it is called for each image

    def splits_in(self, name: str) -> list[str]:
        """List the splits that the words of a name refer to."""
        return [self.splits[word] for word in self.words(name) if word in self.splits]

    def other_words(self, name: str) -> tuple[str, ...]:
        """Return the words of a name that refer to no split."""
        return tuple(word for word in self.words(name) if word not in self.splits)

    def split_of(self, name: str) -> str | None:
        """Return the split that a name refers to, or None if it refers to none or several, as train_test_split does.

        >>> [VOCABULARY.split_of(name) for name in ("ChatTest2", "trainimages", "sft_val-00000-of-00002", "contest")]
        ['test', 'train', 'validation', None]
        """
        splits = set(self.splits_in(name))
        return splits.pop() if len(splits) == 1 else None

    def innermost_split(self, path: Iterable[str]) -> str | None:
        """Return the split named by the last component of a path that names one."""
        return next(filter(None, map(self.split_of, reversed(list(path)))), None)


def _words(name: str) -> list[str]:
    """Cut a name into lower-case words, without numbers and fillers such as "data"."""
    name = re.sub(r"(?<=[a-z])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])", " ", name).lower()
    name = re.sub(r"(h[eo]ld)[ _-]out", r"\1out", re.sub(r"\d+-of-\d+(-[0-9a-f]+\b)?", "", name))
    stems = (re.sub(f"^{FILLERS}|{FILLERS}$", "", word) for word in re.findall(r"[^\W\d_]+", name))
    return list(dict.fromkeys(filter(None, stems)))


# A superset of the keywords of Hugging Face `datasets`. That library maps "eval" to the test split, which would merge
# eval and test files, so here it means validation.
VOCABULARY = Vocabulary(
    {
        "train": "train training trn trainval",
        "validation": "validation validations validate validating valid val dev devel eval evals evaluate evaluation",
        "test": "test tests testing tst devtest holdout heldout",
    },
    _words,
)
