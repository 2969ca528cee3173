"""What an exchange does by itself between CPU hosts. One process plays them; `test_processes.py` has real ones."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax import doctor, lowering
from crossover_jax.compiled import collectives
from crossover_jax.traced import trace_worker, wire_bytes

WORKERS = 4
MIXES = {
    "default": lambda: cj.crossover(WORKERS),
    "bfloat16": lambda: cj.crossover(WORKERS, wire="bfloat16"),
    "int4, streamed": lambda: cj.crossover(WORKERS, wire="int4", stream=2),
    "switch": lambda: cj.gossip(cj.topology.exponential(WORKERS), cj.whole(), cj.topology.cycle),
}


@pytest.fixture
def become_cpu_hosts(monkeypatch):
    return lambda: monkeypatch.setattr(lowering, "is_on_cpu_hosts", lambda: True)


def make_mesh(devices=1):
    return cj.make_mesh(WORKERS, {"device": devices}, devices=jax.devices()[: WORKERS * devices])


def make_tree():
    rng = np.random.default_rng(0)
    tree = {name: rng.normal(size=(WORKERS, size)).astype(np.float32) for name, size in {"a": 700, "b": 50}.items()}
    tree["a"][:, :4] = [np.inf, np.nan, -0.0, 3e38]  # what a sum of floats would not give back
    return tree | {"narrow": tree["b"].astype(jnp.bfloat16), "complex": (1j * tree["b"]).astype(np.complex64)}


@pytest.mark.parametrize(("processes", "backend", "expected"), [(2, "cpu", True), (1, "cpu", False), (2, "tpu", False)])
def test_cpu_hosts_are_several_processes_on_cpus(processes, backend, expected, monkeypatch):
    monkeypatch.setattr(jax, "process_count", lambda: processes)
    monkeypatch.setattr(jax, "default_backend", lambda: backend)
    assert lowering.is_on_cpu_hosts() == expected


@pytest.mark.each_value_once
@pytest.mark.parametrize("name", MIXES)
@pytest.mark.parametrize("devices", [1, 2])
def test_cpu_hosts_get_the_same_bits_for_the_same_bytes(name, devices, become_cpu_hosts):
    def exchanged():
        mix, tree = MIXES[name](), make_tree()
        mixed = cj.per_worker(mix, make_mesh(devices), replicated=(1,), donate=False)(tree, np.int32(1))
        sent = wire_bytes(mix, jax.tree.map(lambda x: x[0], tree), np.int32(1), num_workers=WORKERS)
        return jax.tree.map(lambda x: np.asarray(x).tobytes(), mixed), sent

    expected = exchanged()
    become_cpu_hosts()
    assert exchanged() == expected


def test_channels_leave_in_turn_unless_told_otherwise_and_only_the_swap_is_a_sum(become_cpu_hosts):
    def program(**options):
        mix = cj.crossover(WORKERS, **options)
        return str(trace_worker(mix, jnp.zeros(30), np.int32(0), axes={"worker": WORKERS}))

    become_cpu_hosts()
    assert program() == program(in_flight=1) != program(in_flight=3)
    step = jax.jit(cj.per_worker(cj.crossover(WORKERS), make_mesh(), replicated=(1,), donate=False))
    found = collectives(step.lower(np.zeros((WORKERS, 30), np.float32), np.int32(0)).compile().as_text())
    assert (found["collective-permute"], found["all-reduce"]) == (2, 1)
    assert doctor.Kind("swap", cj.topology.ring(2)).permutes() is None


@pytest.mark.parametrize("check_vma", [False, True])
def test_a_gradient_passes_through_a_swap(check_vma, become_cpu_hosts):
    become_cpu_hosts()
    pool, x = cj.topology.hypercube(WORKERS), np.arange(WORKERS, dtype=np.float32)
    mix = cj.gossip(pool, cj.whole(), cj.topology.cycle)
    on_mesh = {"mesh": make_mesh(), "in_specs": P("worker"), "out_specs": P("worker"), "check_vma": check_vma}
    mixed = jax.shard_map(lambda x: mix(x, 0), **on_mesh)
    np.testing.assert_array_equal(jax.jit(jax.grad(lambda y: mixed(y) @ x))(x), pool.matrix(0).T @ x)
