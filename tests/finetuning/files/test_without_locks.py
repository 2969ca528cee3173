"""Two readers of the same files, on a file system without locks."""

import fcntl
import json
import subprocess
import sys

import pytest

from crossover_jax.finetuning.data.documents import packing
from crossover_jax.finetuning.data.images import packed
from tests.finetuning.documents import reading
from tests.finetuning.images import labelled
from tests.trainer.files.test_without_locks import (
    LINES,
    _bad_flock,  # noqa: F401  # a fixture
    _own_cache,  # noqa: F401  # a fixture
    overtaken,
)

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")


TOKENIZE = """
import fcntl, json, sys
from crossover_jax.finetuning.data.documents import packing
from tests.finetuning.documents import reading

fcntl.flock = lambda *_: None
hold_out = packing.hold_out

def pause(*args):
    print("tokenized", flush=True)
    sys.stdin.readline()
    return hold_out(*args)

packing.hold_out = pause
print(json.dumps(reading.texts(reading.load_whole_file(sys.argv[1]))))
"""


def test_two_processes_that_tokenize_at_once_both_get_all_of_it(tmp_path, monkeypatch):
    path = reading.write_data_file(tmp_path / "a.jsonl", reading.jsonl({"text": line} for line in LINES))
    monkeypatch.setattr(fcntl, "flock", lambda *_: None)
    hold_out, answers = packing.hold_out, []
    command = [sys.executable, "-c", TOKENIZE, path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as first:
        assert "tokenized\n" in first.stdout

        def let_the_first_finish(*args):
            if not answers:
                answers.append(first.communicate()[0])
            return hold_out(*args)

        monkeypatch.setattr(packing, "hold_out", let_the_first_finish)
        assert reading.texts(reading.load_whole_file(path)) == sorted(LINES)
    assert json.loads(answers[0].splitlines()[-1]) == sorted(LINES)


@pytest.mark.usefixtures("_bad_flock")
class TestTwoReaders:
    def test_text(self, tmp_path, monkeypatch):
        path = reading.write_data_file(tmp_path / "a.jsonl", reading.jsonl({"text": line} for line in LINES))
        splits = overtaken(lambda: reading.load_whole_file(path), packing, "hold_out", monkeypatch)
        assert [reading.texts(split) for split in splits] == [sorted(LINES)] * 2

    def test_images_in_a_table(self, tmp_path, monkeypatch):
        pets = labelled.write(tmp_path / "pets", {"a.parquet": labelled.pack_images(0)})
        counts = overtaken(lambda: labelled.check_labels_and_count(pets), packed, "_extract", monkeypatch)
        assert counts == [(6, 2)] * 2
