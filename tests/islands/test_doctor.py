"""The doctor's check of the outer step finds wrong bits."""

import jax
import jax.numpy as jnp
import pytest

from crossover_jax.exchange import signs
from crossover_jax.islands.commands import outer_step
from crossover_jax.islands.outer import arithmetic
from tests.gpus import gpu_devices


@pytest.mark.slow
@pytest.mark.full_compilation
def test_the_outer_step_has_the_cpu_s_bits_if_devices_do_not_divide_the_parts():
    assert outer_step.check(jax.devices()[:3]) == ("ok", "the CPU's bits in 98,304 weights", "")


def test_one_wrong_code_is_found_although_the_cpu_has_it_too(monkeypatch):
    packed = signs.packed
    monkeypatch.setattr(signs, "packed", lambda x, *rest: packed(x.at[7].set(x[7] ^ 1), *rest))
    outcome = outer_step.check(jax.devices()[:2])
    assert (outcome.result, outcome.found) == ("FAILED", "wrong codes or arithmetic")
    assert outcome.cause.startswith("8 of 65,536 weights")  # one in each of the four parts of two segments


def test_a_device_that_rounds_otherwise_is_found(monkeypatch):
    pinned = arithmetic._prevent_fma
    monkeypatch.setattr(
        arithmetic, "_prevent_fma", lambda x: pinned(x) if jax.sharding.get_abstract_mesh().empty else x
    )
    outcome = outer_step.check(jax.devices()[:2])
    assert outcome.result == "FAILED"
    assert "differ from the CPU's, so islands would part" in outcome.cause


def trace_programs(devices):
    inputs, sharding = outer_step.make_inputs(len(devices)), outer_step.make_sharding(devices)
    programs = outer_step.Programs(outer_step.make_segmentation(inputs), outer_step.SETTINGS, (sharding,))
    traced = programs.traced([jax.ShapeDtypeStruct(inputs.slow.shape, jnp.float32, sharding=sharding)], donate=True)
    yield from ((name, traced[name]) for name in ("read", "encode", "step", "write"))
    rows = [x.update(sharding=programs.sharding) for x in traced["read"].out_info]
    yield "begin", programs.begin.trace(rows, rows)


@pytest.mark.gpus
@pytest.mark.slow
@pytest.mark.full_compilation
@pytest.mark.parametrize("topology", ["t4:1x1", "h100:2x4"])
def test_its_programs_compile_for_gpus(topology):
    for _, traced in trace_programs(gpu_devices(topology)):
        memory = traced.lower().compile().memory_analysis()
        assert memory.argument_size_in_bytes + memory.output_size_in_bytes + memory.temp_size_in_bytes < 4 * 2**30
