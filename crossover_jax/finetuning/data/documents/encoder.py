"""Converts a batch of rows to tokens with loss masks. It writes no files, so it can run in a subprocess.

A row becomes a document (`columns.Reader`). Chats and completions are then rendered, tokenized and masked. Plain text
stays a string, which `pieces.Writer` tokenizes.
"""

import dataclasses
import functools
import itertools
import zlib
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from crossover_jax.finetuning.data.documents import audit, kinds
from crossover_jax.finetuning.data.documents.dialect import Dialect
from crossover_jax.finetuning.data.documents.kinds import Chat, Completion, Message, Remark, Tally
from crossover_jax.finetuning.data.documents.reading import Reading
from crossover_jax.finetuning.data.documents.sources import BadInput
from crossover_jax.finetuning.huggingface.template import Template, TemplateError
from crossover_jax.finetuning.huggingface.tokenizer import Ids, Tokenizer
from crossover_jax.trainer.data.account import Account, Entry
from crossover_jax.trainer.limits import OverBudget

TOKEN = np.dtype("<u4")
UNTRAINED = np.uint32(2**31)  # set in a stored token that the loss ignores
TOO_LONG = Remark("left out for more tokens than a row holds", accepted_by="skipped")
NO_TOOLS = Remark(
    "with tools or their calls (`tools`, `tool_calls`), which the model's chat template does not show",
    "take a model that is made for tools",
    "template",
)
SETS = ("seen", "graded", "dropping", "dividing", "splits")  # which `Counts` takes from `columns.Reader`

Place = tuple[int, int]  # (index of the file, line or row number in that file)


class Batch(NamedTuple):
    places: list[Place]
    rows: list[Any]


class BadRow(Exception):
    """An invalid row. The exception's arguments are the error message and the row's `Place`."""


class Masked(NamedTuple):
    """A tokenized chat or completion, whose tokens outside the loss have the bit `UNTRAINED`."""

    tokens: bytes
    num_trained: int
    # The hash of the text, which decides whether the document is held out.
    key: int


Documents = Sequence[str | Masked | None]  # one for each row; None or "" if it is left out


@dataclasses.dataclass
class Counts:
    """Statistics of the rows that were read. `columns.Reader` explains the sets."""

    rows: int = 0
    chats: int = 0
    longest: int = 0  # the token count of the longest row that was left out as too long
    account: Account = dataclasses.field(default_factory=Account)
    seen: set[str] = dataclasses.field(default_factory=set)
    graded: set[str] = dataclasses.field(default_factory=set)
    dropping: set[str] = dataclasses.field(default_factory=set)
    dividing: set[str] = dataclasses.field(default_factory=set)
    splits: set[str] = dataclasses.field(default_factory=set)

    def add(self, later: "Counts") -> None:
        self.rows += later.rows
        self.chats += later.chats
        self.longest = max(self.longest, later.longest)
        self.account.merge(later.account)
        for name in SETS:
            getattr(self, name).update(getattr(later, name))

    def to_json(self) -> dict[str, Any]:
        fields = {name: sorted(value) if isinstance(value, set) else value for name, value in vars(self).items()}
        return fields | {"account": self.account.to_json()}

    @classmethod
    def from_json(cls, fields: dict[str, Any]) -> "Counts":
        sets: dict[str, Any] = {name: set(fields[name]) for name in SETS}
        return cls(**fields | sets | {"account": Account.from_json(fields["account"])})


class Encoded(NamedTuple):
    places: list[Place]
    documents: list[str | Masked]  # plain texts are tokenized later, in bulk
    counts: Counts


class _Rendered(NamedTuple):
    text: str
    source: Chat | Completion
    turns: Sequence[int] = ()  # the indices of the messages that the loss covers


