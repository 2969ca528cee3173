"""Renders conversations with a model's chat template, as transformers does, and locates the assistant's turns.

A "turn" is one assistant message, identified by its index in the conversation. Its "span" is its range of characters in
the rendered text. `Template.spans` uses the template's `{% generation %}` tags if it has them. Otherwise it renders the
conversation up to the start and the end of each turn, and measures these prefixes. That takes quadratic time, so a long
chat is processed in "excerpts": shortened conversations of a few turns each.

Templates are untrusted code, so they run in Jinja's sandbox.
"""

import bisect
import datetime
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from crossover_jax.trainer.limits import MAX_ENTANGLED_MESSAGES, OverBudget

Message = Mapping[str, Any]
# Unicode reserves these noncharacters for a program's own use.
OPEN_MARKER = "\ufdd0"
CLOSE_MARKER = "\ufdd1"
PLACEHOLDER = "\ufdd2"
REASONING = ("reasoning_content", "thinking", "reasoning")  # alternative names of a message's reasoning field
EXCERPT_TURNS = 4  # turns to locate per excerpt of a long chat
SPACES = re.compile(r"\s*")


class Span(NamedTuple):
    """The characters `text[start:stop]`."""

    start: int
    stop: int


class TemplateError(ValueError):
    """The template cannot render a conversation. Callers add the record's location to the message."""


