"""The line that says which link each collective crosses, for clusters whose layout is known."""

import types

import numpy as np
import pytest

from crossover_jax.trainer.reporting.hierarchy import describe_hierarchy

NETWORK, HOST = "crosses the network between processes", "stays inside a host"


@pytest.mark.parametrize(
    ("platform", "shape", "grouping", "links"),
    [
        ("gpu", {"worker": 4, "fsdp": 4}, "4 workers of 4 devices", [NETWORK, HOST]),
        ("gpu", {"worker": 2, "fsdp": 4, "tensor": 2}, "2 workers of 8 devices", [NETWORK, NETWORK, HOST]),
        ("gpu", {"worker": 1, "data": 16}, "1 worker of 16 devices", [NETWORK]),
        ("gpu", {"worker": 16}, "16 workers of 1 device", [NETWORK]),
        ("tpu", {"worker": 2, "fsdp": 8}, "2 workers of 8 devices", ["(DCN)", "(ICI)"]),
    ],
)
def test_four_hosts_of_four_devices_in_two_slices(platform, shape, grouping, links):
    devices = [types.SimpleNamespace(platform=platform, process_index=i // 4, slice_index=i // 8) for i in range(16)]
    devices = np.array(devices).reshape(*shape.values())
    mesh = types.SimpleNamespace(devices=devices, shape=shape, axis_names=tuple(shape), size=16)
    first, *others = describe_hierarchy(mesh).split("; ")
    assert first == grouping
    assert all(part.endswith(link) for part, link in zip(others, links, strict=True)), others
