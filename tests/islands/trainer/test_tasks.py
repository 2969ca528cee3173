"""An island trains every kind of task."""

import numpy as np
import pytest

from crossover_jax.islands.trainer.program import make_island_program
from tests.trainer.tasks.test_tasks import (
    RATE,
    STEPS,
    config_of,  # noqa: F401  # a fixture
    held_out,
    in_numpy,
)


def test_an_island_steps_as_one_worker(config_of):
    made = make_island_program(config_of(num_workers=1, algorithm="crossover"))
    state = made.init()
    for step, batch in zip(range(STEPS), made.batches("a@1", 0.0), strict=False):
        state, _ = made.step(state, batch, step, RATE, "a@1")
    params, _ = in_numpy()
    np.testing.assert_allclose(state.params["change"][0], params["change"], atol=1e-5)
    assert made.evaluate(STEPS, state)["eval/mean/loss"] == pytest.approx(held_out(params)["loss"], rel=1e-5)