class Template:
    """A compiled template.

    Args:
      source: its Jinja text.
      variables: the tokenizer's named tokens, such as `bos_token`.
      eos_tokens: the tokens at which generation stops.
      special_tokens: all special tokens, any of which may end a turn.
      date: the date that the template's `strftime_now` formats. None: now.
      origin: the name of the template's file, for error messages.
    """

    def __init__(
        self,
        source: str,
        variables: Mapping[str, str],
        eos_tokens: Collection[str],
        special_tokens: Collection[str],
        date: datetime.date | None = None,
        origin: str = "chat_template.jinja",
    ):
        import jinja2  # of the extra `huggingface`

        from crossover_jax.finetuning.huggingface.sandbox import Sandbox, raise_exception

        self._sandbox = environment = Sandbox(origin)
        try:
            self._compiled = environment.compile_with_budget(source)
        except jinja2.TemplateSyntaxError as error:
            raise TemplateError(f"the chat template is not valid Jinja (line {error.lineno}: {error})") from None
        except (RecursionError, SyntaxError):
            raise TemplateError("the chat template is nested too deeply for Python") from None
        self._variables = {
            **environment.globals,
            "raise_exception": raise_exception,
            # Fix the time once, so that renderings can be compared.
            "strftime_now": (date or datetime.datetime.now()).strftime,
            "tools": None,
            "documents": None,
            **variables,
        }
        self._has_tags = re.search(r"{%[-+]?\s*generation\s*[-+]?%}", source) is not None
        self._eos_tokens = tuple(eos_tokens)
        self._special_tokens = tuple(sorted({*special_tokens, *eos_tokens}, key=len, reverse=True))
        self.knows_tools = "tool" in source
        self._words = frozenset(re.findall(r"\w+", source))

    def reads(self, name: str) -> bool:
        """Return whether the template mentions a variable, or a field of a message."""
        return name in self._words

    def has_stop_token(self, turn: str) -> bool:
        """Return whether a rendered turn has a token at which generation can stop."""
        return turn.rstrip().endswith(self._special_tokens) or any(token in turn for token in self._eos_tokens)

    def render(self, messages: Sequence[Message], add_generation_prompt: bool, options: Mapping[str, Any]) -> str:
        """Render a conversation as text. `options` are further variables of the template, such as `tools`."""
        variables = {**self._variables, **options}
        variables["messages"] = [_prepare_message(message) for message in messages]
        variables["add_generation_prompt"] = add_generation_prompt
        try:
            return self._sandbox.render(self._compiled, variables)
        except OverBudget:
            raise
        except Exception as error:  # a template can raise anything
            cause = " ".join(str(error).split()).rstrip(".")
            raise TemplateError(f"the model's chat template refuses the messages ({cause})") from None

    def end_of_turn(self) -> str | None:
        """Return the special token that follows an assistant's answer, if one does."""
        messages = [{"role": "user", "content": "?"}, {"role": "assistant", "content": PLACEHOLDER}]
        following = self.render(messages, False, {}).partition(PLACEHOLDER)[2].lstrip()
        return next((token for token in self._special_tokens if following.startswith(token)), None)

    def spans(
        self, text: str, messages: Sequence[Message], turns: Sequence[int], options: Mapping[str, Any]
    ) -> list[Span]:
        """Find the character span of each assistant turn in the rendered `text`, with its end-of-turn token."""
        tagged = self._find_tagged_spans(text, messages, options)
        if tagged:
            return [self._extend_to_end_of_turn(text, tagged[turn]) for turn in turns]
        if len(turns) <= 2 * EXCERPT_TURNS:
            return [self._find_span(text, messages, turn, options) for turn in turns]
        # A long chat: locate a few turns per excerpt, and use the whole chat only where an excerpt renders differently.
        spans: list[Span] = []
        num_misses = 0
        for first, message_indices in _split_into_excerpts(messages, turns):
            wanted = turns[first : first + EXCERPT_TURNS]
            excerpt_turns = [message_indices.index(turn) for turn in turns[max(first - 1, 0) : first + EXCERPT_TURNS]]
            excerpt = [messages[number] for number in message_indices]
            if excerpt_spans := self._spans_by_excerpt(
                text, excerpt, excerpt_turns, options, spans[-1] if spans else None
            ):
                spans += excerpt_spans
                continue
            num_misses += 1
            # Allow two misses, because templates may treat the first and the last excerpt specially.
            if num_misses > 2 and len(messages) > MAX_ENTANGLED_MESSAGES:
                raise TemplateError(
                    f"a chat must have at most {MAX_ENTANGLED_MESSAGES:,} messages where the chat template makes each "
                    f"turn depend on distant ones, got {len(messages):,}: split it, or add generation tags"
                )
            spans += [self._find_span(text, messages, turn, options) for turn in wanted]
        return spans

    def _spans_by_excerpt(
        self,
        text: str,
        excerpt: Sequence[Message],
        turns: Sequence[int],
        options: Mapping[str, Any],
        anchor: Span | None,
    ) -> list[Span]:
        """Locate turns in a long chat by rendering only an excerpt; empty if the excerpt renders differently.

        `anchor` is the known span of the first turn, which is not returned. It aligns the excerpt with `text`. If it is
        None, the two are aligned at their starts.
        """
        try:
            short_text = self.render(excerpt, False, options)
            spans = [self._find_span(short_text, excerpt, turn, options) for turn in turns]
        except TemplateError:
            return []
        start = shift = 0
        if anchor is not None:
            start = spans.pop(0).stop
            shift = anchor.stop - start
        if not text.startswith(short_text[start : spans[-1].stop], start + shift):
            return []
        return [Span(span.start + shift, span.stop + shift) for span in spans]

    def _find_tagged_spans(self, text: str, messages: Sequence[Message], options: Mapping[str, Any]) -> dict[int, Span]:
        """Find the spans inside `generation` tags, by message number; empty unless each assistant turn has one."""
        if not self._has_tags:
            return {}
        marked = self.render(
            messages, False, {**options, "generation_open": OPEN_MARKER, "generation_close": CLOSE_MARKER}
        )
        marks = re.finditer(f"[{OPEN_MARKER}{CLOSE_MARKER}]", marked)
        # Subtracting the number of earlier markers gives offsets in the text without markers.
        offsets = [mark.start() - earlier for earlier, mark in enumerate(marks)]
        turns = [turn for turn, message in enumerate(messages) if message["role"] == "assistant"]
        if len(offsets) != 2 * len(turns) or marked.replace(OPEN_MARKER, "").replace(CLOSE_MARKER, "") != text:
            return {}
        return dict(zip(turns, map(Span, offsets[::2], offsets[1::2]), strict=True))

    def _find_span(self, text: str, messages: Sequence[Message], turn: int, options: Mapping[str, Any]) -> Span:
        """Locate one assistant turn in `text`, by rendering the conversation up to its start and up to its end."""
        start = self._prefix_length(text, messages[:turn], True, options)
        stop = len(text)
        if turn < len(messages) - 1:
            stop = self._prefix_length(text, messages[: turn + 1], False, options)
        if start is None or stop is None:
            replaced = self._find_span_by_replacement(text, messages, turn, options)
            if start is None:
                start = replaced.start
            if stop is None:
                return self._extend_to_end_of_turn(text, Span(start, replaced.stop))
        return self._trim_to_end_of_turn(text, Span(start, stop))

    def _prefix_length(
        self, text: str, messages: Sequence[Message], add_generation_prompt: bool, options: Mapping[str, Any]
    ) -> int | None:
        """Return the length of the first messages in `text`; None if they look different when nothing follows them."""
        if not messages:
            return None
        try:
            prefix = self.render(messages, add_generation_prompt, options)
        except TemplateError:
            return None
        return len(prefix) if text.startswith(prefix) else None

    def _find_span_by_replacement(
        self, text: str, messages: Sequence[Message], turn: int, options: Mapping[str, Any]
    ) -> Span:
        """Locate an assistant turn by replacing it with a placeholder and comparing the two renderings.

        This needs no prefixes: Qwen3's template, for one, renders the last turn with a block for thoughts and earlier
        ones without.
        """
        with_placeholder = [*messages[:turn], {"role": "assistant", "content": PLACEHOLDER}, *messages[turn + 1 :]]
        before, placeholder, after = self.render(with_placeholder, False, options).partition(PLACEHOLDER)
        if not placeholder or not text.endswith(after):
            raise TemplateError(f"the model's chat template does not show where message {turn + 1} begins and ends")
        # The turn starts where the common prefix of the two renderings ends.
        start = bisect.bisect(range(1, len(before) + 1), False, key=lambda size: not text.startswith(before[:size]))
        return Span(start, len(text) - len(after))

    def _extend_to_end_of_turn(self, text: str, span: Span) -> Span:
        """Extend a span over the end-of-turn token after it, without which the model would never learn to stop."""
        if text[span.start : span.stop].rstrip().endswith(self._eos_tokens):
            return span
        following = next(SPACES.finditer(text, span.stop)).end()
        for token in self._special_tokens:
            if text.startswith(token, following):
                is_next_header = token not in self._eos_tokens and self._ends_with_special(text, span)
                if not is_next_header:
                    return Span(span.start, following + len(token))
        return span

    def _trim_to_end_of_turn(self, text: str, span: Span) -> Span:
        """Cut a span after its end-of-turn token: generation stops there, before the line break."""
        turn = text[span.start : span.stop]
        ends = [turn.rindex(token) + len(token) for token in self._eos_tokens if token in turn]
        if ends:
            return Span(span.start, span.start + max(ends))
        if self._ends_with_special(text, span):
            return Span(span.start, span.start + len(turn.rstrip()))
        return span

    def _ends_with_special(self, text: str, span: Span) -> bool:
        return text[span.start : span.stop].rstrip().endswith(self._special_tokens)


