"""Documents as tokens on disk, and an index of their pieces: a whole document, or as much of it as a row holds."""

import dataclasses
import hashlib
import itertools
import re
import zlib
from collections.abc import Iterable, Iterator, Sequence
from typing import BinaryIO

import numpy as np

from crossover_jax.trainer.data.documents import columns, formats
from crossover_jax.trainer.data.documents.columns import Chat, Completion
from crossover_jax.trainer.data.documents.sources import BadInput
from crossover_jax.trainer.huggingface.template import TemplateError
from crossover_jax.trainer.huggingface.tokenizer import Ids, Tokenizer

TOKEN = np.dtype("<u4")
UNTRAINED = np.uint32(2**31)  # a bit of a stored token
PIECE = np.dtype(
    [
        ("start", "<i8"),  # in the file of tokens
        ("length", "<i4"),
        ("trained", "<i4"),  # tokens
        ("number", "<u4"),  # among the pieces of its document
        ("key", "<u4"),  # a hash of its document's text
    ]
)
SECTION = 2**16  # characters; a longer text is tokenized in sections
BATCH = 2**20  # characters that are tokenized at a time
# Tokenizers split text at these places anyway: before a single space, or else after a single line break.
CUTS = (re.compile(r".*\S(?= \w)", re.DOTALL), re.compile(r".*\S\n(?=\S)", re.DOTALL))

Place = tuple[int, int]  # the number of a file, and of a line or row in it


@dataclasses.dataclass
class Counts:
    """What became of the rows. The keys of the dicts are those of `report.REASONS`."""

    rows: int = 0
    chats: int = 0
    longest: int = 0  # tokens of a row that was too long
    noted: dict[str, int] = dataclasses.field(default_factory=dict)
    first_places: dict[str, Place] = dataclasses.field(default_factory=dict)
    example: tuple[int, int] | None = None  # start and length of the first piece that has a prompt

    def note(self, reason: str, place: Place) -> None:
        self.noted[reason] = self.noted.get(reason, 0) + 1
        self.first_places.setdefault(reason, place)


