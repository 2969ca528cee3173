"""The types of document that a row can become, and the remarks that go into the data report."""

from typing import Any, NamedTuple

Message = dict[str, Any]  # a message in the format of chat templates. One with a `weight` of 0 is not trained.
MAPPING = "--config.dataset.columns"


class Completion(NamedTuple):
    """Two texts that are joined as they are; the second is trained."""

    prompt: str
    completion: str


class Chat(NamedTuple):
    """A conversation. The assistant's messages from number `first_trained` on are trained."""

    messages: list[Message]
    options: dict[str, Any]  # variables of the template, such as `tools`
    first_trained: int = 0


Document = str | Completion | Chat


class Remark(NamedTuple):
    """A note in the data report on what happened to a row. With `accepted_by`, it is a doubt."""

    # What happened, worded to follow a count, as in "3 rows left out as empty".
    fate: str
    advice: str = ""
    accepted_by: str = ""  # as in `account.Entry`


class Tally(NamedTuple):
    """The number of rows in a batch that share a remark, and the index of the first."""

    remark: Remark
    num_rows: int
    first: int


EMPTY = Remark("left out as empty")
UNTRAINED = Remark("left out with nothing to train (no completion, or no answer of the assistant)")
