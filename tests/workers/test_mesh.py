import dataclasses
import itertools

import jax
import numpy as np
import pytest
from jax.experimental import topologies

import crossover_jax as cj


@pytest.fixture(scope="module")
def pod():
    """Two slices of four hosts of four chips, in a shuffled order, as a runtime may list them."""
    devices = topologies.get_topology_desc(platform="tpu", topology_name="v5e:4x4", num_slices=2).devices
    return [devices[i] for i in np.random.default_rng(0).permutation(len(devices))]


@pytest.mark.parametrize("num_workers", [1, 2, 4, 8, 16, 32])
def test_workers_are_parts_of_hosts_whole_hosts_or_whole_slices(pod, num_workers):
    mesh = cj.make_mesh(num_workers, {"device": 32 // num_workers}, devices=pod)
    workers = mesh.devices.reshape(num_workers, -1)
    hosts = [{d.process_index for d in worker} for worker in workers]
    slices = [{d.slice_index for d in worker} for worker in workers]
    assert {len(h) for h in hosts} == {max(1, 8 // num_workers)}
    assert {len(s) for s in slices} == {max(1, 2 // num_workers)}
    # Workers are ordered by slice, then by host, so neighbouring workers are neighbours on the machine.
    assert [min(h) for h in hosts] == sorted(min(h) for h in hosts)
    assert sorted(d.id for d in mesh.devices.flat) == sorted(d.id for d in pod)


def test_a_count_that_cuts_hosts_or_slices_unevenly_is_refused_with_those_that_work(pod):
    three_hosts = [d for d in pod if d.process_index % 4 < 3]
    message = r"hosts of 4 or slices of 12 devices unevenly, got {}; .*: 1, 2, 6, 12, 24\."
    with pytest.raises(ValueError, match=message.format("3 workers of 8")):
        cj.make_mesh(3, {"device": 8}, devices=three_hosts)
    with pytest.raises(ValueError, match=message.format("8 workers of 3")):
        cj.make_mesh(8, {"device": 3}, devices=three_hosts)


def test_hosts_of_different_sizes_are_refused(pod):
    with pytest.raises(ValueError, match=r"equally many on every host and slice, got \[3, 4\] per host"):
        cj.make_mesh(31, devices=[d for d in pod if d.id != 100003])


def test_inner_axes_may_be_several():
    mesh = cj.make_mesh(16, {"data": 2, "model": 2})
    assert mesh.shape == {"worker": 16, "data": 2, "model": 2}
    assert mesh.devices[3].tolist() == np.array(jax.devices()).reshape(16, 2, 2)[3].tolist()


@dataclasses.dataclass(frozen=True)
class Chip:
    id: int
    process_index: int
    slice_index: int
    coords: tuple
    platform = "tpu"


@pytest.mark.parametrize("shape", [(2, 2, 1), (2, 4, 1), (4, 4, 1), (2, 2, 2), (2, 2, 4)])
def test_a_slice_is_a_ring_of_direct_links_in_which_each_host_is_one_block(shape, monkeypatch):
    monkeypatch.setattr("crossover_jax.workers.mesh.Mesh", lambda devices, *_, **__: devices)
    chips = []
    for number, x, y, z in np.ndindex(2, *shape):
        chips.append(Chip(len(chips), 100 * number + 4 * z + 2 * (y // 2) + x // 2, number, (x, y, z)))
    size = len(chips) // 2
    for number, worker in enumerate(cj.make_mesh(2, {"fsdp": size}, devices=chips[::-1])):
        assert set(worker) == {chip for chip in chips if chip.slice_index == number}
        hosts = [host for host, _ in itertools.groupby(chip.process_index for chip in worker)]
        assert (hosts[0], len(hosts)) == (100 * number, size // 4)
        coords = np.array([chip.coords for chip in worker])
        hops = np.abs(coords - np.roll(coords, 1, 0)).sum(1)
        assert hops.max() == 1 or shape == (2, 2, 4)  # whose hosts lie in a line, so that there is no such ring
