"""Tiny tokenizers of each family, texts and chats, and what transformers makes of them.

    python tests/finetuning/documents/tokenizer_cases.py > tests/finetuning/documents/transformers.jsonl

That needs transformers, and nothing of this project. With a folder as argument, it answers for that tokenizer.
"""

import json
import pathlib
import sys
import tempfile

CHATML = (
    "{% for m in messages %}{% if loop.first and m.role != 'system' %}<|im_start|>system\nBe brief.<|im_end|>\n"
    "{% endif %}{{ '<|im_start|>' + m.role + '\n' + m.content + '<|im_end|>\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
)
# Like Qwen3's, it shows thoughts only after the last question, so the start of a chat is rendered differently alone.
THINKING = """
{%- set seen = namespace(question=-1) %}
{%- for m in messages %}{% if m.role == 'user' %}{% set seen.question = loop.index0 %}{% endif %}{% endfor %}
{%- if tools %}{{ '<|im_start|>system\\n' + tools | tojson + '<|im_end|>\\n' }}{% endif %}
{%- for m in messages %}
    {{- '<|im_start|>' + m.role + '\\n' }}
    {%- if m.role == 'assistant' and loop.index0 > seen.question and (loop.last or m.reasoning_content) %}
        {{- '<think>' + m.reasoning_content | default('') + '</think>' }}
    {%- endif %}
    {{- m.content }}
    {%- for call in m.tool_calls %}{{ '<call>' + call.function | tojson + '</call>' }}{% endfor %}
    {{- '<|im_end|>\\n' }}
{%- endfor %}
{%- if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}
"""
# The end-of-turn token is outside the tags, as in many templates.
TAGGED = (
    "{{ bos_token }}{% for m in messages %}{{ '[' + m.role + ']\n' }}{% if m.role == 'assistant' %}"
    "{% generation %}{{ m.content | trim }}{% endgeneration %}{% else %}{{ m.content | trim }}{% endif %}<|eot|>"
    "{% endfor %}{% if add_generation_prompt %}{{ '[assistant]\n' }}{% endif %}"
)
# Like Mistral's, it moves the system's message into the last question.
INSTRUCT = (
    "{{ bos_token }}{% set asked = messages | selectattr('role', 'eq', 'user') | list %}{% for m in messages %}"
    "{% if m.role == 'user' %}[INST] {% if m is sameas asked[-1] and messages[0].role == 'system' %}"
    "{{ messages[0].content }} {% endif %}{{ m.content }} [/INST]{% elif m.role == 'assistant' %}"
    "{{ ' ' + m.content + ' ' + eos_token }}{% elif m.role != 'system' %}{{ raise_exception('No such role.') }}"
    "{% endif %}{% endfor %}"
)
# Like Llama 3's, it writes the BOS token itself, and begins with a system turn in any case.
HEADERS = (
    "{{ bos_token }}{% if messages[0].role != 'system' %}<|head|>system<|body|>\n\n<|eot|>{% endif %}"
    "{% for m in messages %}{{ '<|head|>' + m.role + '<|body|>\n\n' + m.content | trim + '<|eot|>' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|head|>assistant<|body|>\n\n' }}{% endif %}"
)
# Like Gemma's, it calls the assistant "model", and puts the system's message before the first question.
MODEL_TURNS = (
    "{{ bos_token }}{% for m in messages if m.role != 'system' %}"
    "{{ '<start_of_turn>' + ('model' if m.role == 'assistant' else m.role) + '\n' }}"
    "{% if loop.first and messages[0].role == 'system' %}{{ messages[0].content + '\n\n' }}{% endif %}"
    "{{ m.content | trim + '<end_of_turn>\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<start_of_turn>model\n' }}{% endif %}"
)


def conversation(*turns):
    return [{"role": role, "content": content} for role, content in turns]


TEXTS = ["the theme", " the  22\n\n1. then\n", "Café, Cafe\u0301, 字 and 🙂", "a<|im_end|>the</s> the<new>"]
CHATS = [
    conversation(("user", "the sum?\n\n1. one  2"), ("assistant", "then\n\n2. Café 🙂")),
    conversation(
        ("system", "Be kind."),
        ("user", "Cafe\u0301?"),
        ("assistant", "the 字"),
        ("user", "the 字"),
        ("assistant", "no"),
    ),
]
TOOLS = [{"type": "function", "function": {"name": "add", "description": "a < b, é"}}]
CALLS = [
    {"role": "user", "content": "1+1?"},
    {"role": "assistant", "content": None, "reasoning": "hm", "tool_calls": [{"function": {"name": "add"}}]},
    {"role": "tool", "content": "2"},
    {"role": "assistant", "content": "two"},
    {"role": "user", "content": "sure?"},
    {"role": "assistant", "content": "yes", "reasoning_content": "well"},
]
BYTE_LEVEL = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True, "use_regex": True}


