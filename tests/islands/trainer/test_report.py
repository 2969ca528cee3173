"""The report of islands, alone and beside runs on a mesh."""

import json

from crossover_jax.__main__ import main
from crossover_jax.islands.trainer import report
from tests.trainer.reporting.test_report_page import Page, assert_points, points_of, write_run


def write_island(folder, *moments):
    """Rows at (seconds, start, step)."""
    folder.mkdir(parents=True)
    same = {"train/loss": 1.0, "participation": 0.9, "islands": 2, "distance": None, "step_seconds": 0.1}
    rows = [
        same | {"step": step, "time": 1e9 + t, "life": start, "clock": 8.0 * t, "errors": {"c": f"<cut> {t}"}}
        for t, start, step in moments
    ]
    (folder / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows) + '{"step": 9')


def test_the_page_is_written_below_the_home_and_into_a_folder_that_is_missing(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    write_island(tmp_path / "run", (1, "a@1", 10))
    assert main(["report", "~/run", "--out=~/pages/x.html"]) == 0
    assert capsys.readouterr().out == f"{tmp_path}/pages/x.html\n"
    assert "<h1>crossover_jax: run</h1>" in (tmp_path / "pages" / "x.html").read_text()


def test_runs_in_a_bucket_give_the_page_that_they_give_on_a_disk(bucket, tmp_path, capsys):
    write_island(tmp_path / "runs" / "a", (1, "a@1", 10), (2, "a@1", 20))
    write_run(tmp_path / "runs" / "mesh", algorithm="gone")  # no exchanges to compile
    for path in tmp_path.glob("runs/*/*"):
        (bucket / path.relative_to(tmp_path).as_posix()).write_bytes(path.read_bytes())
    assert main(["report", str(tmp_path / "runs"), f"--out={bucket}/pages/disk.html"]) == 0
    assert main(["report", f"{bucket}/runs"]) == 0
    assert main(["report", f"{bucket}/runs/a", f"{bucket}/runs/mesh/", f"--out={tmp_path}/page.html"]) == 0
    assert capsys.readouterr().out.split()[:2] == [f"{bucket}/pages/disk.html", f"{bucket}/runs/report.html"]
    expected = (bucket / "pages" / "disk.html").read_bytes()
    assert b"<h1>crossover_jax: 2 runs</h1>" in expected
    assert (bucket / "runs" / "report.html").read_bytes() == expected
    assert (tmp_path / "page.html").read_bytes() == expected
    assert main(["report", f"{bucket}/none"]) == 2
    assert capsys.readouterr().err.endswith(f"with at least one row, got {bucket}/none.\n")
    assert main(["report", str(tmp_path / "runs" / "a"), "--out=gs://no-such-bucket/page.html"]) == 2
    assert "must be in a bucket that exists" in capsys.readouterr().err


def test_islands_share_one_time_and_a_restart_begins_a_new_line(tmp_path, capsys):
    write_island(tmp_path / "isl" / "a", (2, "a@1", 10), (3, "a@1", 20), (9, "a@2", 20))
    write_island(tmp_path / "isl" / "b", (1, "b@1", 10), (5, "b@1", 20))
    write_island(tmp_path / "isl" / "not_yet")
    write_run(tmp_path / "mesh", algorithm="allreduce")
    out = tmp_path / "page.html"
    assert main(["report", str(tmp_path / "isl"), str(tmp_path / "mesh"), f"--out={out}"]) == 0
    assert capsys.readouterr().out == f"{out}\n"
    text = out.read_text()
    assert_points(points_of(text, "own steps"), [[(1, 10), (2, 20)], [(8, 20)], [(0, 10), (4, 20)]])
    of_mesh, of_islands, *_ = Page(text).tables
    assert of_mesh[0] == ["", "mesh"]
    assert of_islands[1:] == [["a", "2", "72", "1", "0.9"], ["b", "1", "40", "1", "0.9"]]
    assert "a about c, at its step 20: &lt;cut&gt; 9" in text


def test_evaluations_in_the_middle_of_an_island_s_run_are_drawn_and_the_latest_is_its_result(tmp_path):
    write_island(tmp_path / "a", (0, "a@1", 10), (1, "a@1", 20), (2, "a@1", 30), (3, "a@1", 40))
    run = report.read_run(tmp_path / "a", "a")
    run.rows[0]["eval/mean/accuracy"] = 0.5
    run.rows[2]["eval/mean/accuracy"] = 0.75
    text = report.page([run])
    assert_points(points_of(text, "accuracy"), [[(0, 0.5), (2, 0.75)]])
    assert dict(zip(*Page(text).tables[0], strict=True))["accuracy"] == "0.75"
