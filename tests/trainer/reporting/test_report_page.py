"""The page about runs: its numbers are those of metrics.jsonl, and its pictures draw them in the right place."""

import html.parser
import json
import math
import os
import pathlib
import re
import shutil
import subprocess
import xml.etree.ElementTree as ET

import matplotlib
import numpy as np
import pytest

from crossover_jax import topology
from crossover_jax.trainer.configs import default
from crossover_jax.trainer.reporting import curves, report_page, svg
from crossover_jax.trainer.reporting.mixing_pattern import exchanges
from crossover_jax.trainer.settings.checks import as_json
from tests.trainer.helpers import override_config

CHROMIUM = os.environ.get("CHROMIUM") or shutil.which("chromium") or shutil.which("google-chrome")
RNG = np.random.default_rng(0)


def write_run(folder, *, of_text=False, num_steps=60, **changes):
    """Write what a run leaves: a row every 10 steps, an evaluation every 20. Return the rows."""
    folder.mkdir(parents=True)
    rows = []
    for step in range(10, 61, 10):
        row = {"step": step, "epoch": step / 40, "train/loss": 2 / step**0.5 + 0.1 * RNG.random()}
        row |= {"train/accuracy": 0.5, "examples_per_second": 1000 * RNG.random(), "wire_bytes_per_step": 123456.0}
        if of_text:
            row |= {"tokens_per_second": 64 * row["examples_per_second"], "wire_bytes_per_token": 241.125}
        if step % 20 == 0:
            middle = 0.4 + step / 200 + 0.05 * RNG.random()
            row |= {"eval/mean/accuracy": middle, "eval/mean/loss": 1.5 - step / 100}
            row |= {"eval/workers/accuracy": middle - 0.01, "eval/workers/accuracy_min": middle - 0.03}
            row |= {"eval/workers/accuracy_max": middle + 0.02, "consensus_distance": 3 * RNG.random()}
            row |= {"eval/consensus/fc": RNG.random(), "eval/consensus/layers/0": RNG.random()}
            row |= {"bits_per_byte": row["eval/mean/loss"] / math.log(2)} if of_text else {}
        rows.append(row)
    (folder / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (folder / "status.json").write_text(json.dumps({"step": 60, "num_steps": num_steps}))
    config = override_config(default.get_config(), **changes)
    (folder / "config.json").write_text(json.dumps(as_json(config)))
    return rows


class Page(html.parser.HTMLParser):
    """A page's elements by path, and its tables as lists of rows of cells."""

    def __init__(self, text):
        super().__init__()
        self.open, self.tables, self.tags = [], [], []
        self.feed(text)
        assert self.open == []

    def handle_starttag(self, tag, attributes):
        self.tags.append((tag, dict(attributes)))
        if tag not in ("meta",):
            self.open.append(tag)
        if tag == "table":
            self.tables.append([])
        elif tag == "tr":
            self.tables[-1].append([])
        elif tag in ("td", "th"):
            self.tables[-1][-1].append("")

    def handle_startendtag(self, tag, attributes):
        self.tags.append((tag, dict(attributes)))

    def handle_endtag(self, tag):
        assert self.open.pop() == tag

    def handle_data(self, data):
        if self.open and self.open[-1] in ("td", "th"):
            self.tables[-1][-1][-1] += data


@pytest.fixture
def two_runs(tmp_path):
    rows = [write_run(tmp_path / "one"), write_run(tmp_path / "other", algorithm="sgp", num_steps=100)]
    assert report_page.main([str(tmp_path / "one"), str(tmp_path / "other")]) == 0
    return rows, (tmp_path / "one" / "report.html").read_text()


def test_the_numbers_of_the_page_are_those_of_metrics_jsonl(two_runs):
    rows, text = two_runs
    tables = Page(text).tables
    for of_run in rows:
        evaluated = [row for row in of_run if "consensus_distance" in row]
        expected = [[*evaluated[0]], *([f"{value:.6g}" for value in row.values()] for row in evaluated)]
        assert expected in tables
    results = {name: values for name, *values in tables[0]}
    ends = [of_run[-1] for of_run in rows]
    assert results["accuracy, averaged model"] == [f"{row['eval/mean/accuracy']:.4f}" for row in ends]
    assert results["consensus distance"] == [f"{row['consensus_distance']:.4f}" for row in ends]
    assert results["MB sent by a worker in all"] == [f"{60 * 0.123456:.4g}"] * 2
    assert [["key", "one", "other"], ["algorithm", "crossover", "sgp"]] in tables
    assert "step 60</span>" in text
    assert "step 60 of 100, not at its end" in text


def test_a_later_run_shows_its_difference_from_the_first(tmp_path):
    write_run(tmp_path / "one")
    first = report_page.read_run(tmp_path / "one", "one")
    end = first.rows[-1] | {"eval/mean/loss": 0.945, "eval/mean/accuracy": first.rows[-1]["eval/mean/accuracy"] - 0.02}
    results = {name: cells for name, *cells in report_page.results_table([first, first._replace(rows=[end])])}
    assert results["loss, minus that of one"] == ["", "+0.0450 (+5.00 %)"]  # from 0.9
    assert results["accuracy, minus that of one"] == ["", "-0.0200"]


def test_only_settings_that_the_runs_have_used_differ(tmp_path):
    exact = {"algorithm": "allreduce", "optimizer": "adamw", "adamw.weight_decay": 0.1, "adamw.b2": 0.9}
    gossip = {"algorithm": "crossover_overlap", "optimizer": "gossip_adamw", "gossip_adamw.weight_decay": 0.1}
    write_run(tmp_path / "a", **exact)
    write_run(tmp_path / "b", **gossip, overlap=False)
    (table,) = Page(report_page.settings(report_page.read_runs([tmp_path / "a", tmp_path / "b"]))).tables
    assert table[1:] == [
        ["adamw.b2", "0.9", "0.95"],
        ["algorithm", "allreduce", "crossover_overlap"],
        ["optimizer", "adamw", "gossip_adamw"],
        ["overlap", "", "False"],
    ]


def test_the_correlation_of_updates_has_a_chart_if_rows_have_it(tmp_path):
    write_run(tmp_path / "run")
    run = report_page.read_run(tmp_path / "run", "run")
    assert "update correlation" not in report_page.page([run])
    rows = [row | {"update_correlation": 0.9 - row["step"] / 50} for row in run.rows]
    expected = [(row["epoch"], row["update_correlation"]) for row in rows]
    assert_points(points_of(report_page.page([run._replace(rows=rows)]), "update correlation"), [expected])


def test_the_page_needs_nothing_from_elsewhere(two_runs):
    _, text = two_runs
    assert not re.search(r"https?:|//|@import|url\(|<script|<link|<img|\bsrc=", text)


def drawn_chart(text, label):
    """A chart's element. In HTML the prefix `xlink` needs no declaration."""
    chart = re.search(rf'<svg[^>]*aria-label="{label}">.*?</svg>', text)[0]
    return ET.fromstring(chart.replace("xlink:", ""))


def scales_of(chart, is_log=False):
    """Functions from places to values, as a reader finds them: from the numbers at the axes, and the grid."""
    numbers = [text for text in chart.iter("text") if re.fullmatch(r"[-\u2212\d.e+]+", text.text)]
    below = [text for text in numbers if "middle" in text.get("style")]
    beside = [float(text.text.replace("\N{MINUS SIGN}", "-")) for text in numbers if text not in below]
    grid = [float(path.get("d").split()[2]) for path in chart.iter("path") if "--rule" in path.get("style", "")]
    of_x = np.poly1d(np.polyfit([float(text.get("x")) for text in below], [float(text.text) for text in below], 1))
    if is_log:
        of_logs = np.poly1d(np.polyfit(grid, np.log(beside), 1))
        return of_x, lambda y: np.exp(of_logs(y))
    return of_x, np.poly1d(np.polyfit(grid, beside, 1))


def points_of(text, label, is_log=False):
    """The values at the points of a chart, line by line."""
    chart = drawn_chart(text, label)
    of_x, of_y = scales_of(chart, is_log)
    lines = [[use for use in group.findall("use") if "opacity" not in use.get("style")] for group in chart.iter("g")]
    return [[(of_x(float(use.get("x"))), of_y(float(use.get("y")))) for use in uses] for uses in lines if uses]


def assert_points(found, expected):
    assert [len(line) for line in found] == [len(line) for line in expected]
    expected = np.concatenate(expected)
    assert np.all(np.abs(np.concatenate(found) - expected) <= 1e-3 * np.abs(expected).max(0))


@pytest.mark.parametrize(
    ("y", "is_log"), [([2.0, 7.0, 3.0], False), ([2.0, 7.0, 3.0], True), ([0.01, 7.0, 300.0], True)], ids=str
)
def test_points_and_bands_are_where_the_ticks_say(y, is_log):
    x, low, high = [0.0, 1.0, 4.0], [v / 2 for v in y], [v * 2 for v in y]
    text = svg.chart([svg.Line(1, x, y, low, high)], "what", "epoch", is_log=is_log)
    assert_points(points_of(text, "what", is_log), [list(zip(x, y, strict=True))])
    chart = drawn_chart(text, "what")
    (band,) = (use for use in chart.iter("use") if "fill-opacity: 0.16" in use.get("style"))
    assert "var(--c1)" in band.get("style")
    outline = chart.find(f".//path[@id='{band.get('href').removeprefix('#')}']").get("d")
    heights = float(band.get("y")) + np.unique(np.array(re.findall(r"[-\d.]+", outline), float)[1::2])
    np.testing.assert_allclose(np.sort(scales_of(chart, is_log)[1](heights)), sorted(low + high), rtol=2e-3)


def test_a_chart_is_the_same_text_each_time_whatever_the_user_s_settings():
    line = svg.Line(0, [1, 2], [0.31, 0.32])
    first = svg.chart([line], "what", "step", is_log=True)
    with matplotlib.rc_context({"lines.linestyle": ":", "font.size": 30, "savefig.bbox": "tight"}):
        assert svg.chart([line], "what", "step", is_log=True) == first
    assert_points(points_of(first, "what", is_log=True), [[(1, 0.31), (2, 0.32)]])


def test_what_was_sent_adds_up_over_exchanges_of_different_size():
    common = {"epoch": 1.0, "examples_per_second": 1.0, "eval/mean/accuracy": 0.9}
    rows = [common | {"step": 100, "wire_bytes_per_step": 1.75e6}, common | {"step": 200, "wire_bytes_per_step": 1e6}]
    run = report_page.Run("resized", rows, {}, 200)
    assert report_page.format_results(run)["MB sent by a worker in all"] == "275"
    assert report_page.line(0, run, "eval/mean/accuracy", "sent").x == [175.0, 275.0]


def test_what_cannot_be_drawn_is_left_out():
    line = svg.Line(0, [1, 2, 3], [math.nan, -1.0, 2.0])
    assert_points(points_of(svg.chart([line], "what", "step"), "what"), [[(2, -1), (3, 2)]])
    assert_points(points_of(svg.chart([line], "what", "step", is_log=True), "what", is_log=True), [[(3, 2)]])
    assert "No row has" in svg.chart([svg.Line(0, [], [])], "what", "step")
    long = svg.Line(0, range(100_000), range(100_000), is_thin=True)
    assert len(svg.chart([long], "what", "step")) < 30_000


def test_who_hears_whom_is_the_pools_matrices_by_the_table():
    n = 8
    config = default.get_config()
    pool = topology.latin(n, 7, 0)
    table = topology.shuffle(7, 7, seed=0)
    found = exchanges(config, 4)
    assert [own.step for own in found] == [0, 1, 2, 3]
    for own in found:
        matrices = [pool.matrix(p) for p in table[own.step]]
        np.testing.assert_allclose(own.layer, matrices[0], atol=1e-6)
        np.testing.assert_allclose(own.model, np.mean(matrices, 0), atol=1e-6)


@pytest.mark.parametrize(
    ("changes", "steps"),
    [
        ({"algorithm": "outer", "outer__every": 5, "outer__wire": "int8"}, [4, 9]),
        ({"crossover__renew_every": 50}, [0, 1]),
        ({"algorithm": "diloco", "diloco__isotropic": True}, [19, 39]),
        pytest.param({"crossover__local_steps": 3}, [2, 5], marks=pytest.mark.slow),
        pytest.param({"crossover__momentum_rounds": 1, "crossover__cut": "rows"}, [0, 1], marks=pytest.mark.slow),
        pytest.param({"algorithm": "crossover_paper"}, [0, 1], marks=pytest.mark.slow),
        pytest.param({"algorithm": "des_loc"}, [0, 1], marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_exchanges_come_when_they_are_due_and_keep_the_average(changes, steps):
    found = exchanges(override_config(default.get_config(), **changes), 2)
    assert [own.step for own in found] == steps
    for own in found:
        np.testing.assert_allclose(own.model.sum(0), 1, atol=0.02)
        np.testing.assert_allclose(own.model.sum(1), 1, atol=0.02)


def test_a_ring_is_a_ring_and_where_gradients_travel_parameters_do_not():
    (own,) = exchanges(override_config(default.get_config(), algorithm="d_psgd"), 1)
    np.testing.assert_allclose(own.model, topology.ring(8).matrix(0), atol=1e-6)
    for name in ("allreduce", "alone"):
        assert exchanges(override_config(default.get_config(), algorithm=name), 1) == []


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"algorithm": "alone"}, "Workers train alone: parameters are not sent."),
        ({"algorithm": "local_sgd", "local_sgd__local_steps": 1000}, "No exchange in the first 512 steps."),
    ],
)
def test_why_there_is_no_picture_is_said(changes, said):
    run = report_page.Run("run", [], as_json(override_config(default.get_config(), **changes)), 2000)
    assert report_page.render_mixing(run) == f'<p class="none">{said}</p>'