class Encoder:
    """Converts batches of rows to documents, and tokenizes the chats and completions among them."""

    def __init__(self, tokenizer: Tokenizer, reading: Reading):
        self._tokenizer = tokenizer
        self._reading = reading
        self._reader = reading.reader(has_template=tokenizer.has_template)
        self._dialect = functools.cache(Dialect)

    def __reduce__(self) -> tuple[Any, ...]:
        return Encoder, (self._tokenizer, self._reading)

    def __call__(self, batch: Batch) -> Encoded:
        """Convert a batch of rows to plain texts and loss-masked tokens. Raises `BadRow`."""
        counts = Counts(len(batch.rows), **{name: getattr(self._reader, name) for name in SETS})
        documents, tallies = self._plain_texts(batch) or self._encode_row_by_row(batch, counts)
        for (fate, advice, accepted_by), num_rows, first in tallies:
            doubted = num_rows if accepted_by else 0
            counts.account.add(Entry("row", fate, num_rows, batch.places[first], advice, accepted_by, doubted))
        return Encoded(list(itertools.compress(batch.places, documents)), list(filter(None, documents)), counts)

    def _plain_texts(self, batch: Batch) -> tuple[Documents, list[Tally]] | None:
        """Read the batch by the fast path for plain text, or return None if that does not apply."""
        try:
            plain = self._reader.plain_texts(batch.rows)
            for text in itertools.filterfalse(str.isascii, plain[0] if plain else ()):
                _require_valid_unicode(text)
        except BadInput:  # the slow path raises it again, with its line
            return None
        return plain

    def _encode_row_by_row(self, batch: Batch, counts: Counts) -> tuple[Documents, list[Tally]]:
        remarks: list[list[Remark]] = [[] for _ in batch.rows]
        drafts = []
        documents: list[str | Masked | None] = []
        number = 0
        try:
            for number, row in enumerate(batch.rows):
                drafts.append(self._render_row(row, remarks[number]))
            ids = iter(self._tokenizer.encode_batch([draft.text for draft in drafts if isinstance(draft, _Rendered)]))
            for number, draft in enumerate(drafts):
                if isinstance(draft, _Rendered):
                    documents.append(self._apply_loss_mask(draft, next(ids), remarks[number], counts))
                else:
                    documents.append(draft)
        except (BadInput, TemplateError, OverBudget) as error:
            raise BadRow(str(error), batch.places[number]) from None
        except RecursionError:
            raise BadRow("the row is nested too deeply: remove it", batch.places[number]) from None
        return documents, _count_remarks(remarks)

    def _render_row(self, row: Any, remarks: list[Remark]) -> str | _Rendered | None:
        """Convert a row to the text that will be tokenized, or None if it has nothing to train on."""
        document = self._reader.document(row, remarks)
        if document is None:
            return None
        if isinstance(document, str):
            return _require_valid_unicode(document)
        if isinstance(document, Chat):
            template = self._get_chat_template(document)
            chat = self._adapt_chat(document, template, remarks)
            numbers = range(chat.first_trained, len(chat.messages))
            if turns := [number for number in numbers if _is_trained(chat.messages[number])]:
                return _Rendered(_render_chat(chat, template, has_lost_tools=NO_TOOLS in remarks), chat, turns)
        elif document.completion.strip():
            return _Rendered(_require_valid_unicode(document.prompt + document.completion), document)
        remarks.append(kinds.UNTRAINED)
        return None

    def _get_chat_template(self, chat: Chat) -> Template:
        return self._tokenizer.template(chat.options, self._reading.date)

    def _adapt_chat(self, chat: Chat, template: Template, remarks: list[Remark]) -> Chat:
        """Rewrite a chat for the template, and remove its tools if the template supports none."""
        if not template.knows_tools and (chat.options.get("tools") or any(map(_calls_tools, chat.messages))):
            remarks.append(NO_TOOLS)
            messages = [{**each, "content": each.get("content") or "", "tool_calls": None} for each in chat.messages]
            chat = Chat(messages, {**chat.options, "tools": None}, chat.first_trained)
        return self._dialect(template).adapted(chat, remarks)

    def _apply_loss_mask(self, draft: _Rendered, text_ids: Ids, remarks: list[Remark], counts: Counts) -> Masked | None:
        """Mark the tokens that the loss ignores. Return None if the document is too long or has no target."""
        tokenizer = self._tokenizer
        text, source, turns = draft
        ids = text_ids if isinstance(source, Chat) else tokenizer.with_eos(tokenizer.with_bos(text_ids))
        # Drop the document instead of truncating it. An answer without its end would teach the model never to stop, and
        # an answer without its prompt would teach it to guess.
        if len(ids) > self._reading.sequence:
            remarks.append(TOO_LONG)
            counts.longest = max(counts.longest, len(ids))
            return None
        require_embedded(ids, tokenizer, self._reading.vocab_size)
        if isinstance(source, Chat):
            template = self._get_chat_template(source)
            spans = template.spans(text, source.messages, turns, source.options)
            remarks.extend(audit.check(source, text, dict(zip(turns, spans, strict=True)), template))
            trained = tokenizer.tokens_within(text, ids, spans)
            key = hash_text("".join(message.get("content") or "" for message in source.messages))
            counts.chats += 1
        else:
            (completion,) = tokenizer.tokens_within(text, text_ids, [(len(source.prompt), len(text))])
            trained = [slice(completion.start + len(tokenizer.with_bos(text_ids)) - len(text_ids), None)]
            key = hash_text(text)
        stored = ids.astype(TOKEN) | UNTRAINED
        for tokens in trained:
            stored[tokens] = ids[tokens]
        num_trained = int(np.count_nonzero(stored[1:] < UNTRAINED))
        if not num_trained:
            remarks.append(kinds.UNTRAINED)
            return None
        return Masked(stored.tobytes(), num_trained, key)


