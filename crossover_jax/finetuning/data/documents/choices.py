"""Labels the options of multiple-choice questions, so that the prompt shows what an answer such as "B" means."""

import re
import string
from typing import Any

from crossover_jax.finetuning.data.documents import cells
from crossover_jax.finetuning.data.documents.kinds import Remark
from crossover_jax.finetuning.data.documents.sources import BadInput

NAMES = ("choices", "options", "endings", "candidates", "answer_choices")
# An answer that is a label, such as "B", "(2)", or pandas' "1.0" for 1.
KEY = re.compile(r"\(?(?P<key>-?[0-9]{1,3}|[A-Za-z])(\.0|[.)])?")
HAS_LABEL = re.compile(r"\s*\(?([0-9]{1,3}|[A-Za-z]) ?(\)|[.:](?!\d))")
UNAMBIGUOUS = "save the answer as the letter of its choice"


def add_labels(column: str, cell: Any, answer: Any, remarks: list[Remark]) -> list[str] | None:
    """Prefix the choices with numbers or letters to match the answer's style; return None if they need no labels.

    Raises `BadInput` if no choice has the answer's label.

    >>> [add_labels("choices", ["stone", "apple"], answer, []) for answer in (1, "B", "apple")]
    [['0. stone', '1. apple'], ['A. stone', 'B. apple'], None]
    """
    choices = cells.try_parse(cell)
    if not isinstance(choices, list) or not choices or any(isinstance(each, list | dict) for each in choices):
        return None
    texts = [cells.to_text(column, choice) for choice in choices]
    key_match = KEY.fullmatch(str(answer).strip())
    if key_match is None:
        names_a_choice = any(text.strip().lower() in str(answer).lower() for text in texts) or all(
            map(HAS_LABEL.match, texts)
        )
        if not names_a_choice and not cells.is_empty(answer):
            remarks.append(Remark(f"whose answer is neither one of the `{column}` nor a label"))
        return None
    key = key_match["key"]
    own_labels = [label[1].lower() for label in map(HAS_LABEL.match, texts) if label]
    if len(own_labels) == len(texts) and key.lower() in own_labels:
        return None
    labels: list[str] = [str(number) for number in range(len(texts))]
    if key.isalpha():
        alphabet = string.ascii_uppercase if key.isupper() else string.ascii_lowercase
        labels = list(alphabet[: len(texts)])
    # The answer looks like a label, but is also the text of a choice, so decide which is meant.
    if key_match[0] in texts:
        is_text = answer in choices or key not in labels  # the number 1 is not the string "1"
        if key in labels and texts[labels.index(key)] != key_match[0]:
            fate = f"whose answer is a choice and also the label of one, read as the {'choice' if is_text else 'label'}"
            remarks.append(
                Remark(fate, f"if that is wrong, begin the choices with A., B., ... and {UNAMBIGUOUS}", "labels")
            )
        if is_text:
            return None
    if key not in labels or len(labels) < len(texts):
        raise BadInput(
            f"the answer must be one of the {len(texts)} `{column}`, or its label from {labels[0]} to {labels[-1]}, "
            f"got {cells.shown(answer)}: count from 0, or {UNAMBIGUOUS}"
        )
    remarks.append(Remark(f"with `{column}` labelled from {labels[0]} on, as the answer is such a label"))
    return [f"{label}. {text}" for label, text in zip(labels, texts, strict=True)]
