"""A launched island is killed, and returns."""

import jax
import numpy as np
import pytest

from crossover_jax.trainer.checkpoints.model import read_model
from tests.trainer.processes.test_kills import (
    ALGORITHMS,
    _beside_the_task,  # noqa: F401  # a fixture
    assert_is_the_optimum,
    launch,
)


@pytest.mark.parametrize("algorithm", ["crossover", "streamed diloco"])
def test_a_killed_island_returns_and_both_end_with_the_optimum(algorithm, tmp_path):
    (tmp_path / "fuse").write_text("run/b/checkpoints/20")
    # The kill costs up to a quarter of the steps, and an undisturbed DiLoCo needs about 200 to reach the optimum.
    output = launch(["--islands=2"], "run", ALGORITHMS[algorithm] | {"steps": 320}, "--pace_ms=30")
    assert "island b was killed by SIGKILL; restart 1 of 1" in output
    assert not (tmp_path / "away").exists()  # it has trained again
    a, b = (read_model(tmp_path / "run" / name)[2] for name in "ab")
    jax.tree.map(lambda x, y: np.testing.assert_array_equal(x, y, err_msg=output), a.params, b.params)
    assert_is_the_optimum(a)