def test_text_has_bits_per_byte_and_no_common_page_with_images(tmp_path, capsys):
    rows = write_run(tmp_path / "text", of_text=True)
    write_run(tmp_path / "image")
    out = tmp_path / "page.html"
    assert report_page.main([str(tmp_path / "text"), f"--out={out}"]) == 0
    results = dict(Page(out.read_text()).tables[0][1:])
    assert results["bits per byte, averaged model"] == f"{rows[-1]['bits_per_byte']:.4f}"
    assert results["bytes sent per token"] == "241.1"
    expected = [(row["step"], row["bits_per_byte"]) for row in rows[1::2]]
    assert_points(points_of(out.read_text(), "bits per byte", is_log=True), [expected])
    assert report_page.main([str(tmp_path / "text"), str(tmp_path / "image")]) == 1
    assert "error: `WORKDIR` must name runs of text or runs of images, got both" in capsys.readouterr().err


def test_a_folder_without_a_run_is_one_sentence(tmp_path, capsys):
    assert report_page.main([str(tmp_path)]) == 1
    assert capsys.readouterr().err == (
        f"error: `WORKDIR` must hold the metrics.jsonl of a run with at least one row, got {tmp_path}.\n"
    )


def test_each_segment_has_a_chart_of_all_runs(two_runs):
    rows, text = two_runs
    for name in ("fc", "layers/0"):
        expected = [[(row["step"], row[f"eval/consensus/{name}"]) for row in own[1::2]] for own in rows]
        assert_points(points_of(text, name), expected)


