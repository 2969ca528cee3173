"""Loads a model's tokenizer and chat templates, and produces the same token ids as transformers does.

The "backend" is the `tokenizers` library. Both its version 1 and earlier versions are supported.
"""

import datetime
import functools
import itertools
import json
import pathlib
import re
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from jaxtyping import Int

from crossover_jax.finetuning.huggingface import hub, tokenizer_classes
from crossover_jax.finetuning.huggingface.template import Message, Template, TemplateError
from crossover_jax.trainer.files.model_files import read_json
from crossover_jax.trainer.processes.identity import digest

Ids = Int[np.ndarray, "tokens"]
TEXTS_PER_JOIN = 32  # documents per string in `encode_documents`
FEW_OFFSETS = 7  # for up to this many offsets in a text, it is fastest to tokenize the whole prefix before each
TOKEN_FLAGS = ("single_word", "lstrip", "rstrip", "normalized", "special")
BYTES_EOS = "<|endoftext|>"
BYTES_TEMPLATE = (
    "{% for message in messages %}{{ message.role + ':\\n' + message.content + eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}{{ 'assistant:\\n' }}{% endif %}"
)


class Tokenizer:
    """A model's tokenizer with its chat templates, made by `load` or `of_bytes`.

    Attributes:
      vocab_size: the largest id plus one.
      bos_ids: what the tokenizer puts before a text; often nothing.
      eos_id: the token that ends a document.
      eos_ids: all tokens at which its configs stop generation.
      has_template: whether it has a chat template.
      prints_date: whether a template prints the current date, as Llama 3.2's does.
      digest: identifies the tokenizer and its templates.
    """

    def __init__(self, files: Mapping[str, bytes], model_config: Mapping[str, Any], stop_ids: Sequence[int] = ()):
        self._files = dict(files)
        self._arguments = (self._files, dict(model_config), tuple(stop_ids))
        config = _tokenizer_config(files)
        name = tokenizer_classes.class_name(config, dict(model_config))
        fields = tokenizer_classes.apply_class_rules(json.loads(files["tokenizer.json"]), name, config)
        self._class_name = name
        self._is_byte_level = tokenizer_classes.is_byte_level(fields)
        self._named = _named_tokens(tokenizer_classes.DEFAULT_TOKENS.get(name, {}) | config)
        self._backend = _build_backend(fields, config, list(self._named.values()))
        self._sources = _template_sources(files, config)
        self._templates: dict[tuple[str, datetime.date | None], Template] = {}

        self.vocab_size = max(self._backend.get_vocab().values()) + 1
        self.bos_ids = self._find_bos_ids()
        eos_ids = [token for token in stop_ids if self._backend.id_to_token(token) is not None]
        if "eos_token" in self._named:
            eos_ids.insert(0, self._backend.token_to_id(self._named["eos_token"]))
        if not eos_ids:
            raise ValueError("tokenizer_config.json names no `eos_token`")
        self.eos_ids = tuple(dict.fromkeys(eos_ids))
        self.eos_id = eos_ids[0]
        self.has_template = bool(self._sources)
        self.prints_date = any("strftime_now" in source for source in self._sources.values())
        names = repr((name, self.eos_ids, sorted(files))).encode()
        self.digest = digest(names, *(files[each] for each in sorted(files)))

    def __reduce__(self) -> tuple[Any, ...]:
        return Tokenizer, self._arguments

    @functools.cached_property
    def meaning(self) -> dict[str, str]:
        """Return hashes of the vocabulary and the chat templates.

        Unlike `digest`, they ignore the files' formatting.
        """
        vocabulary = json.dumps([self._backend.get_vocab(), self.bos_ids, self.eos_id], sort_keys=True)
        sources = {name: source.replace("\r\n", "\n").removesuffix("\n") for name, source in self._sources.items()}
        templates = json.dumps(sources, sort_keys=True)
        return {"vocabulary": digest(vocabulary.encode()), "chat template": digest(templates.encode())}

    @functools.cached_property
    def always_adds_space(self) -> bool:
        """Whether the tokenizer prepends a space even to a text that begins with one.

        The first release of Mistral 7B's tokenizer does so.
        """
        word, spaced, twice = (ids.tolist() for ids in self.encode_batch(["the", " the", "the the"]))
        return twice == word + word and spaced != word

    def encode(self, text: str, *, add_special_tokens: bool = True) -> list[int]:
        """Tokenize a text. With special tokens, as by default in transformers, `bos_ids` come first."""
        return self._backend.encode(text, add_special_tokens=add_special_tokens).ids

    def decode(self, ids: Sequence[int] | Ids, *, skip_special_tokens: bool = False) -> str:
        """Convert token ids to text. Ids beyond the vocabulary, for which many models have spare rows, are skipped."""
        known = [int(token) for token in ids if token < self.vocab_size]
        return self._backend.decode(known, skip_special_tokens=skip_special_tokens)

    def chat(self, messages: Sequence[Message], add_generation_prompt: bool = False, **options: Any) -> list[int]:
        """Tokenize a conversation as `apply_chat_template` does. `options` are template variables, such as `tools`."""
        text = self.template(options).render(messages, add_generation_prompt, options)
        return self.encode(text, add_special_tokens=False)

    def template(self, options: Mapping[str, Any], date: datetime.date | None = None) -> Template:
        """Return the template for a conversation with these variables. Raises `TemplateError` if there is none."""
        name = "default"
        if options.get("tools") is not None and "tool_use" in self._sources:
            name = "tool_use"
        if name not in self._sources:
            raise TemplateError(
                "messages need a chat template, and the model has no default one (take its instruction-tuned version, "
                "or put a chat_template.jinja into its folder)"
            )
        if (name, date) not in self._templates:
            eos_tokens = [self._backend.id_to_token(token) for token in self.eos_ids]
            special_tokens = [token.content for token in self._added_tokens.values() if token.special]
            files = [f"additional_chat_templates/{name}.jinja", "chat_template.jinja", "chat_template.json"]
            origin = next((file for file in files if file in self._files), "tokenizer_config.json")
            self._templates[name, date] = Template(
                self._sources[name], self._named, eos_tokens, special_tokens, date, origin
            )
        return self._templates[name, date]

    def stop_ids(self, *, is_chat: bool) -> tuple[int, ...]:
        """Return the tokens that stop generation: `eos_ids` and, in a chat, the end of a turn.

        The configs of Qwen's base models do not list the end-of-turn token.
        """
        if not is_chat or self.end_of_turn_id is None:
            return self.eos_ids
        return tuple(dict.fromkeys([*self.eos_ids, self.end_of_turn_id]))

    @functools.cached_property
    def end_of_turn_id(self) -> int | None:
        """Return the special token that follows an assistant's answer, if one does."""
        try:
            token = self.template({}).end_of_turn()
        except TemplateError:  # the template cannot render a plain question and answer
            return None
        return None if token is None else self._backend.token_to_id(token)

    @property
    def added_ids(self) -> list[int]:
        """Return the ids of the tokens added to the base vocabulary, such as special tokens."""
        return list(self._added_tokens)

    def with_end_of_turn(self, token: int) -> "Tokenizer":
        """Return a copy whose chat templates end each turn with `token`. The ids stay the same."""
        old, new = map(self._backend.id_to_token, (self.end_of_turn_id, token))
        aliases = [name for name, text in self._named.items() if text == old]  # such as `eos_token`
        assignments = "".join(f"{{% set {name} = {json.dumps(new)} %}}" for name in aliases)
        sources = {name: assignments + source.replace(old, new) for name, source in self._sources.items()}
        files = {name: content for name, content in self._files.items() if "chat_template" not in name}
        for name, source in sources.items():
            path = "chat_template.jinja" if name == "default" else f"additional_chat_templates/{name}.jinja"
            files[path] = source.encode()
        config = json.loads(files.get("tokenizer_config.json", "{}"))
        if "chat_template" in config:  # some programs look only there
            files["tokenizer_config.json"] = json.dumps(config | {"chat_template": sources["default"]}).encode()
        _, model_config, stop_ids = self._arguments
        return Tokenizer(files, model_config, stop_ids)

    def save(self, folder: pathlib.Path) -> None:
        """Save the tokenizer and its chat templates to `folder`.

        tokenizer.json is rewritten so that any program that reads only this file gets the token ids used in training.
        """
        config = _tokenizer_config(self._files)
        fields = tokenizer_classes.apply_class_rules(
            json.loads(self._files["tokenizer.json"]), self._class_name, config
        )
        fields["added_tokens"] = [
            {"id": number, "content": token.content, **{flag: getattr(token, flag) for flag in TOKEN_FLAGS}}
            for number, token in sorted(self._added_tokens.items())
        ]
        config = tokenizer_classes.portable_config(config | self._named, fields)
        config["add_bos_token"] = bool(self.bos_ids)  # llama.cpp and Ollama read these
        config["add_eos_token"] = self.encode("a")[-1] == self.eos_id
        rewritten = {
            "tokenizer.json": json.dumps(fields, ensure_ascii=False).encode(),
            "tokenizer_config.json": json.dumps(config, ensure_ascii=False, indent=2).encode(),
        }
        for name, content in (self._files | rewritten).items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(content)

    def encode_batch(self, texts: Sequence[str]) -> list[Ids]:
        """Tokenize texts on all cores, without adding special tokens."""
        # Avoid computing offsets. Before version 1 of tokenizers, that requires `encode_batch_fast`.
        encode = getattr(self._backend, "encode_batch_fast", self._backend.encode_batch)
        return [_ids_to_numpy(encoding) for encoding in encode(list(texts), add_special_tokens=False)]

    def encode_documents(self, texts: Sequence[str]) -> tuple[Ids, Int[np.ndarray, "texts"]]:
        """Tokenize texts into one array, each between BOS and EOS, and return it with their end offsets."""
        if self._can_join:
            # Fast path: join several texts into one, because fetching a short text's ids takes longer than tokenizing
            # it.
            groups = (texts[first : first + TEXTS_PER_JOIN] for first in range(0, len(texts), TEXTS_PER_JOIN))
            ids = np.concatenate(self.encode_batch([self._join_with_special_tokens(group) for group in groups]))
            stops = np.flatnonzero(ids == self.eos_id) + 1
            has_one_bos_each = not self.bos_ids or np.count_nonzero(ids == self.bos_ids[0]) == len(texts)
            if len(stops) == len(texts) and has_one_bos_each:  # otherwise a text itself contains BOS or EOS
                return ids, stops
        documents = [self.with_eos(self.with_bos(ids)) for ids in self.encode_batch(texts)]
        return np.concatenate(documents), np.cumsum([len(ids) for ids in documents])

    def with_bos(self, ids: Ids) -> Ids:
        """Prepend `bos_ids`, unless `ids` begin with them."""
        if tuple(ids[: len(self.bos_ids)]) == self.bos_ids:
            return ids
        return np.concatenate([self.bos_ids, ids])

    def with_eos(self, ids: Ids) -> Ids:
        """Append `eos_id`, unless `ids` end with it."""
        if len(ids) and ids[-1] == self.eos_id:
            return ids
        return np.append(ids, self.eos_id)

    def tokens_within(self, text: str, ids: Ids, spans: Sequence[tuple[int, int]]) -> list[slice]:
        """Convert character spans of `text` to the slices of its token `ids` that overlap them.

        Version 1 of tokenizers has no offsets, so the tokens' lengths in bytes are added up.
        """
        stops = self._bytes_per_token.take(ids).cumsum()
        keeps_bytes = self._is_byte_level or self._class_name == "GemmaTokenizer"
        # If tokenizing has kept the text's bytes, its UTF-8 offsets can be used directly.
        is_verbatim = keeps_bytes and len(ids) > 0 and stops[-1] == len(text.encode())
        char_offsets = sorted({0, *itertools.chain(*spans)})
        if is_verbatim:
            lengths = (len(text[start:stop].encode()) for start, stop in itertools.pairwise(char_offsets))
            byte_offsets = list(itertools.accumulate(lengths, initial=0))
        else:
            byte_offsets = self._normalized_widths(text, char_offsets, self._bytes_per_token.take(ids).sum())
        to_byte = dict(zip(char_offsets, byte_offsets, strict=True))
        return [
            slice(stops.searchsorted(to_byte[start], side="right"), stops.searchsorted(to_byte[stop], side="left") + 1)
            for start, stop in spans
        ]

    def _normalized_widths(self, text: str, places: list[int], total: int) -> list[int]:
        """Convert character offsets to byte offsets in the normalized text, which has `total` bytes."""

        def width(start: int, stop: int) -> int:
            """Return the total length in bytes of the tokens of `text[start:stop]`."""
            return int(self._bytes_per_token[self.encode(text[start:stop], add_special_tokens=False)].sum())

        if len(places) > FEW_OFFSETS:
            # Fast path: measure each piece between two offsets by how many bytes it adds to the preceding piece. Any
            # space that the tokenizer prepends cancels out in this difference.
            parts = zip([0, *places], places, [*places[1:], len(text)], strict=False)
            added = (width(before, stop) - width(before, start) for before, start, stop in parts)
            *widths, whole = itertools.accumulate(added, initial=0)
            if whole == total:
                return widths
        return [width(0, place) for place in places]

    @functools.cached_property
    def _added_tokens(self) -> dict[int, Any]:
        """Return the tokens added to the base vocabulary, by id, in any version of tokenizers."""
        if hasattr(self._backend, "added_tokens"):
            return self._backend.added_tokens
        return self._backend.get_added_tokens_decoder()

    @functools.cached_property
    def _bytes_per_token(self) -> Int[np.ndarray, "vocabulary"]:
        """Return how many bytes of text each token of the vocabulary stands for."""
        widths = np.zeros(self.vocab_size, np.int64)
        for token, number in self._backend.get_vocab().items():
            if number in self._added_tokens:
                widths[number] = len(token.encode())
            elif self._is_byte_level:
                widths[number] = len(token)
            elif re.fullmatch("<0x[0-9A-F]{2}>", token):
                widths[number] = 1
            else:
                widths[number] = len(token.replace("▁", " ").encode())
        return widths

    @functools.cached_property
    def _can_join(self) -> bool:
        """Return whether texts keep their ids when joined by special tokens. With SentencePiece they often do not."""
        texts = ["one", "two\n", " three ", "four"]
        alone = [[*self.bos_ids, *ids, self.eos_id] for ids in self.encode_batch(texts)]
        (joined,) = self.encode_batch([self._join_with_special_tokens(texts)])
        return joined.tolist() == list(itertools.chain.from_iterable(alone))

    def _join_with_special_tokens(self, texts: Sequence[str]) -> str:
        bos = "".join(map(self._backend.id_to_token, self.bos_ids))
        eos = self._backend.id_to_token(self.eos_id)
        return bos + (eos + bos).join(texts) + eos

    def _find_bos_ids(self) -> tuple[int, ...]:
        """Find the tokens that the tokenizer puts before every text.

        As in transformers 5, tokenizer.json alone decides; `add_bos_token` in the config does not.
        """
        bare = self.encode("a", add_special_tokens=False)
        return tuple(itertools.takewhile(lambda token: token not in bare, self.encode("a")))


