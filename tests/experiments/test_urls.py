"""Studies write only to this machine."""

import pytest

from experiments import figures, sweep
from tests.trainer.files.test_workdir import (
    URLS,
)


@pytest.mark.parametrize("url", URLS)
def test_no_study_writes_to_a_url(url, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sweep, "load_study", lambda path: pytest.fail("begun"))
    for main, argument, argv in (
        (sweep.main, "--out", ["study.py", f"--out={url}"]),
        (figures.main, "--out", [f"--out={url}"]),
        (figures.main, "--results", [f"--results={url}", "--out=here"]),
    ):
        assert main(argv) == 1
        assert f"error: `{argument}` must be a path of this machine, got {url}" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())
