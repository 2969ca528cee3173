"""The formats of a sweep's report."""

import pathlib

import pytest

from crossover_jax.__main__ import main
from crossover_jax.sweeps.plan import read_sweep
from crossover_jax.trainer.reporting import comparison
from tests.trainer.reporting.test_comparison import (
    report_in_every_format,
    write_run,
)


@pytest.fixture(scope="module")
def sweep(tmp_path_factory):
    workdir = tmp_path_factory.mktemp("sweep")
    assert main(["sweep", "--grid=algorithm=sgp,d_psgd", "--seeds=1", "--commands", f"--workdir={workdir}"]) == 0
    for cell, accuracy in zip(read_sweep(workdir).missing_cells(), (0.9, 0.875), strict=True):
        write_run(cell.workdir, accuracy)
    return workdir


def test_the_suffix_chooses_the_format_of_a_sweep(sweep, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    rows = report_in_every_format([str(sweep)], capsys)
    assert [row[rows[0].index("accuracy")] for row in rows[1:]] == ["0.9", "0.875"]
    assert r"d\_psgd & 1 & 87.50 & $-$2.50 & sgp & 2 \\" in pathlib.Path("a.tex").read_text()


def test_the_page_shows_the_figure_of_its_pdf(sweep, tmp_path, monkeypatch):
    in_pdf, on_page = [], []
    as_html = comparison.as_html
    monkeypatch.setattr(comparison, "as_pdf", lambda figures: in_pdf.extend(figures) or b"")
    monkeypatch.setattr(comparison, "as_html", lambda figure, name: on_page.append(figure) or as_html(figure, name))
    assert main(["report", str(sweep), f"--out={tmp_path / 'a.html'}"]) == 0
    assert in_pdf == on_page[:1]
    assert "MB sent by a worker</text>" in (tmp_path / "a.html").read_text()
    assert (tmp_path / "a.pdf").exists()
