"""Intervals against Student's table, and a picture that shows something."""

import csv
import itertools

import numpy as np
import pytest
from matplotlib.text import Text
from PIL import Image

from crossover_jax.trainer.files import csv_rows
from experiments import figures, frontier, sweep
from experiments.studies.study import FINAL, TUNING


def write_bits(path, arms):
    """Write final runs on text that end with these bits, sending these bytes per step; and rows that must not count."""
    with open(path, "w", newline="") as file:
        writer = csv.DictWriter(file, sweep.COLUMNS)
        writer.writeheader()
        for arm, (sent, bits) in arms.items():
            common = {"arm": arm, "learning_rate": 0.016, "accuracy": 50.0, "wire_bytes_per_step": sent}
            writer.writerow({**common, "stage": TUNING, "seed": 1000, "bits_per_byte": 9.0})
            for seed, own in enumerate(bits):
                writer.writerow({**common, "stage": FINAL, "seed": seed, "bits_per_byte": ""})
                writer.writerow({**common, "stage": FINAL, "seed": seed, "bits_per_byte": own})


BITS = {
    "lm_frontier": {
        "allreduce": (1_063_104, [2.01, 2.02, 2.03]),
        "three rounds in int8": (462_848, [2.04, 2.05, 2.06]),
        "three rounds in int8 corrected": (462_848, [2.047, 2.049, 2.051]),  # its name would cover the other one
        "DiLoCo 16": (66_560, [2.1, 2.11, 2.12]),
        "gossip outer 16": (38_400, [2.12, 2.125, ""]),  # one diverged
    },
    "lm_others": {"NoLoCo 16": (76_800, [2.13, 2.14, 2.15]), "no arm of the study": (1, [1.0, 1.0, 1.0])},
}


def test_the_frontier_is_bits_per_byte_against_bytes_per_token_with_a_name_at_each_point(tmp_path, capsys):
    for study, arms in BITS.items():
        write_bits(tmp_path / f"{study}.csv", arms)
    assert figures.main(["--results", str(tmp_path), "--out", str(tmp_path / "out")]) == 0
    with Image.open(tmp_path / "out" / "frontier.png") as image:
        assert image.width > 1000
        assert len(image.convert("RGB").getcolors(2**24)) > 50
    printed = capsys.readouterr().out
    assert "  three rounds in int8         2.0500 ± 0.0248   3 seeds   to allreduce: +0.0300 ± 0.0000" in printed
    assert "  gossip outer 16              2.1225 ± 0.0318   2 seeds" in printed

    others = frontier.bytes_per_token(
        csv_rows.read(tmp_path / "lm_others.csv"), figures.FRONTIER["lm_others"].get_study()
    )
    assert others == {"NoLoCo 16": 76_800 / 512}
    arms = {arm: own for of_study in BITS.values() for arm, own in of_study.items() if arm != "no arm of the study"}
    bits = {arm: dict(enumerate(x for x in own if x)) for arm, (_, own) in arms.items()}
    sent = {arm: sent / (64 / 8 * 64) for arm, (sent, _) in arms.items()}  # 8 windows of 64 bytes a worker
    figure = frontier.draw_frontier(bits, sent)
    (axes,) = figure.axes
    assert axes.get_xscale() == "log"
    points = {container.lines[0].get_xydata().tobytes() for container in axes.containers}
    assert points == {np.array([[sent[arm], np.mean(list(own.values()))]]).tobytes() for arm, own in bits.items()}
    bars = [container.lines[2][0].get_segments()[0] for container in axes.containers]  # from bottom to top
    halves = [(high - low) / 2 for (_, low), (_, high) in bars]
    assert halves == pytest.approx([figures.interval(list(own.values())).half for own in bits.values()])
    figure.draw_without_rendering()
    names = {text.get_text(): Text.get_window_extent(text) for text in axes.texts}
    assert list(names) == list(arms)
    for (a, of_a), (b, of_b) in itertools.combinations(names.items(), 2):
        assert not of_a.overlaps(of_b), f"{a} covers {b}"


def test_a_paired_difference_has_student_s_interval():
    difference = figures.paired({0: 81.0, 1: 83.5, 2: 84.5}, {0: 80.0, 1: 82.0, 2: 84.0})
    assert difference.mean == pytest.approx(1.0)
    assert difference.half == pytest.approx(4.3027 * 0.5 / 3**0.5, rel=1e-4)  # t of 2 degrees of freedom, 97.5 %


def test_runs_with_an_earlier_learning_rate_of_their_arm_do_not_count():
    runs = [(0.1, 0, 80.0), (0.1, 1, 81.0), (0.1, 2, 82.0), (0.2, 0, 90.0), (0.2, 1, 91.0)]
    rows = [
        {"arm": "a", "stage": FINAL, "learning_rate": rate, "seed": seed, "accuracy": x, "bits_per_byte": x / 10}
        for rate, seed, x in runs
    ]
    assert frontier.final_bits(rows) == {"a": {0: 9.0, 1: 9.1}}
