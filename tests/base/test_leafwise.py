import jax
import numpy as np
import pytest

import crossover_jax as cj
from crossover_jax._base.leafwise import MAX_OPERANDS


@pytest.mark.parametrize("num_devices", [1, 4])
def test_a_tree_of_several_blocks_of_leaves_gives_numpy_s_results(num_devices, monkeypatch):
    values = np.random.default_rng(0).normal(size=(2 * MAX_OPERANDS + 3, 4, 5)).astype(np.float32)
    sharding = jax.NamedSharding(cj.make_mesh(num_devices, devices=jax.devices()[:num_devices]), jax.P("worker"))
    for distance in (cj.consensus_distance, jax.jit(cj.consensus_distance)):
        assert distance(jax.device_put(list(values), sharding)) == pytest.approx(np.sqrt(values.var(1).sum()))
    equal = values[:, [0] * 4]
    equal[MAX_OPERANDS + 1, 3] += 1
    for backend in ("cpu", "gpu"):  # compared on the host, and on the devices
        monkeypatch.setattr(jax, "default_backend", lambda backend=backend: backend)
        with pytest.raises(ValueError, match=f"leaf '{MAX_OPERANDS + 1}' of worker 3"):
            cj.check_copies(jax.device_put(list(equal), sharding))