def hash_text(text: str) -> int:
    """Return the hash that decides whether a document is held out."""
    return zlib.crc32(text.encode("utf-8", "surrogatepass"))


def require_embedded(ids: Ids, tokenizer: Tokenizer, vocab_size: int | None) -> None:
    """Raise `BadInput` for a token that the model's embedding lacks, such as the image token in Gemma 3."""
    if vocab_size is not None and len(ids) and ids.max() >= vocab_size:
        token = tokenizer.decode([ids.max()])
        raise BadInput(f"the text must keep to the model's {vocab_size:,} tokens, got {token!r}: remove it")


def _count_remarks(remarks: Sequence[list[Remark]]) -> list[Tally]:
    """Count the rows of a batch that have each remark, given one list of remarks per row."""
    rows_by_remarks: dict[tuple[Remark, ...], list[int]] = {}  # most rows have the same remarks
    for number, row_remarks in enumerate(remarks):
        rows_by_remarks.setdefault(tuple(row_remarks), []).append(number)
    tallies = []
    for row_remarks, numbers in rows_by_remarks.items():
        # Count a row once per reason. If it has both a note and a doubt for that reason, the doubt wins.
        by_fate = {remark.fate: remark for remark in sorted(row_remarks, key=lambda remark: bool(remark.accepted_by))}
        tallies.extend(Tally(remark, len(numbers), numbers[0]) for remark in by_fate.values())
    return tallies


def _render_chat(chat: Chat, template: Template, *, has_lost_tools: bool) -> str:
    try:
        return _require_valid_unicode(template.render(chat.messages, False, chat.options))
    except TemplateError as error:
        if has_lost_tools:
            raise BadInput(f"{error}, and knows no tools: {NO_TOOLS.advice}, or remove such rows") from None
        raise


def _require_valid_unicode(text: str) -> str:
    """Return the text, or raise `BadInput` for a lone surrogate, for which tokenizers gives no useful error."""
    try:
        if not text.isascii():
            text.encode()
    except UnicodeEncodeError as error:
        half = ascii(text[error.start])
        raise BadInput(f"the text has half of a surrogate pair, {half}, as a cut emoji leaves: remove it") from None
    return text


def _calls_tools(message: Message) -> bool:
    return bool(message.get("tool_calls"))


def _is_trained(message: Message) -> bool:
    """Return whether the loss covers a message: a non-empty assistant turn whose weight is not zero."""
    if message["role"] != "assistant" or message.get("weight") == 0:
        return False
    return _calls_tools(message) or bool(message["content"].strip())