def load(folder: str | pathlib.Path, *, base_eos_ids: Sequence[int] = ()) -> Tokenizer:
    """Return the tokenizer of the model in `folder`. Raises `ValueError` if it has none, or one that cannot be read.

    `base_eos_ids` are for an adapter's folder, which often has no config that says where generation stops.
    """
    folder = pathlib.Path(folder)
    if not (folder / "tokenizer.json").is_file():
        raise ValueError(
            f"{folder} must hold a tokenizer.json: copy the model's into it, or write one with transformers, by "
            "`AutoTokenizer.from_pretrained(folder).save_pretrained(folder)`."
        )
    model_config = _read_optional_json(folder / hub.CONFIG)
    generation_config = _read_optional_json(folder / "generation_config.json")
    stop_ids = generation_config.get("eos_token_id", model_config.get("eos_token_id", list(base_eos_ids)))
    if not isinstance(stop_ids, list):
        stop_ids = [stop_ids]
    try:
        paths = [path for pattern in (*hub.TOKENIZER_FILES, hub.SENTENCEPIECE) for path in folder.glob(pattern)]
        files = {path.relative_to(folder).as_posix(): path.read_bytes() for path in paths}
        return Tokenizer(files, model_config, [token for token in stop_ids if isinstance(token, int) and token >= 0])
    except Exception as error:  # tokenizers raises plain exceptions
        raise ValueError(f"The tokenizer in {folder} cannot be read ({error}): mend it, or fetch it again.") from None


