"""Small files that stand for much are read, or refused by the name of a limit, in little memory and time."""

import itertools
import struct
import sys
import zipfile

import numpy as np
import openpyxl
import pyarrow
import pyarrow.parquet
import pytest
from PIL import Image

from crossover_jax.finetuning.data.documents import formats, sheet_sizes
from crossover_jax.finetuning.data.images import decoding, detection
from crossover_jax.finetuning.models import architecture
from crossover_jax.trainer.settings import files
from tests.finetuning.data import capped
from tests.finetuning.documents import tokenizer_cases
from tests.finetuning.documents.reading import jsonl, write_data_file
from tests.trainer import photos

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux caps a process's memory")


def workbook(path, *stray):
    book = openpyxl.Workbook()
    for value in ("text", "one", "two"):
        book.active.append([value])
    for address in stray:
        book.active[address] = "x"
    book.active["XFC900000"].number_format = "0.0"  # an empty cell is no matter
    book.save(path)
    return path


@pytest.mark.parametrize("stray", [["XFD5000"], ["XFD1048576"], ["A1000000", "ZZ2"]])
def test_a_far_cell_is_named(stray, tmp_path):
    with pytest.raises(ValueError, match=f"at most 16,777,216 cells.* reaches to {' and '.join(stray)}"):
        capped.run(capped.texts, workbook(tmp_path / "a.xlsx", *stray))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (b"<sheetData>", b"<sheetData>\x0b"),
        (b"<sheetView ", b'<sheetView name="Q&A" '),
        (b"<worksheet", b'\n<?xml version="1.0"?><worksheet'),
        (b"</sheetViews>", b"</views>"),
        (b"</worksheet>", b""),
    ],
    ids=["control character", "ampersand", "late declaration", "wrong closing tag", "no closing tag"],
)
def test_a_far_cell_is_named_despite_damage_that_calamine_reads_past(old, new, tmp_path):
    def damaged(path):
        with zipfile.ZipFile(path) as whole, zipfile.ZipFile(tmp_path / "damaged.xlsx", "w") as archive:
            for name in whole.namelist():
                archive.writestr(name, whole.read(name).replace(old, new))
        return tmp_path / "damaged.xlsx"

    assert capped.run(capped.texts, damaged(workbook(tmp_path / "a.xlsx"))) == ["one", "two"]
    with pytest.raises(ValueError, match="reaches to XFD5000"):
        capped.run(capped.texts, damaged(workbook(tmp_path / "a.xlsx", "XFD5000")))


@pytest.mark.parametrize("block", [100, 101, 137])
def test_tags_that_span_two_blocks_are_counted(block, tmp_path, monkeypatch):
    monkeypatch.setattr(sheet_sizes, "BLOCK", block)
    path = workbook(tmp_path / "a.xlsx", *(f"B{row}" for row in range(1, 201)), "XFD5000")
    with pytest.raises(ValueError, match="reaches to XFD5000 with 204 filled cells"):
        sheet_sizes.require_bounded(path)


def test_a_bracket_in_an_attribute_does_not_end_its_tag(tmp_path):
    cell = '<table:table-cell table:formula="1>0" table:number-columns-repeated="16384" office:value-type="float"/>'
    row = f'<table:table-row table:number-rows-repeated="5000">{cell}</table:table-row>'
    with zipfile.ZipFile(tmp_path / "a.ods", "w") as archive:
        archive.writestr("content.xml", f'<table:table table:name="en > de">{row}</table:table>')
    with pytest.raises(ValueError, match="`en > de` reaches to XFD5000"):
        sheet_sizes.require_bounded(tmp_path / "a.ods")


def test_a_stray_cell_within_the_limit_does_no_harm(tmp_path):
    assert capped.run(capped.texts, workbook(tmp_path / "a.xlsx", "XFD300")) == ["one", "two"]


def test_a_far_cell_of_libreoffice_is_named(tmp_path):
    cell = '<table:table-cell office:value-type="string"><text:p>text</text:p></table:table-cell>'
    content = (
        f'<table:table table:name="FAQ"><table:table-row>{cell}</table:table-row>'
        '<table:table-row table:number-rows-repeated="4998"><table:table-cell/></table:table-row>'
        f'<table:table-row><table:table-cell table:number-columns-repeated="16383"/>{cell}</table:table-row>'
        "</table:table>"
    )
    with zipfile.ZipFile(tmp_path / "a.ods", "w") as archive:
        archive.writestr("mimetype", "application/vnd.oasis.opendocument.spreadsheet")
        archive.writestr("META-INF/manifest.xml", "<manifest/>")
        archive.writestr("content.xml", content)
    with pytest.raises(ValueError, match="`FAQ` reaches to XFD5000"):
        capped.run(capped.texts, tmp_path / "a.ods")