@pytest.mark.parametrize("accuracy", [0.0, 0.99, 1.0])
def test_an_axis_of_percent_has_no_impossible_tick(accuracy, tmp_path):
    rows = [
        row | {key: accuracy for key in row if key.startswith("eval/") and "accuracy" in key}
        for row in write_run(tmp_path / "run")
    ]
    page = report_page.charts([report_page.Run("run", rows, {}, 60)], False)
    for name in ("accuracy, %", "accuracy, %, by network traffic"):
        chart = drawn_chart(page, name)
        grid = [float(path.get("d").split()[2]) for path in chart.iter("path") if "--rule" in path.get("style", "")]
        assert all(0 <= tick <= 100 for tick in scales_of(chart)[1](grid).round(2))
    axes = curves.image_curves(rows, "run").axes[0]
    low, high = axes.get_ylim()
    assert low < 100 * accuracy < high
    assert all(0 <= tick <= 100 for tick in axes.get_yticks() if low <= tick <= high)


def test_the_learning_rate_has_a_chart_if_rows_have_it(tmp_path):
    rows = write_run(tmp_path / "run")
    assert "learning rate" not in report_page.charts([report_page.Run("run", rows, {}, 60)], False)
    rows = [row | {"learning_rate": 1 / row["step"]} for row in rows]
    chart = drawn_chart(report_page.charts([report_page.Run("run", rows, {}, 60)], False), "learning rate")
    (curve,) = (path for path in chart.iter("path") if "--c0" in path.get("style", ""))
    heights = np.array(re.findall(r"[\d.]+", curve.get("d")), float)[1::2]
    np.testing.assert_allclose(scales_of(chart)[1](heights), [row["learning_rate"] for row in rows], atol=1e-4)


