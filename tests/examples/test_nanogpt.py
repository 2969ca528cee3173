"""The example learns a text in which each letter decides the next. The oracle is that text's entropy, which is zero."""

import math

import pytest

from examples.pretraining import nanogpt


@pytest.mark.parametrize(
    "flags", [[], pytest.param(["--algorithm=allreduce", "--optimizer=adamw"], marks=pytest.mark.slow)]
)
def test_the_loss_falls_far_below_that_of_guessing(flags, tmp_path):
    (tmp_path / "input.txt").write_text("abcdefg" * 1000)
    loss = nanogpt.main([str(tmp_path / "input.txt"), "--steps=80", "--layers=1", "--width=16", *flags])
    assert loss < math.log(7) / 4