def tokenizer_json(alphabet, merges, special, **fields):
    tokens = [*alphabet, *(first + second for first, second in merges), *special]
    vocab = {token: number for number, token in enumerate(tokens)}
    flags = {"single_word": False, "lstrip": False, "rstrip": False, "normalized": False, "special": True}
    return {
        "version": "1.0",
        "added_tokens": [{"id": vocab[token], "content": token, **flags} for token in special],
        "model": {"type": "BPE", "vocab": vocab, "merges": merges, "byte_fallback": "▁" in alphabet},
        **dict.fromkeys(["normalizer", "pre_tokenizer", "post_processor", "decoder"]),
        **fields,
    }


def byte_level(special, **fields):
    visible = [*range(33, 127), *range(161, 173), *range(174, 256)]
    alphabet = [chr(code) for code in [*visible, *range(256, 256 + 68)]]
    merges = [["t", "h"], ["th", "e"], ["Ġ", "the"], ["Ċ", "Ċ"], ["Ġ", "Ġ"], ["2", "2"], ["Ã", "©"], ["Ġ", "o"]]
    return tokenizer_json(alphabet, merges, special, **{"pre_tokenizer": BYTE_LEVEL, "decoder": BYTE_LEVEL, **fields})


def with_bos(fields, bos):
    first = {"SpecialToken": {"id": bos, "type_id": 0}}
    text = {"Sequence": {"id": "A", "type_id": 0}}
    other = {"Sequence": {"id": "B", "type_id": 1}}
    special = {bos: {"id": bos, "ids": [fields["model"]["vocab"][bos]], "tokens": [bos]}}
    processor = {"single": [first, text], "pair": [first, text, other], "special_tokens": special}
    return {**fields, "post_processor": {"type": "TemplateProcessing", **processor}}


def sentencepiece(special=("<unk>", "<s>", "</s>")):
    alphabet = [*(f"<0x{byte:02X}>" for byte in range(256)), "▁", *map(chr, range(33, 127)), "é"]
    spaces = [{"type": "Prepend", "prepend": "▁"}, {"type": "Replace", "pattern": {"String": " "}, "content": "▁"}]
    merges = [["t", "h"], ["th", "e"], ["▁", "the"], ["▁", "n"]]
    normalizer = {"type": "Sequence", "normalizers": spaces}
    return with_bos(tokenizer_json(alphabet, merges, special, normalizer=normalizer), special[1])


def llama3():
    """Build a tiny tokenizer.json in the style of Llama 3.

    It splits by a pattern of its own, takes words of the vocabulary whole, and has two post-processors.
    """
    words = r"[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
    split = {"type": "Split", "pattern": {"Regex": words}, "behavior": "Isolated", "invert": False}
    pre_tokenizer = {"type": "Sequence", "pretokenizers": [split, {**BYTE_LEVEL, "use_regex": False}]}
    special = ["Ġtheme", "<|begin|>", "<|end|>", "<|head|>", "<|body|>", "<|eot|>"]
    fields = with_bos(byte_level(special, pre_tokenizer=pre_tokenizer), "<|begin|>")
    del fields["added_tokens"][0]  # an ordinary word, to which no merge leads
    fields["model"]["ignore_merges"] = True
    fields["post_processor"] = {"type": "Sequence", "processors": [BYTE_LEVEL, fields["post_processor"]]}
    return fields