def test_a_run_that_recorded_no_config_is_shown_without(tmp_path):
    write_run(tmp_path / "run")
    (tmp_path / "run" / "config.json").unlink()
    run = report_page.read_run(tmp_path / "run", "run<&>")
    text = report_page.page([run])
    Page(text)
    assert "Nothing recorded the config" in text
    assert "run&lt;&amp;&gt;" in text
    for other in ({"algorithm": "gone"}, {"crossover.gone": 1}):
        broken = run._replace(config=as_json(default.get_config()) | other)
        assert "This version cannot build the algorithm" in report_page.render_mixing(broken)


@pytest.mark.skipif(CHROMIUM is None, reason="no chromium or google-chrome here, and $CHROMIUM names none")
@pytest.mark.parametrize("width", [500, 1200])  # headless Chromium's windows are at least 500 wide
def test_a_browser_lays_the_page_out_within_its_width(two_runs, width, tmp_path):
    _, text = two_runs
    page = pathlib.Path(tmp_path, "measured.html")
    narrow = "<style>html { max-width: 400px; }</style>" if width == 500 else ""
    measure = """<script>
    document.querySelectorAll("details").forEach(e => { e.open = true });
    const hidden = [...document.querySelectorAll("svg")].filter(e => e.getBoundingClientRect().width < 50);
    document.title = hidden.length + " " + document.body.scrollWidth;
    </script>"""
    page.write_text(text.replace("</head>", f"{narrow}</head>").replace("</body>", f"{measure}</body>"))
    flags = ["--headless", "--disable-gpu", "--disable-background-networking", f"--user-data-dir={tmp_path / 'own'}"]
    flags += ["--no-sandbox"] * (os.geteuid() == 0)  # Chromium has no sandbox for root
    command = [CHROMIUM, *flags, f"--window-size={width},900", "--dump-dom", page.as_uri()]
    dom = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True).stdout
    hidden, needed = map(int, re.search(r"<title>(\d+) (\d+)</title>", dom).groups())
    assert hidden == 0
    assert needed <= (400 if narrow else width)
