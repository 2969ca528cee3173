"""What a host holds of a checkpoint, against orbax's own division."""

import jax
import numpy as np
import pytest
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P
from orbax.checkpoint._src.serialization import jax_array_handlers, replica_slices

from crossover_jax.trainer.planning.storage import first_host_bytes


@pytest.mark.parametrize("platforms", ["", "cuda,cpu"])
@pytest.mark.parametrize("num_hosts", [3, 4])
@pytest.mark.parametrize("spec", [P(), P(None, "fsdp"), P("worker"), P("worker", "fsdp")], ids=str)
def test_the_first_host_is_planned_with_what_orbax_gives_it(platforms, num_hosts, spec, monkeypatch):
    hosts = np.reshape(jax.devices()[: 2 * num_hosts], (num_hosts, 2))
    shape = (num_hosts if "worker" in spec else 1, 16, 5)
    leaf = jax.device_put(np.zeros(shape, np.float32), NamedSharding(Mesh(hosts, ("worker", "fsdp")), spec))
    monkeypatch.setenv("JAX_PLATFORMS", platforms)
    parts = replica_slices.get_replica_slices(leaf, 0, jax_array_handlers._get_default_use_replica_parallel())
    sizes = {part.unsliced_data.device: part.data().nbytes for part in parts.replica_slices}
    most = max(sum(sizes.get(device, 0) for device in host) for host in hosts)
    assert first_host_bytes([leaf], list(hosts[0])) == most
