"""Short templates with the habits of real ones, and rows encoded without files."""

import functools
import itertools

import numpy as np

from crossover_jax.finetuning.data.documents import encoder, layouts
from crossover_jax.finetuning.data.documents.reading import Reading
from crossover_jax.finetuning.huggingface import tokenizer
from crossover_jax.trainer.data import column_roles
from tests.finetuning.documents.reading import BYTES, EOS

TOOLS = "{% for tool in tools or [] %}{{ tool | tojson }}{% endfor %}"
CALLS = "{% for call in m.tool_calls %}{{ call.function.name }}({{ call.function.arguments | tojson }}){% endfor %}"


def turns(body, roles="m.role"):
    """Return a Jinja chat template that renders `body` for each message."""
    return (
        "{% for m in messages if " + roles + " %}{{ m.role[0] }}:" + body + "{{ eos_token }}{% endfor %}"
        "{% if add_generation_prompt %}a:{% endif %}"
    )


TEMPLATES = {
    "full": TOOLS + turns("{% if m.reasoning_content %}[{{ m.reasoning_content }}]{% endif %}{{ m.content }}" + CALLS),
    "content only": turns("{{ m.content | trim }}"),  # like Llama 3's
    "no thoughts": turns("{{ m.content.split('</think>')[-1] }}" + CALLS.replace("| tojson", "+ ''")),  # DeepSeek's
    "no calls": TOOLS.replace("tool | tojson", "tool.function.name") + turns("{{ m.content }}"),
    "two roles": turns("{{ m.content }}", "m.role in ('user', 'assistant')"),
    "escaping": turns("{{ m.content | tojson }}"),
    "dated": "{{ strftime_now('%d %b %Y') }}" + turns("{{ m.content }}"),  # like Llama 3.2's
    "none": None,
}


@functools.cache
def with_template(name):
    """Make a byte-level tokenizer with the named chat template."""
    files = {file: content for file, content in BYTES._files.items() if file != "chat_template.jinja"}
    if TEMPLATES[name] is not None:
        files["chat_template.jinja"] = TEMPLATES[name].encode()
    return tokenizer.Tokenizer(files, {})


def user(content, **fields):
    return {"role": "user", "content": content, **fields}


def assistant(content, **fields):
    return {"role": "assistant", "content": content, **fields}


def encode(row, template="full", columns=None):
    """Tokenize a row. Return its text, with trained tokens «like this» and $ for a stop token, and its report."""
    mapping = tuple(column_roles.parse(columns, layouts.ROLES).items())
    encoded = encoder.Encoder(with_template(template), Reading(9999, mapping))(encoder.Batch([(0, 1)], [row]))
    text = ""
    for document in encoded.documents:
        if isinstance(document, str):
            text += f"«{document}»"
            continue
        stored = np.frombuffer(document.tokens, encoder.TOKEN)
        for is_trained, run in itertools.groupby(stored, lambda token: token < encoder.UNTRAINED):
            part = BYTES.decode([token & ~encoder.UNTRAINED for token in run])
            text += f"«{part}»" if is_trained else part
    return text.replace(EOS, "$"), "\n".join(encoded.counts.account.lines())