def _split_into_excerpts(messages: Sequence[Message], turns: Sequence[int]) -> Iterator[tuple[int, list[int]]]:
    """Split a long chat into excerpts; yield for each an offset into `turns` and its messages' numbers.

    An excerpt holds a few turns, the turn before them, and the messages that templates treat specially: the first one,
    the last user message and the last one. Cuts fall only before assistant messages, so that roles still alternate and
    tool calls keep their results.
    """
    cuts = [0, *(number for number, message in enumerate(messages) if message["role"] == "assistant"), len(messages)]

    def around(first: int, last: int) -> range:
        """Return the message indices from `first` to `last`, extended to the nearest cut on each side."""
        return range(cuts[bisect.bisect(cuts, first) - 1], cuts[bisect.bisect(cuts, last)])

    question = max((number for number, message in enumerate(messages) if message["role"] == "user"), default=0)
    always_kept = {number for special in (0, question, len(messages) - 1) for number in around(special, special)}
    for first in range(0, len(turns), EXCERPT_TURNS):
        last_turn = turns[min(first + EXCERPT_TURNS, len(turns)) - 1]
        yield first, sorted(always_kept.union(around(turns[first - 1] if first else 0, last_turn)))


def _prepare_message(message: Message) -> dict[str, Any]:
    """Drop a message's None fields, and copy its reasoning to each name that templates read."""
    fields = {name: value for name, value in message.items() if value is not None}
    for name in REASONING:
        if name in fields:
            return {"thinking": fields[name], **fields, "reasoning_content": fields[name]}
    return fields
