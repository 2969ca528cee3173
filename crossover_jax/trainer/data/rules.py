"""Defines how each `config.dataset.reader_version` reads files.

A resumed run keeps the version that it started with, so the rules of a released version must never change.
"""

import re
from typing import NamedTuple

from crossover_jax.trainer.data.split_names import VOCABULARY, Vocabulary

LATEST = 4


class Rules(NamedTuple):
    """The behaviours in which versions of the data readers differ. The defaults are those of the latest."""

    text_names: Vocabulary = VOCABULARY
    image_names: Vocabulary = VOCABULARY
    # From version 4 on:
    reads_split_flags: bool = True  # columns such as `Is Test` split a table of images, and not only `is_valid`
    # From version 3 on:
    # As in Hugging Face `datasets`, a split's keyword counts anywhere in a name, and shard names take precedence.
    follows_datasets: bool = True
    skips_linked_copies: bool = True  # a folder of text is read once, however many links lead to it
    labels_choices: bool = True  # multiple-choice options get numbers or letters if the answer is such a label
    renders_excerpts: bool = True  # the turns of a long chat are located by rendering excerpts of it
    # From version 2 on:
    has_column_roles: bool = True  # otherwise text is read by `documents.version1`, and images by their folders alone
    adapts_chats: bool = True  # chats are rewritten to suit the template, and the rendered text is checked
    drops_space_at_cuts: bool = True  # later sections of a long text lose their leading space if the tokenizer adds one
    records_date: bool = True  # the run stores the date that a chat template prints
    # The value range of images with more than 8 bits per channel is measured.
    measures_deep_pixels: bool = True


def get_reader_rules(version: int) -> Rules:
    """Return the rules of a version of the data readers. Raises `ValueError` for an unknown one."""
    if version not in RULES:
        raise ValueError(f"`config.dataset.reader_version` must be from 1 to {LATEST}, got {version}: leave it out.")
    return RULES[version]


def _split_text_file_name_v1(name: str) -> list[str]:
    return re.findall(r"[^\W\d_]+", re.sub(r"\d+-of-\d+.*", "", name.lower()))


def _split_text_file_name_v2(name: str) -> list[str]:
    words = []
    for word in _split_text_file_name_v1(re.sub(r"(h[eo]ld)[ _-]out", r"\1out", name.lower())):
        stem = re.sub(r"(data)?(set)?s?$|^(split|part|shard|examples|samples)$", "", word)
        if stem in _VERSION_1.text_names.splits and word != f"{stem}s":
            words.append(stem)
        elif stem:
            words.append("validation" if word in ("evaluation", "holdout", "heldout") else word)
    return words


def _split_image_folder_name_v1(name: str) -> list[str]:
    return re.findall("[a-z]+", name.lower())


def _split_image_folder_name_v2(name: str) -> list[str]:
    fillers = "(?:data|sets?|images?|imgs?|photos|pics|pictures|samples|files|split|dir|folder|labels?)*"
    words = _split_image_folder_name_v1(name) + [
        word.lower() for word in re.findall(f"[A-Z][a-z]+(?=(?i:{fillers})$)", name)
    ]
    return words + [re.sub(f"^{fillers}|{fillers}$", "", word) for word in words]


_TEXT_SPELLINGS = {"train": "train training", "validation": "validation valid val dev eval", "test": "test testing"}
_IMAGE_SPELLINGS_1 = _TEXT_SPELLINGS | {"validation": "validation valid val dev eval evaluation"}
_IMAGE_SPELLINGS_2 = {
    "train": "train training trainval trn",
    "validation": "validation valid val dev eval evaluation validate",
    "test": "test testing holdout heldout tst",
}
_VERSION_3 = Rules(reads_split_flags=False)
_VERSION_2 = _VERSION_3._replace(
    text_names=Vocabulary(_TEXT_SPELLINGS, _split_text_file_name_v2),
    image_names=Vocabulary(_IMAGE_SPELLINGS_2, _split_image_folder_name_v2),
    follows_datasets=False,
    skips_linked_copies=False,
    labels_choices=False,
    renders_excerpts=False,
)
_VERSION_1 = _VERSION_2._replace(
    text_names=Vocabulary(_TEXT_SPELLINGS, _split_text_file_name_v1),
    image_names=Vocabulary(_IMAGE_SPELLINGS_1, _split_image_folder_name_v1),
    has_column_roles=False,
    adapts_chats=False,
    drops_space_at_cuts=False,
    records_date=False,
    measures_deep_pixels=False,
)
LATEST_RULES = Rules()
RULES = {1: _VERSION_1, 2: _VERSION_2, 3: _VERSION_3, LATEST: LATEST_RULES}
