"""Parameters of 16 bits learn as those in float32 do."""

import jax.numpy as jnp
import numpy as np
import pytest

from crossover_jax import trainer
from tests.released.make import by_plain_orbax
from tests.trainer.helpers import sigterm_at
from tests.trainer.run.small import train, warnings_in


def task_in(dtype):
    def loss(variables, batch, **_):
        assert (variables.params["scale"].dtype, variables.params["bias"].dtype) == (dtype, np.float32)
        return (variables.params["scale"].astype(np.float32).mean() - batch) ** 2

    data = np.full(32 * 200, 2, np.float32)
    params = {"scale": np.ones(8, dtype), "bias": np.zeros(8, np.float32)}
    return trainer.Task(init=lambda _: params, loss=loss, train_data=data, eval_data=data[:8])


@pytest.mark.parametrize("dtype", [jnp.bfloat16, jnp.float16])
def test_small_updates_add_up_and_the_export_has_the_task_s_dtypes(dtype, tmp_path):
    expected = train(tmp_path / "wide", task_in(np.float32), rate=1e-4)[0].params["scale"][0]
    state, _ = train(tmp_path / "run", task_in(dtype), rate=1e-4)
    np.testing.assert_allclose(state.params["scale"][0] - 1, expected - 1, rtol=0.01)
    trainer.export(tmp_path / "run", tmp_path / "model", task=task_in(dtype))
    scale = by_plain_orbax(tmp_path / "model/model")["params/scale"]
    assert scale.tobytes() == np.asarray(expected, dtype).tobytes() != np.ones(8, dtype).tobytes()


def test_a_run_that_began_without_them_goes_on_so(tmp_path, capsys):
    with pytest.raises(trainer.Preempted):
        train(tmp_path, task_in(jnp.bfloat16), rate=1e-4, master_weights=False, on_step=sigterm_at(3))
    state, _ = train(tmp_path, task_in(jnp.bfloat16), rate=1e-4)
    assert state.params["scale"].dtype == jnp.bfloat16
    assert "did not improve" in warnings_in(capsys)[-1]
