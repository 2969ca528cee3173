"""Which devices each cell gets, on mocks of machines with accelerators."""

import pytest

from crossover_jax.sweeps import slots

TPU_HOST = """
import types, jax
jax.default_backend = lambda: "tpu"
jax.local_devices = lambda: [types.SimpleNamespace(id=i, coords=[i // 2 % 2, i // 4, 0]) for i in range(8)]
"""


def test_each_chip_of_a_tpu_host_trains_a_cell(monkeypatch):
    monkeypatch.setenv("JAX_PLATFORMS", "cpu,")  # so that the devices are looked for
    monkeypatch.setattr(slots, "FIND_DEVICES", TPU_HOST + slots.FIND_DEVICES)
    of_host = slots.slots_of_machine()
    assert [slot["TPU_VISIBLE_CHIPS"] for slot in of_host] == ["0", "1", "2", "3"]
    assert {(slot["TPU_PROCESS_BOUNDS"], slot["TPU_CHIPS_PER_PROCESS_BOUNDS"]) for slot in of_host} == {("1,1,1",) * 2}


def test_one_host_of_a_pod_is_refused_before_jax_waits_for_the_others(monkeypatch):
    monkeypatch.setenv("JAX_PLATFORMS", "tpu")
    monkeypatch.setenv("TPU_WORKER_HOSTNAMES", "localhost,localhost")
    monkeypatch.setattr(slots, "FIND_DEVICES", TPU_HOST + slots.FIND_DEVICES)
    with pytest.raises(ValueError, match=r"one of several hosts of a TPU slice\. --commands"):
        slots.slots_of_machine()


@pytest.mark.parametrize(
    ("visible", "num_seen", "expected"),
    [("MIG-a,MIG-b, MIG-c", 1, ["MIG-a", "MIG-b", "MIG-c"]), ("3,1,-1,2", 2, ["3", "1"]), ("", 2, ["0", "1"])],
)
def test_each_usable_gpu_or_mig_instance_trains_a_cell(visible, num_seen, expected, monkeypatch):
    monkeypatch.setattr(slots, "_find_devices", lambda: ("gpu", num_seen))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert [slot["CUDA_VISIBLE_DEVICES"] for slot in slots.slots_of_machine()] == expected
    assert slots.slots_of_machine(is_simulated=False) == [{}]