class Writer:
    """Tokenizes rows into two files. It holds one batch, however many rows there are and however long a text is."""

    def __init__(self, tokenizer: Tokenizer, sequence: int, tokens: BinaryIO, index: BinaryIO):
        self._tokenizer = tokenizer
        self._sequence = sequence
        self._tokens = tokens
        self._index = index
        self._num_tokens = 0
        self._texts: list[str] = []
        self._keys: list[int] = []
        self._characters = 0
        self._pieces: list[tuple[int, int, int, int, int]] = []
        self.hash = hashlib.sha256()  # of the tokens
        self.counts = Counts()

    def add(self, row: object, place: Place) -> None:
        """Take a row of `formats.read`. Raises `BadInput`."""
        self.counts.rows += 1
        try:
            if isinstance(row, formats.Plain):
                self._add_sections(sections(row.blocks), place)
                return
            document = columns.document(row, has_template=self._tokenizer.has_template)
            if isinstance(document, str) and len(document) <= SECTION:
                self._add_text(document)
            elif isinstance(document, str):
                self._add_sections(sections([document]), place)
            elif isinstance(document, Completion):
                self._add_completion(document, place)
            elif isinstance(document, Chat):
                self._add_chat(document, place)
            else:
                self.counts.note("empty", place)
        except UnicodeEncodeError as error:
            half = ascii(error.object[error.start])
            raise BadInput(f"the text has half of a surrogate pair, {half}, as a cut emoji leaves: remove it") from None
        except TemplateError as error:
            raise BadInput(str(error)) from None

    def flush(self) -> None:
        if self._texts:
            ids, stops = self._tokenizer.encode_documents(self._texts)
            start = self._write(ids)
            for stop, key in zip((start + stops).tolist(), self._keys, strict=True):
                self._cut(start, stop, key)
                start = stop
        self._texts = []
        self._keys = []
        self._characters = 0
        self._write_pieces()

    def _add_text(self, text: str) -> None:
        self._keys.append(_key(text))
        self._texts.append(text)
        self._count(len(text))

    def _add_sections(self, parts: Iterator[str], place: Place) -> None:
        first = next(parts, "")
        second = next(parts, None)
        if second is None:
            if first.strip():
                self._add_text(first)
            else:
                self.counts.note("empty", place)
            return
        start = self._num_tokens
        parts = itertools.chain([first, second], parts)
        last = np.zeros(0, np.int64)
        while batch := list(itertools.islice(parts, BATCH // SECTION)):
            for text in batch:
                text.encode()  # tokenizers would not say what is wrong
            last = np.concatenate(self._tokenizer.encode_batch(batch))
            if self._num_tokens == start:
                last = self._tokenizer.with_bos(last)
            self._write(last)
        self._write(self._tokenizer.with_eos(last)[len(last) :])
        self._cut(start, self._num_tokens, _key(first))

    def _add_completion(self, pair: Completion, place: Place) -> None:
        if not pair.completion.strip():
            self.counts.note("untrained", place)
            return
        text = pair.prompt + pair.completion
        key = _key(text)
        (bare,) = self._tokenizer.encode_batch([text])
        ids = self._tokenizer.with_bos(bare)
        (completion,) = self._tokenizer.tokens_within(text, bare, [(len(pair.prompt), len(text))])
        first = completion.start + len(ids) - len(bare)
        ids = self._tokenizer.with_eos(ids)
        if self._fits(ids, place):
            self._add_masked(ids, [slice(first, None)], key, place)

    def _add_chat(self, chat: Chat, place: Place) -> None:
        template = self._tokenizer.template(chat.options)
        messages = chat.messages
        if not template.knows_tools and (chat.options.get("tools") or any(map(_calls_tools, messages))):
            self.counts.note("tools", place)
            messages = [
                {**message, "content": message.get("content") or "", "tool_calls": None} for message in messages
            ]
        turns = [turn for turn in range(chat.first_trained, len(messages)) if _is_trained(messages[turn])]
        if not turns:
            self.counts.note("untrained", place)
            return
        text = template.render(messages, False, chat.options)
        text.encode()  # tokenizers would not say what is wrong
        (ids,) = self._tokenizer.encode_batch([text])
        if self._fits(ids, place):
            spans = template.spans(text, messages, turns, chat.options)
            key = _key("".join(message.get("content") or "" for message in messages))
            self._add_masked(ids, self._tokenizer.tokens_within(text, ids, spans), key, place)
            self.counts.chats += 1

    def _fits(self, ids: Ids, place: Place) -> bool:
        """An answer is not cut: without its end it would teach never to stop, and without its prompt to guess."""
        if len(ids) <= self._sequence:
            return True
        self.counts.note("long", place)
        self.counts.longest = max(self.counts.longest, len(ids))
        return False

    def _add_masked(self, ids: Ids, trained: Sequence[slice], key: int, place: Place) -> None:
        is_trained = np.zeros(len(ids), bool)
        for tokens in trained:
            is_trained[tokens] = True
        num_trained = int(np.count_nonzero(is_trained[1:]))
        if not num_trained:
            self.counts.note("untrained", place)
            return
        start = self._write(np.where(is_trained, ids, ids | UNTRAINED))
        self._pieces.append((start, len(ids), num_trained, 0, key))
        if self.counts.example is None:
            self.counts.example = (start, len(ids))
        self._count(len(ids))

    def _cut(self, start: int, stop: int, key: int) -> None:
        """Nothing predicts the first token of a piece, so a piece of one token is left out."""
        for number, first in enumerate(range(start, stop - 1, self._sequence)):
            length = min(self._sequence, stop - first)
            self._pieces.append((first, length, length - 1, number, key))
            if number % 4096 == 4095:
                self._write_pieces()

    def _count(self, characters: int) -> None:
        self._characters += characters + 32  # a tiny row takes room too
        if self._characters >= BATCH:
            self.flush()

    def _write(self, ids: Ids) -> int:
        """Append tokens, and return where they start."""
        stored = ids.astype(TOKEN)
        self._tokens.write(stored.data)
        self.hash.update(stored.data)
        self._num_tokens += len(ids)
        return self._num_tokens - len(ids)

    def _write_pieces(self) -> None:
        self._index.write(np.array(self._pieces, PIECE).tobytes())
        self._pieces = []


def sections(blocks: Iterable[str]) -> Iterator[str]:
    """A text in parts of at most `SECTION` characters. The cuts depend on the text alone, not on its blocks."""
    text = ""
    for block in blocks:
        text += block
        start = 0
        while len(text) - start > SECTION:
            stop = _cut_within(text, start + SECTION // 2, start + SECTION)
            yield text[start:stop]
            start = stop
        text = text[start:]
    if text:
        yield text


def _cut_within(text: str, start: int, stop: int) -> int:
    for pattern in CUTS:
        if found := pattern.match(text, start, stop):
            return found.end()
    return stop


def _key(text: str) -> int:
    return zlib.crc32(text.encode())


def _calls_tools(message: columns.Message) -> bool:
    return bool(message.get("tool_calls"))


def _is_trained(message: columns.Message) -> bool:
    """OpenAI's format gives the `weight` 0 to a turn that is only context."""
    if message["role"] != "assistant" or message.get("weight") == 0:
        return False
    return _calls_tools(message) or bool(message["content"].strip())
