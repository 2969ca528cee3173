"""An island's φ and momentum are saved from the host's memory, and come back there."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from crossover_jax.islands import OuterState
from crossover_jax.islands.trainer import outer_state
from crossover_jax.trainer import checkpoints
from crossover_jax.trainer.core.step import TrainState


@pytest.mark.parametrize("size", [8, checkpoints.SMALL_LEAF_BYTES // 4])
def test_it_is_restored_bit_for_bit(size, tmp_path):
    rng = np.random.default_rng(0)
    state = TrainState({"w": jnp.ones((1, size), jnp.bfloat16), "ids": jnp.zeros((1, 2), int)}, {}, jnp.zeros(1))
    slow, momentum = ({"w": rng.standard_normal((1, size), np.float32), "ids": None} for _ in range(2))
    saved = OuterState(slow, momentum, {"tick": 7})
    stored, record = outer_state.attach_outer_state(state, saved)
    writer = checkpoints.Checkpoints(tmp_path, keep=1)
    writer.save(3, stored, record | {"clock": {}})
    writer.end()
    writer.close()

    record = checkpoints.load_record(tmp_path, 3)
    like = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding), state)
    stored = checkpoints.restore(tmp_path, record, outer_state.stored_like(record, like))
    checkpoints.verify(record, stored)
    restored = outer_state.split(record, stored)
    jax.tree.map(np.testing.assert_array_equal, restored, (state, saved))
    assert isinstance(restored[1].slow["w"], np.ndarray)
