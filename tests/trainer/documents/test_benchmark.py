import pytest

from benchmarks import tokenizing
from tests.trainer.documents import tokenizer_cases


@pytest.mark.tools
def test_the_benchmark_reports_every_format_and_both_sizes(tmp_path, capsys):
    model = tokenizer_cases.write("qwen", tmp_path)
    tokenizing.main([f"--model={model}", "--megabytes=0.1", "--rounds=1", "--cores=1", "--memory", "rows.json"])
    rows = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert [row[0] for row in rows if row[0] in tokenizing.FILES] == [*tokenizing.FILES, "rows.json", "rows.json"]
    assert [row[1] for row in rows[-3:-1]] == ["0.1", "1"]
    assert rows[-1][:5] == ["1", "MB", "of", "chats,", "1"]
    tokenizing.main([f"--model={model}", "--megabytes=0.02", "--rounds=1", "--turns", "4", "40"])
    assert [len(line.split()) for line in capsys.readouterr().out.splitlines()[1:]] == [4, 4]
