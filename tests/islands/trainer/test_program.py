"""An island's program computes and sends what a worker of a mesh does."""

import dataclasses

import jax.numpy as jnp
import numpy as np
import pytest

from crossover_jax.islands.trainer.program import initial_reference, make_island_program
from crossover_jax.trainer import tasks
from crossover_jax.trainer.core.algorithms import sends_deltas
from crossover_jax.trainer.task import Variables
from tests.trainer.core.test_differences import FIRST, configured, make_task


@pytest.mark.parametrize(
    ("keys", "given", "dtype"),
    [
        ({}, {"pretrained": Variables({"w": FIRST})}, jnp.bfloat16),
        ({}, {"frozen": {"base": FIRST}}, jnp.float32),
        ({"relative": True}, {}, jnp.float32),
        ({"relative": False}, {"frozen": {"base": FIRST}}, None),
        ({}, {}, None),
    ],
)
def test_islands_send_differences_where_a_mesh_does(keys, given, dtype, monkeypatch):
    config = configured(**keys)
    task = dataclasses.replace(make_task(config), pretrained=None, init=lambda key: {"w": jnp.float32(FIRST)})
    monkeypatch.setattr(tasks.own, "make_task", lambda *_: dataclasses.replace(task, **given))
    made = make_island_program(config)
    reference = initial_reference(made, made.init())
    assert (reference is not None) == sends_deltas(config, made.program.task) == (dtype is not None)
    if reference is not None:
        np.testing.assert_array_equal(reference["w"], FIRST.astype(dtype)[None], strict=True)