def binary_workbook(path, cells):
    """An .xlsb of one sheet, from strings by their row and column, in the records of [MS-XLSB]."""

    def record(kind, content=b""):
        return bytes([kind] if kind < 128 else [kind % 128 + 128, kind // 128]) + bytes([len(content)]) + content

    def wide(text):
        return struct.pack("<I", len(text)) + text.encode("utf-16-le")

    sheet = record(129) + record(148, bytes(16)) + record(145)
    for (row, column), text in cells.items():
        sheet += record(0, struct.pack("<I", row) + bytes(13)) + record(6, struct.pack("<II", column, 0) + wide(text))
    sheets = record(156, struct.pack("<II", 0, 1) + wide("rId1") + wide("FAQ"))
    relation = '<Relationships><Relationship Id="rId1" Target="worksheets/sheet1.bin"/></Relationships>'
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("xl/workbook.bin", record(131) + record(143) + sheets + record(144) + record(132))
        archive.writestr("xl/_rels/workbook.bin.rels", relation)
        archive.writestr("xl/worksheets/sheet1.bin", sheet + record(146) + record(130))
    return path


def test_a_far_cell_of_a_binary_workbook_is_named(tmp_path):
    table = {(0, 0): "text", (1, 0): "one", (2, 0): "two"}
    assert capped.run(capped.texts, binary_workbook(tmp_path / "a.xlsb", table)) == ["one", "two"]
    with pytest.raises(ValueError, match="reaches to XFD5000 with 4 filled cells"):
        capped.run(capped.texts, binary_workbook(tmp_path / "b.xlsb", table | {(4999, 16383): "x"}))


def repeated(count, size):
    return pyarrow.DictionaryArray.from_arrays(np.zeros(count, np.int32), ["a" * size])


def parquet(path, column):
    pyarrow.parquet.write_table(
        pyarrow.table({"text": column}),
        path,
        compression="zstd",
        store_schema=False,
        write_statistics=False,
        dictionary_pagesize_limit=2**30,
    )
    return path


@pytest.mark.parametrize(("name", "read"), [("a.pq", capped.cell_sizes), ("a.arrow", capped.image_cell_sizes)])
def test_batches_are_bounded_in_bytes(name, read, tmp_path):
    column = repeated(64, 14_000_000)
    if name == "a.pq":
        parquet(tmp_path / name, column)
    else:
        table = pyarrow.table({"text": column})
        with pyarrow.ipc.new_stream(str(tmp_path / name), table.schema) as writer:
            writer.write_table(table)
    assert capped.run(read, tmp_path / name) == [14_000_000] * 64


@pytest.mark.parametrize("read", [capped.cell_sizes, capped.image_cell_sizes])
def test_a_whole_file_is_not_called_damaged_when_memory_runs_out(read, tmp_path):
    path = parquet(tmp_path / "a.pq", ["a" * 100_000_000])
    with pytest.raises(ValueError, match=r"a\.pq: memory ran out while the file was read"):
        capped.run(read, path, megabytes=80)


def test_nor_is_a_whole_image(tmp_path):
    Image.new("RGB", (5000, 5000)).save(tmp_path / "a.png", compress_level=1)
    with pytest.raises(decoding.Unreadable, match="needs more memory than is free"):
        capped.run(capped.colours, tmp_path / "a.png", None, megabytes=40)


@pytest.mark.parametrize(
    ("new_writer", "codec", "is_dictionary", "read"),
    [
        (pyarrow.ipc.new_file, "lz4", False, capped.cell_sizes),
        (pyarrow.ipc.new_stream, "zstd", True, capped.image_cell_sizes),
    ],
    ids=["feather", "stream"],
)
def test_a_compressed_batch_is_measured_before_it_is_unpacked(new_writer, codec, is_dictionary, read, tmp_path):
    def written(size):
        column = pyarrow.repeat("a" * size, 30)
        table = pyarrow.table(
            {"text": pyarrow.DictionaryArray.from_arrays(range(30), column) if is_dictionary else column}
        )
        options = pyarrow.ipc.IpcWriteOptions(compression=codec)
        with new_writer(str(tmp_path / "a.arrow"), table.schema, options=options) as writer:
            writer.write_table(table)
        return tmp_path / "a.arrow"

    assert capped.run(read, written(1000)) == [1000] * 30
    with pytest.raises(ValueError, match=r"a record batch must unpack to at most 268,435,456 bytes .* got 300,000,124"):
        capped.run(read, written(10**7), megabytes=200)


def test_a_row_that_repeats_a_long_string_is_measured_before_it_is_unpacked(tmp_path):
    column = pyarrow.ListArray.from_arrays([0, 1, 2001], repeated(2001, 10**6))
    with pytest.raises(ValueError, match="row 2: a row must unpack to at most 268,435,456 bytes, got 2,000,000,000"):
        capped.run(capped.cell_sizes, parquet(tmp_path / "a.pq", column))


def test_long_chats_with_a_large_dictionary_are_read_as_they_were_written(tmp_path):
    rows = [[{"role": "user", "content": f"{row} {turn} " * 16} for turn in range(100)] for row in range(300)]
    path = tmp_path / "a.pq"
    pyarrow.parquet.write_table(pyarrow.table({"messages": rows}), path, dictionary_pagesize_limit=2**30)
    assert [row["messages"] for _, row in formats.table_rows(path, "a.pq", is_header=bool)] == rows


@pytest.mark.slow
def test_what_unpacks_too_far_is_refused_unread(tmp_path):
    parquet(tmp_path / "a.pq", ["a" * 270_000_000])
    with zipfile.ZipFile(workbook(tmp_path / "a.xlsx"), "a", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
        archive.writestr("xl/more.xml", b" " * 270_000_000)
    for name in ("a.pq", "a.xlsx"):
        with pytest.raises(ValueError, match="must unpack to at most 268,435,456 bytes or 100 times"):
            capped.run(capped.cell_sizes, tmp_path / name, megabytes=256)


@pytest.mark.parametrize("field", ["num_hidden_layers", "head_dim", "vocab_size"])
def test_an_absurd_size_of_a_model_is_named(field):
    with pytest.raises(ValueError, match=f"`{field}` in config.json must be at most .* got 1000000000"):
        capped.run(architecture.read, {"model_type": "llama", field: 10**9}, "config.json")


LOOPS = "{% for i in range(100000) %}" * 3 + "BODY" + "{% endfor %}" * 3
FORKS = "{% macro f(n) %}{% if n %}{{ f(n - 1) }}{{ f(n - 1) }}{% endif %}{% endmacro %}{{ f(60) }}"


@pytest.mark.parametrize(
    ("template", "limit"),
    [
        pytest.param(LOOPS.replace("BODY", ""), "5 seconds", marks=pytest.mark.slow),
        pytest.param(FORKS, "5 seconds", marks=pytest.mark.slow),
        (LOOPS.replace("BODY", "{{ 'a' * i }}"), "67,108,864 characters"),
        ("{% set n = namespace(s='a') %}" + LOOPS.replace("BODY", "{% set n.s = n.s ~ n.s %}"), "67,108,864"),
        ("{{ 'a' * 10**10 }}", "67,108,864 characters"),
    ],
    ids=["loops", "macros", "output", "doubling", "product"],
)
def test_a_template_has_a_budget(template, limit, tmp_path):
    model = tokenizer_cases.write("smol", tmp_path / "model")
    write_data_file(model / "chat_template.jinja", template)
    path = write_data_file(tmp_path / "a.jsonl", jsonl([{"messages": tokenizer_cases.CHATS[1]}]))
    with pytest.raises(ValueError, match=f"line 1: .*chat_template.jinja must render a chat within {limit}"):
        capped.run(capped.texts, path, model)


def test_folders_that_link_to_each_other_are_refused_by_a_link(tmp_path):
    names = [f"c{number}" for number in range(12)]
    for name, other in itertools.permutations(names, 2):
        (tmp_path / name).mkdir(exist_ok=True)
        (tmp_path / name / f"to_{other}").symlink_to(f"../{other}")
    assert not capped.run(detection.looks_like_images, tmp_path)
    photos.write(tmp_path, dict.fromkeys(names, 2))
    for read, path in ((capped.classes, tmp_path), (capped.texts, tmp_path), (capped.texts, f"{tmp_path}/**/*.txt")):
        with pytest.raises(ValueError, match=rf"at most 64 paths .* remove links such as {tmp_path}/c\d+/to_c\d+\.$"):
            capped.run(read, path)


@pytest.mark.parametrize(
    ("mode", "value", "pixel_range", "shown"),
    [("RGBA", (0, 0, 255, 51), None, (204, 204, 255)), ("I;16", 200, (0, 1000), (51, 51, 51))],
)
def test_a_large_image_is_converted_without_many_copies(mode, value, pixel_range, shown, tmp_path):
    Image.new(mode, (5000, 5000), value).save(tmp_path / "a.png", compress_level=1)
    assert capped.run(capped.colours, tmp_path / "a.png", pixel_range, megabytes=270) == [(5000**2, shown)]


ALIASES = "k0: &k0 {a: 1}\n" + "".join(f"k{n + 1}: &k{n + 1} {{a: *k{n}, b: *k{n}}}\n" for n in range(40))


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        ("a.yaml", ALIASES, "at most 262,144 keys and values"),
        ("a.yaml", "a: &a {b: *a}", "at most 100 deep"),
        ("a.json", "[" * 10**5, "at most 100 deep"),
        ("a.toml", "a." * 1500 + "a = 1", "at most 100 deep"),
        ("a.json", " " * 2**22 + "{}", "at most 4,194,304 bytes"),
        ("a.json", '{"seed": 1, "seed": 2}', "`seed` is set twice"),
    ],
    ids=["aliases", "circle", "deep JSON", "deep TOML", "large", "repeated"],
)
def test_a_config_file_has_limits(name, content, cause, tmp_path):
    with pytest.raises(ValueError, match=f"{name}.*{cause}"):
        capped.run(files.read, write_data_file(tmp_path / name, content))
