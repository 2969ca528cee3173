import hypothesis
import hypothesis.strategies as st
import numpy as np
import pytest

from crossover_jax.topology.routes import plan_routes


@hypothesis.given(st.integers(1, 9), st.integers(1, 9), st.integers(0, 1000))
def test_every_message_travels_once_to_its_receiver(num_devices, per_device, seed):
    sources = np.random.default_rng(seed).permutation(num_devices * per_device)
    found = plan_routes(sources.tolist(), num_devices)
    delivered = []
    for route in found:
        assert sorted(route.receive_from) == list(range(num_devices))
        for device, source in enumerate(route.receive_from):
            pairs = zip(route.receivers[device], route.senders[source], strict=True)
            delivered += [(device * per_device + to, source * per_device + sender) for to, sender in pairs]
    assert sorted(delivered) == list(enumerate(sources))
    assert len(found) <= per_device


@pytest.mark.parametrize("shift", range(24))
def test_a_shift_takes_two_routes_at_most(shift):
    assert len(plan_routes([(i - shift) % 24 for i in range(24)], 4)) == (2 if shift % 6 else 1)
