"""Checks that the detected image classes are plausible. Clear mistakes raise errors, and likely ones are doubts."""

import collections
import functools
import re
import unicodedata
from collections.abc import Collection, Mapping

from crossover_jax.finetuning.data.images.examples import join_few
from crossover_jax.finetuning.data.images.listing import Folder, printable
from crossover_jax.finetuning.data.images.path_columns import get_prefix
from crossover_jax.trainer.data.account import Account
from crossover_jax.trainer.data.split_names import HELD_OUT, SPLITS, split_of, words_of

# Folder names that suggest a portion of the data, or the inputs and targets of a task such as segmentation.
PORTIONS = {"batch", "part", "fold", "split", "shard", "chunk", "set", "site", "session", "dataset", "archive"}
INPUTS = {"images", "image", "img", "imgs", "jpegimages"}
TARGETS = {"masks", "mask", "labels", "annotations", "segmentations", "segmentationclass", "gt", "thumbnails"}
NO_CLASS = re.compile(
    r"un(labell?ed|sorted|classified)|(test|val|valid|validation)[ _-]?(set|data|images)?"
    # How programs and spreadsheets write a missing value or an error, such as <NA>, -inf, #DIV/0! or Err:502:
    r"|<?n[/.]?a[.>]?|[+-]?(nan|inf|infinity)|\(?null\)?|(?-i:None|NaT)|undefined|\\N|[?-]+|#\S+[!?]|#n/?[adv]|err:\d+"
    r"|(batch|part|fold|shard|chunk|images)[ _-]?\d+",
    re.IGNORECASE,
)


def check_class_folders(parent: Folder, account: Account) -> None:
    """Raise `ValueError`, or record a doubt, if the sub-folders of `parent` are probably not classes.

    It refuses images/ beside masks/, a copy of the classes such as backup/cat beside cat/, and batch1/cat beside
    batch2/cat. It doubts red/cat beside black/cat, and only notes cat/siamese beside dog/poodle.
    """
    names = sorted(map(printable, parent.folders))
    depth = len(parent.parts) + 1
    confirmation = f"--config.dataset.columns=folder{depth}=label"

    def refusal(sign: str, advice: str) -> ValueError:
        return ValueError(
            f"`--data` must show which folders are the classes, got {parent.name} with {join_few(names)}, {sign}: "
            f"{advice}. If the classes are {join_few(names)}, pass {confirmation}."
        )

    lowered = {name.lower() for name in names}
    if lowered & INPUTS and lowered & TARGETS:
        raise refusal("as for segmentation, which needs a task of your own", "name the folder of the classes")
    # The remaining checks ask whether the real classes lie one level deeper, as in batch1/cat and batch2/cat.
    many = max(2, len(names) / 2)
    inner = {printable(name): _inner_folders(folder) for name, folder in parent.folders.items()}
    for name, children in inner.items():
        repeated = sorted(children.keys() & (inner.keys() - {name}))  # this folder's siblings, again inside it
        if len(repeated) >= many:
            raise refusal(f"and {join_few(repeated)} again in {name}", "move that away, or pass it as --eval_data")

    counts = collections.Counter(name.casefold() for children in inner.values() for name in children)
    nested = [children for children in inner.values() if children]
    if len(counts) < 2 or len(nested) < many:
        return
    inner_depth = len(next(iter(nested[0].values())).parts)
    inner_names = join_few(sorted({name for children in nested for name in children}))
    advice = f"if the classes are {inner_names}, pass --config.dataset.columns=folder{inner_depth}=label"
    are_shared = 2 * sum(count > 1 for count in counts.values()) >= len(counts)
    are_portions = all(map(is_portion, names))
    # There are at most three splits, and "train" alone may be the vehicle.
    are_splits = len(names) <= 3 and any(map(split_of, set(names) - {"train"}))
    if are_shared and (are_portions or are_splits):
        raise refusal("which have the same sub-folders", advice)
    is_suspect = are_portions or (are_shared and not all(map(is_portion, counts)))
    report = functools.partial(account.doubt, "labels") if is_suspect else account.note
    fate = f"taken for classes, although they have {'the same ' if are_shared else ''}sub-folders"
    report("folder", fate, join_few(names), count=len(nested), advice=f"{advice}; {confirmation} confirms this reading")


def check_file_names(parent: Folder, account: Account) -> None:
    """Record a doubt if the images for training have names such as train_1.jpg and test_1.jpg, as `datasets` allows."""
    counts = collections.Counter(
        SPLITS.get(get_prefix(file).lower()) for folder in parent.walk() for file in folder.files
    )
    num_held_out = sum(counts[name] for name in HELD_OUT)
    if num_held_out and counts["train"] > counts[None]:  # otherwise a few odd photos show a train or a test
        advice = f"to hold them out, pass --config.dataset.columns=folder{len(parent.parts) + 1}=label,prefix=split"
        account.doubt(
            "splits",
            "image",
            "named as for evaluation, among those for training",
            None,
            count=num_held_out,
            advice=advice,
        )


def check_class_names(counts: Mapping[str, int], account: Account, folders: Collection[str] = ()) -> None:
    """Doubt class names that look like placeholders, typos or several labels. `counts` are their sizes.

    A class with a folder of its own, among `folders`, is no typo for being small.
    """
    spellings: dict[str, str] = {}
    largest = max(counts.values())
    for name, count in counts.items():
        first = spellings.setdefault(re.sub(r"[\s_]+|\.$", "", unicodedata.normalize("NFKC", name).casefold()), name)
        parts = re.split(r"\s*[,;| ]\s*", name)
        if NO_CLASS.fullmatch(name) or SPLITS.get(name.lower()) in HELD_OUT:
            account.doubt(
                "labels", "image", f"in a class called `{name}`", None, count=count, advice="if it is none, remove them"
            )
        elif first != name and len(name) > 1:  # single letters such as "a" and "A" may be different classes
            fate = f"in the class `{name}`, beside `{first}`"
            account.doubt("labels", "image", fate, None, count=count, advice="if these are one, spell them alike")
        elif len(parts) > 1 and all(part in counts for part in parts):
            fate = "in a class whose name lists other classes"
            account.doubt(
                "labels", "image", fate, f"`{name}`", count=count, advice="several labels need a task of your own"
            )
        elif count == 1 and largest > 3 and name not in folders:
            account.doubt(
                "labels", "image", "alone in a class", repr(name), advice="if the label is misspelt, correct it"
            )


def _inner_folders(folder: Folder) -> dict[str, Folder]:
    """Return the sub-folders by name, looking through splits and through a folder that only wraps others."""
    inner = {}
    for name, below in folder.folders.items():
        if split_of(name) or (len(folder.folders) == 1 and below.folders):
            inner |= _inner_folders(below)
        else:
            inner[printable(name)] = below
    return inner


def is_portion(name: str) -> bool:
    """Return whether a folder's name denotes a date, batch or split instead of a class."""
    is_date = re.fullmatch(r"(19|20)\d\d([-_.]?\d\d){0,2}", name)
    words = {*words_of(name), *re.findall("[a-z]+", name.lower())}
    return bool(is_date or split_of(name) or words & PORTIONS)