IM = ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
DIGITS_FIRST = {"type": "Sequence", "pretokenizers": [{"type": "Digits", "individual_digits": True}, BYTE_LEVEL]}
TRUNCATION = {"direction": "Right", "max_length": 4, "strategy": "LongestFirst", "stride": 0}
TURNS = ["<start_of_turn>", "<end_of_turn>"]
SPACES_AND_BYTES = [{"type": "Replace", "pattern": {"String": "▁"}, "content": " "}, {"type": "ByteFallback"}]
FOLDERS = {
    "smol": {
        "config.json": {"model_type": "llama"},
        "tokenizer.json": byte_level(IM, pre_tokenizer=DIGITS_FIRST, truncation=TRUNCATION),
        "tokenizer_config.json": {
            "tokenizer_class": "GPT2Tokenizer",
            "eos_token": "<|im_end|>",
            "add_bos_token": True,
            "chat_template": CHATML,
        },
    },
    "qwen": {
        "config.json": {"model_type": "qwen2"},
        "tokenizer.json": byte_level(IM),
        "tokenizer_config.json": {
            "tokenizer_class": "PreTrainedTokenizerFast",
            "eos_token": "<|endoftext|>",  # as in base models, not the token that ends a turn
            "added_tokens_decoder": {
                str(number): {"content": token, "normalized": False, "special": token in IM}
                for number, token in enumerate([*IM, "<new>"], 264)
            },
            "chat_template": "the file comes first",
        },
        "chat_template.jinja": THINKING,
    },
    "tagged": {
        "config.json": {"model_type": "llama"},
        "tokenizer.json": with_bos(byte_level(["<|begin|>", "<|eot|>"]), "<|begin|>"),
        "tokenizer_config.json": {
            "tokenizer_class": "PreTrainedTokenizerFast",
            "chat_template": [{"name": "tool_use", "template": THINKING}, {"name": "default", "template": TAGGED}],
        },
        "special_tokens_map.json": {"bos_token": {"content": "<|begin|>"}, "eos_token": "<|eot|>"},
    },
    "sentencepiece": {
        "config.json": {"model_type": "llama"},
        "tokenizer.json": sentencepiece(),
        "tokenizer_config.json": {"tokenizer_class": "LlamaTokenizerFast", "chat_template": INSTRUCT},
    },
    "legacy": {
        "config.json": {"model_type": "llama"},
        "tokenizer.json": sentencepiece(),
        "tokenizer_config.json": {"tokenizer_class": "LlamaTokenizer", "legacy": True, "chat_template": INSTRUCT},
    },
    "llama3": {
        "config.json": {"model_type": "llama"},
        "tokenizer.json": llama3(),
        "tokenizer_config.json": {
            "tokenizer_class": "PreTrainedTokenizerFast",
            "bos_token": "<|begin|>",
            "eos_token": "<|eot|>",
            "chat_template": HEADERS,
        },
    },
    "mistral": {
        "config.json": {"model_type": "mistral"},
        "tokenizer.json": sentencepiece() | {"decoder": {"type": "Sequence", "decoders": SPACES_AND_BYTES}},
        "tokenizer_config.json": {
            "tokenizer_class": "LlamaTokenizer",
            "legacy": False,
            "add_prefix_space": True,
            "bos_token": "<s>",
            "eos_token": "</s>",
            "chat_template": INSTRUCT,
        },
    },
    "gemma": {
        "config.json": {"model_type": "gemma3_text"},
        "tokenizer.json": sentencepiece(["<unk>", "<bos>", "<eos>", "<pad>", "<mask>", *TURNS]),
        "tokenizer_config.json": {"tokenizer_class": "GemmaTokenizer", "chat_template": MODEL_TURNS},
    },
}
WITH_TOOLS = ("qwen", "tagged")


def write(name, folder):
    folder.mkdir(parents=True, exist_ok=True)
    for file, content in FOLDERS[name].items():
        (folder / file).write_text(content if isinstance(content, str) else json.dumps(content), encoding="utf-8")
    return folder


def answers(name, folder):
    """Compute the reference results of a tiny tokenizer with transformers."""
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)

    def ids(messages, **options):
        return tokenizer.apply_chat_template(messages, return_dict=True, **options)["input_ids"]

    return {
        "name": name,
        "transformers": transformers.__version__,
        "eos": tokenizer.eos_token_id,
        "texts": [tokenizer(text)["input_ids"] for text in TEXTS],
        "chats": [ids(chat) for chat in CHATS],
        "prompts": [ids(chat[:-1], add_generation_prompt=True) for chat in CHATS],
        "tools": ids(CALLS, tools=TOOLS) if name in WITH_TOOLS else None,
    }


if __name__ == "__main__":
    for given in sys.argv[1:]:
        print(json.dumps(answers(given, given)))
    if not sys.argv[1:]:
        with tempfile.TemporaryDirectory() as scratch:
            for name in FOLDERS:
                print(json.dumps(answers(name, write(name, pathlib.Path(scratch, name))), separators=(",", ":")))
