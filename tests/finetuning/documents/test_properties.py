"""Generated rows and files: nothing is lost unnamed, formats agree, and the readers agree with the standard library."""

import copy
import csv
import functools
import io
import json
import operator
import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from crossover_jax.finetuning.data.documents import formats, json_rows, layouts, messages, packing, sources, tables
from crossover_jax.finetuning.data.documents.encoder import BadRow, Batch, Encoder
from crossover_jax.finetuning.data.documents.reading import Reading
from crossover_jax.trainer.data.account import Account
from tests.finetuning.documents import stored
from tests.finetuning.documents.chats import TEMPLATES, assistant, encode, user
from tests.finetuning.documents.reading import BYTES, write_data_file
from tests.finetuning.documents.test_layouts import CALLS, READ

SCHEMA = layouts.schema({})
MARKER = "Zq7marker"
WORDS = st.text('ab é字"\\\n,;{', max_size=6).map(lambda text: f"w{text}w")
TEXT = st.text(st.characters(codec="utf-8", exclude_characters="\0\r") | st.sampled_from('",;\t\n\\'), max_size=30)


def values(leaves, keys):
    return st.recursive(
        leaves, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(keys, inner, max_size=3), max_leaves=6
    )


def objects(required, **optional):
    """With the keys in this order, since a struct of Arrow has one order for all."""
    drawn = st.fixed_dictionaries(required, optional=optional)
    return drawn.map(lambda fields: {key: fields[key] for key in [*required, *optional] if key in fields})


ARGUMENTS = st.one_of(objects({"x": st.integers(0, 9)}, y=st.lists(WORDS, max_size=2)), objects({"content": WORDS}))
CALL = objects({"type": st.just("function"), "function": objects({"name": WORDS, "arguments": ARGUMENTS})}, id=WORDS)
TOOL = objects({"type": st.just("function"), "function": objects({"name": WORDS}, description=WORDS)})
QUESTION = objects({"role": st.just("user"), "content": WORDS}, name=WORDS)
ANSWER = objects({"role": st.just("assistant"), "content": WORDS}, reasoning_content=WORDS, weight=st.integers(0, 1))
CALLING = objects({"role": st.just("assistant"), "tool_calls": st.lists(CALL, min_size=1, max_size=2)}, content=WORDS)
RESULT = objects({"role": st.just("tool"), "content": WORDS}, tool_call_id=WORDS)
EXCHANGES = st.lists(st.tuples(QUESTION, ANSWER) | st.tuples(QUESTION, CALLING, RESULT, ANSWER), min_size=1, max_size=2)
MESSAGES = EXCHANGES.map(lambda exchanges: [message for exchange in exchanges for message in exchange])
CHATS = objects({"messages": MESSAGES}, tools=st.lists(TOOL, min_size=1, max_size=2), system=WORDS, label=st.booleans())
LAYOUTS = [row for row, _ in READ.values()] + [
    {"messages": [user("Q"), *each, assistant("A")]} for each in CALLS.values()
]
COLUMNS = st.sampled_from([*sorted(layouts.KNOWN), "id", "notes"])
FIELDS = st.sampled_from(
    [*messages.CONTENT_KEYS, *messages.REASONING_KEYS, *messages.WEIGHT_KEYS, "name", "id", "notes"]
)
# What the account calls the fields that are renamed for templates.
RENAMED = {
    "content": (*messages.CONTENT_KEYS, "system", "system_prompt", "history"),
    "reasoning_content": (*layouts.NAMES["reasoning"], "value"),
    "tool_calls": (*messages.CALLS, "name", "arguments", "input", "id", "call_id"),
    "tool_call_id": ("tool_use_id", "call_id"),
}


def places(value, kind, path=()):
    if isinstance(value, kind):
        yield path
    if isinstance(value, dict | list):
        for key, part in value.items() if isinstance(value, dict) else enumerate(value):
            yield from places(part, kind, (*path, key))


def at(value, path):
    return functools.reduce(operator.getitem, path, value)


@st.composite
def rows(draw, extras):
    """A row in any layout, with further columns, and a further field in one of its objects."""
    row = json.loads(json.dumps(draw(st.sampled_from(LAYOUTS) | CHATS)))
    at(row, draw(st.sampled_from(list(places(row, dict))))).setdefault(draw(FIELDS), draw(extras))
    return draw(st.dictionaries(COLUMNS, extras, max_size=2)) | row


@settings(max_examples=200)
@given(rows(WORDS), st.sampled_from(list(TEMPLATES)))
def test_a_marker_in_any_string_is_in_the_tokens_or_the_account_names_its_field(row, template):
    for *parents, key in places(row, str):
        if key in ("role", "type"):  # they say what the other fields are
            continue
        marked = copy.deepcopy(row)
        at(marked, parents)[key] += MARKER
        try:
            text, account = encode(marked, template)
        except BadRow:
            continue
        if not text:
            assert "left out" in account
        elif MARKER not in re.sub("[«»]", "", text):
            losses = " ".join(line for line in account.lower().splitlines() if "read as" not in line)
            named = {word for name in re.findall("`(.*?)`", losses) for word in name.split(".")}
            named.update(*(RENAMED.get(name, ()) for name in list(named)))
            assert named & {str(step).lower() for step in [*parents, key]}, (marked, text, account)


