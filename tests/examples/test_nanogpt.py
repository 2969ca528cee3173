"""The example learns a text in which each letter decides the next. The oracle is that text's entropy, which is zero."""

import math
import re

import pytest

from examples.pretraining import nanogpt


@pytest.mark.slow
@pytest.mark.parametrize("flags", [[], ["--algorithm=allreduce", "--optimizer=adamw"]])
def test_the_loss_falls_far_below_that_of_guessing(flags, tmp_path, monkeypatch):
    monkeypatch.setattr(nanogpt, "CONTEXT", 16)
    (tmp_path / "input.txt").write_text("abcdefg" * 190)  # eight held-out windows, so their batches have one shape
    loss = nanogpt.main([str(tmp_path / "input.txt"), "--steps=80", "--layers=1", "--width=16", *flags])
    assert loss < math.log(7) / 4


@pytest.mark.slow
def test_the_printed_bytes_follow_the_wire_and_the_period(tmp_path, capsys):
    (tmp_path / "input.txt").write_text("abcdefg" * 1000)
    nanogpt.main([str(tmp_path / "input.txt"), "--steps=20", "--layers=1", "--width=64", "--wire=float32", "--every=4"])
    weights = 12 * 64**2 + (7 + 64 + 3) * 64
    ring_bytes = 2 * 3 / 4 * 4 * weights
    sent, share = re.search(r"sends (\d+) bytes per step, 1/(\d+)", capsys.readouterr().out).groups()
    assert int(sent) == pytest.approx(ring_bytes / 4, rel=0.01)  # the norms of the changes come on top
    assert share == "4"
