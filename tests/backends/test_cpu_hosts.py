"""What an exchange does by itself between CPU hosts. One process plays them; `test_processes.py` has real ones."""

import itertools
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax.backends import cpu_hosts
from crossover_jax.commands import device_checks
from crossover_jax.costs.compiled import collectives
from crossover_jax.costs.traced import trace_worker, wire_bytes
from crossover_jax.trainer.core.baselines import des_loc

WORKERS = 4
MIXES = {
    "default": lambda: cj.crossover(WORKERS),
    "bfloat16": lambda: cj.crossover(WORKERS, wire="bfloat16"),
    "int4, streamed": lambda: cj.crossover(WORKERS, wire="int4", stream=2),
    "switch": lambda: cj.gossip(cj.topology.exponential(WORKERS), cj.whole(), cj.topology.cycle),
}


@pytest.fixture
def become_cpu_hosts(monkeypatch):
    return lambda: monkeypatch.setattr(cpu_hosts, "are_in_use", lambda: True)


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
    assert cpu_hosts.are_in_use() == expected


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
    assert device_checks.Kind("swap", cj.topology.ring(2)).permutes() is None


def by_switch(segments=1):
    return cj.gossip(cj.topology.exponential(WORKERS), cj.by_size(segments), cj.topology.cycle)


def only(name):
    return cj.every(2, cj.crossover(WORKERS, leaves=lambda leaf: leaf == name))


ADAM = optax.adam(0.1)
WITH_CONDITIONALS = {
    "segments": lambda: cj.mix_after(ADAM, by_switch(3)),
    "repeat": lambda: cj.mix_after(ADAM, cj.repeat(2, by_switch())),
    "chain": lambda: cj.mix_after(ADAM, cj.chain(only("a"), only("b"))),
    "momentum": lambda: cj.mix_with_momentum(ADAM, only("a")),
    "des_loc": lambda: des_loc(ADAM, cj.crossover(WORKERS), 2, 2, 4),
}


def independent_conditionals(text):
    """The pairs of conditionals in a compiled program of which neither needs the other's result."""
    needs, conditionals = {}, []
    for name, operation in re.findall(r"^ +(?:ROOT )?%(\S+) = (.*)", text[text.index("ENTRY") :], re.MULTILINE):
        needs[name] = {name}.union(*(needs.get(operand, ()) for operand in re.findall(r"%([\w.-]+)", operation)))
        if " conditional(" in operation:
            conditionals.append(name)
    assert len(conditionals) > 1
    return [(first, second) for first, second in itertools.combinations(conditionals, 2) if first not in needs[second]]


@pytest.mark.parametrize("name", WITH_CONDITIONALS)
def test_each_conditional_waits_for_those_before_it_and_changes_no_bit(name, become_cpu_hosts):
    grads = {"a": make_tree()["b"], "b": make_tree()["narrow"]}

    def run():
        algorithm = WITH_CONDITIONALS[name]()
        step = cj.per_worker(lambda g, t: algorithm.update(g, algorithm.init(g), g, t), make_mesh(), (1,), donate=False)
        compiled = jax.jit(step).lower(grads, np.int32(7)).compile()
        return compiled.as_text(), jax.device_get(compiled(grads, np.int32(7)))

    text, expected = run()
    assert independent_conditionals(text)
    become_cpu_hosts()
    ordered, found = run()
    assert independent_conditionals(ordered) == []
    assert collectives(ordered) == collectives(text)  # no swap has become an all-reduce
    jax.tree.map(np.testing.assert_array_equal, found, expected)


@pytest.mark.parametrize("check_vma", [False, True])
def test_a_gradient_passes_through_a_swap(check_vma, become_cpu_hosts):
    become_cpu_hosts()
    pool, x = cj.topology.hypercube(WORKERS), np.arange(WORKERS, dtype=np.float32)
    mix = cj.gossip(pool, cj.whole(), cj.topology.cycle)
    on_mesh = {"mesh": make_mesh(), "in_specs": P("worker"), "out_specs": P("worker"), "check_vma": check_vma}
    mixed = jax.shard_map(lambda x: mix(x, 0), **on_mesh)
    np.testing.assert_array_equal(jax.jit(jax.grad(lambda y: mixed(y) @ x))(x), pool.matrix(0).T @ x)


OVERLAPPED = {
    "swaps": lambda: cj.crossover_adamw(0.1),
    "shifts": lambda: cj.as_optax(cj.mix_during(optax.sgd(0.1), cj.crossover(WORKERS, pool=SHIFT))),
    "streamed diloco": lambda: cj.as_optax(cj.diloco(optax.sgd(0.1), every=3, stream=True)),
}
SHIFT = cj.topology.latin(WORKERS, 1, swaps=False)


def compile_overlapped_step(tx):
    def step(state, x):
        weights, opt_state = state
        grads = jax.grad(lambda w: jnp.tanh(jnp.tanh(x @ w) @ w).sum())(weights)
        updates, opt_state = tx.update(grads, opt_state, weights)
        return optax.apply_updates(weights, updates), opt_state

    rng, mesh = np.random.default_rng(0), make_mesh()
    weights, x = (rng.normal(size=shape).astype(np.float32) for shape in ((48, 48), (WORKERS, 8, 48)))
    state, x = cj.copies((weights, tx.init(weights)), mesh), cj.split(x.reshape(-1, 48), mesh)
    compiled = cj.per_worker(step, mesh).lower(state, x).compile()
    for _ in range(4):
        state = compiled(state, x)
    return compiled.as_text(), np.asarray(state[0])


@pytest.mark.parametrize("name", OVERLAPPED)
def test_overlapped_messages_keep_their_buffers_until_the_gradient_is_done(name, become_cpu_hosts):
    _, expected = compile_overlapped_step(OVERLAPPED[name]())
    become_cpu_hosts()
    text, weights = compile_overlapped_step(OVERLAPPED[name]())
    np.testing.assert_array_equal(weights, expected)
    if name != "streamed diloco":
        schedule = text[text.index("ENTRY") :]
        after_gradient = schedule[schedule.rindex("transpose(jvp(") :].partition("\n")[2]
        messages = re.findall(r"(%\S+) = \S+ (?:all-reduce|collective-permute)\((%[^,)]+)\).*\{\{\d,\d\}", schedule)
        assert len(messages) == {"swaps": 3, "shifts": 1}[name]
        for buffer in itertools.chain(*messages):
            assert re.search(rf"{re.escape(buffer)}[,)]", after_gradient), buffer