@settings(max_examples=100)
@given(rows(values(st.none() | st.booleans() | st.floats() | WORDS, FIELDS)), st.sampled_from(list(TEMPLATES)))
def test_a_row_with_any_values_is_read_or_left_out_or_refused_in_one_line(row, template):
    try:
        text, account = encode(row, template)
    except BadRow as error:
        assert len(error.args[0].splitlines()) == 1  # noqa: PT017  # either outcome is right
    else:
        assert ("«" in text) != ("left out" in account)


@settings(max_examples=25)
@given(st.lists(CHATS, min_size=1, max_size=3))
def test_the_same_chats_give_the_same_tokens_and_account_in_every_format(tmp_path_factory, chats):
    expected = [encode(chat) for chat in chats]
    folder = tmp_path_factory.mktemp("formats")
    for name, write in stored.WAYS.items():
        source = sources.Source(write_data_file(folder / name, write(chats)), name)
        assert [encode(row) for _, row in formats.read(source, int, SCHEMA, Account())] == expected, name


CELLS = st.sampled_from(["", " ", "a", "The quay is to the north of here."])


@settings(max_examples=50)
@given(COLUMNS, st.lists(st.tuples(CELLS, CELLS | st.none() | st.integers()), min_size=1, max_size=5))
def test_plain_texts_are_read_by_columns_as_they_are_row_by_row(column, cells):
    def result(encoder):
        try:
            encoded = encoder(Batch(list(enumerate(range(len(cells)))), [{column: b, "text": a} for a, b in cells]))
        except BadRow as error:
            return error.args
        return encoded.places, encoded.documents, sorted(encoded.counts.account.lines())

    row_by_row = Encoder(BYTES, Reading(99))
    row_by_row._plain_texts = lambda batch: None
    assert result(Encoder(BYTES, Reading(99))) == result(row_by_row)


def blocks(text, size):
    data = text.encode()
    cuts = [0, *range(4, len(data), size), len(data)]
    return sources.read_text(map(data.__getitem__, map(slice, cuts, cuts[1:])))


JSON_VALUES = values(st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | TEXT, WORDS)
JSON_ROWS = st.lists(objects({"text": TEXT, "other": JSON_VALUES}), min_size=1, max_size=5)


@settings(max_examples=40)
@given(JSON_ROWS, st.sampled_from([None, 1]), st.booleans(), st.integers(1, 400))
def test_json_in_any_blocks_is_read_as_the_standard_library_reads_it(rows, indent, is_ascii, size):
    dump = functools.partial(json.dumps, indent=indent, ensure_ascii=is_ascii)
    for text in (dump(rows), dump({"n": 1e5, "data": rows}), "\r\n".join(map(dump, rows))):
        numbers, ours = zip(*json_rows.read(blocks(text, size), SCHEMA, Account()), strict=True)
        assert list(ours) == json.loads(dump(rows))
        assert list(numbers) == [text.count("\n", 0, start.start()) + 1 for start in re.finditer(r'{\s*"text"', text)]


@settings(max_examples=40)
@given(JSON_ROWS, st.data())
def test_json_that_is_cut_off_is_refused_as_the_standard_library_refuses_it(rows, data):
    text = json.dumps(rows)
    text = text[: data.draw(st.integers(1, len(text) - 1))]
    with pytest.raises(json.JSONDecodeError):
        json.loads(text)
    with pytest.raises(sources.BadInput):
        list(json_rows.read(blocks(text, 16), SCHEMA, Account()))


@given(
    st.lists(st.tuples(st.integers(), TEXT, TEXT), max_size=5),
    st.sampled_from(tables.DELIMITERS),
    st.sampled_from([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]),
    st.sampled_from(["\n", "\r\n"]),
    st.integers(1, 99),
)
def test_csv_in_any_blocks_is_read_as_the_standard_library_reads_it(rows, delimiter, quoting, ending, size):
    file = io.StringIO(newline="")
    csv.writer(file, delimiter=delimiter, quoting=quoting, lineterminator=ending).writerows(
        [("id", "text", "x"), *rows]
    )
    file.seek(0)
    ours = [row for _, row in tables.read_csv(blocks(file.getvalue(), size), SCHEMA, Account())]
    assert ours == list(csv.DictReader(file, delimiter=delimiter))


@given(st.integers(1, 64), st.data())
def test_packing_places_each_piece_once_and_fills_rows_as_a_search_of_all_rows_does(capacity, data):
    lengths = data.draw(st.lists(st.integers(1, capacity), min_size=data.draw(st.sampled_from([0, 40]))))
    filled = []
    for length in sorted(lengths, reverse=True):
        fullest = max((total for total in filled if total + length <= capacity), default=0)
        if fullest:
            filled.remove(fullest)
        filled.append(fullest + length)
    packed = packing.best_fit(lengths, capacity)
    assert sorted(piece for row in packed for piece in row) == list(range(len(lengths)))
    assert sorted(sum(lengths[piece] for piece in row) for row in packed) == sorted(filled)