def of_bytes() -> Tokenizer:
    """Return a tokenizer whose ids are the bytes of UTF-8, and 256 for the end of a document or of a turn."""
    byte_level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True, "use_regex": True}
    eos = {"id": 256, "content": BYTES_EOS, **dict.fromkeys(TOKEN_FLAGS, False), "special": True}
    vocab = {character: byte for byte, character in enumerate(_byte_characters())}
    fields = {
        "version": "1.0",
        "added_tokens": [eos],
        "normalizer": None,
        "pre_tokenizer": byte_level,
        "post_processor": None,
        "decoder": byte_level,
        "model": {"type": "BPE", "vocab": vocab, "merges": []},
    }
    config = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": BYTES_EOS, "pad_token": BYTES_EOS}
    files = {
        "tokenizer.json": json.dumps(fields).encode(),
        "tokenizer_config.json": json.dumps(config, indent=2).encode(),
        "chat_template.jinja": BYTES_TEMPLATE.encode(),
    }
    return Tokenizer(files, {})


def _byte_characters() -> list[str]:
    """List the character for each byte in byte-level BPE: visible ones as in Latin-1, the others from U+0100 on."""
    spare = map(chr, itertools.count(256))
    return [chr(byte) if chr(byte).isprintable() and byte != 32 else next(spare) for byte in range(256)]


def _read_optional_json(path: pathlib.Path) -> dict[str, Any]:
    return read_json(path) if path.is_file() else {}


def _tokenizer_config(files: Mapping[str, bytes]) -> dict[str, Any]:
    """Parse tokenizer_config.json, merged with the special_tokens_map.json of older models."""
    config = json.loads(files.get("tokenizer_config.json", "{}"))
    if "added_tokens_decoder" in config:
        return config
    return config | json.loads(files.get("special_tokens_map.json", "{}"))


def _named_tokens(config: Mapping[str, Any]) -> dict[str, str]:
    """Return the config's special tokens by name, such as `bos_token` and `eos_token`."""
    named = {}
    for name, token in config.items():
        if isinstance(token, dict):
            token = token.get("content")
        if name.endswith("_token") and isinstance(token, str) and token:
            named[name] = token
    return named


def _build_backend(fields: Mapping[str, Any], config: Mapping[str, Any], named: Sequence[str]) -> Any:
    """Build the `tokenizers.Tokenizer`, including the tokens that only the config adds."""
    import tokenizers  # of the extra `huggingface`

    backend = tokenizers.Tokenizer.from_str(json.dumps(fields))
    added = config.get("added_tokens_decoder", {})
    for number in sorted(added, key=int):
        flags = {flag: added[number][flag] for flag in TOKEN_FLAGS if flag in added[number]}
        backend.add_tokens([tokenizers.AddedToken(added[number]["content"], **flags)])
    known = {token["content"] for token in [*fields.get("added_tokens", []), *added.values()]}
    extra_tokens = config.get("extra_special_tokens") or config.get("additional_special_tokens") or []
    if isinstance(extra_tokens, dict):
        extra_tokens = extra_tokens.values()
    special = [token for token in [*named, *extra_tokens] if isinstance(token, str) and token not in known]
    backend.add_special_tokens(special)
    if hasattr(backend, "compile"):  # from version 1 on; transformers 5 installs an earlier one
        return backend.compile()
    return backend


def _template_sources(files: Mapping[str, bytes], config: Mapping[str, Any]) -> dict[str, str]:
    """Return the Jinja source of each chat template by name. Separate files take precedence over the config."""
    sources = {}
    for name, content in files.items():
        if name.endswith(".jinja"):
            stem = pathlib.PurePath(name).stem
            sources["default" if stem == "chat_template" else stem] = content.decode()
    if sources:
        return sources
    entry = config.get("chat_template") or json.loads(files.get("chat_template.json", "{}")).get("chat_template")
    if isinstance(entry, list):
        return {each["name"]: each["template"] for each in entry}
    if isinstance(entry, str):
        return {"default": entry}
    return dict(entry or {})


def _ids_to_numpy(encoding: Any) -> Ids:
    if hasattr(encoding, "ids_dlpack"):  # a list would take longer than the tokenizing did
        return np.from_dlpack(encoding.ids_dlpack)
    return np.array(encoding.ids, np.int64)
