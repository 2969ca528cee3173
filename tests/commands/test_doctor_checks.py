"""Each check of `doctor` passes on healthy devices, also with accelerators' products, and fails for a fault."""

import functools
import importlib.metadata
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax

import crossover_jax as cj
from crossover_jax.commands import device_checks
from crossover_jax.commands.checks import (
    codes,
    decoder,
    hosts,
    machine,
    overlapped_step,
    step_times,
    training,
)
from crossover_jax.exchange import in_memory, lowering, quantized_allreduce
from tests.gpus import gpu_devices
from tests.launches import compile_and_read_launches, hides_its_only_message

ALLREDUCE, CROSSOVER, DILOCO = training.METHODS


def mesh_of(num_workers):
    return cj.make_mesh(num_workers, devices=jax.devices()[:num_workers])


def name_of(value):
    return getattr(value, "name", None)


@functools.cache
def reference(method, num_workers):
    return training.reference(method, num_workers)


# Training


def with_short_products(monkeypatch):
    """As on TPUs: operands in bfloat16, sums in float32. CPUs ignore `default_matmul_precision`."""
    bind = lax.dot_general_p.bind

    def rounding(left, right, **parameters):
        return bind(lax.reduce_precision(left, 8, 7), lax.reduce_precision(right, 8, 7), **parameters)

    monkeypatch.setattr(lax.dot_general_p, "bind", rounding)
    return jax.default_matmul_precision("BF16_BF16_F32")  # so that no other test meets these traces in a cache


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [2, 16])
@pytest.mark.parametrize("method", training.METHODS, ids=name_of)
def test_products_of_bfloat16_use_at_most_half_of_the_tolerance(method, num_workers, monkeypatch):
    expected = reference(method, num_workers)
    with with_short_products(monkeypatch):
        trained = training.train(method, mesh_of(num_workers))
    outcome = training.compare(trained, expected, method.allowed / 2)
    assert outcome.result == "ok", outcome
    assert training.compare(trained, expected, 1e-4).result == "FAILED"  # they were rounded


@pytest.mark.slow
def test_the_overlapped_step_tolerates_products_of_bfloat16(monkeypatch):
    with with_short_products(monkeypatch):
        errors = overlapped_step.measure_errors(overlapped_step.make_model(mesh_of(16)))
    assert errors.max() < overlapped_step.TOLERANCE / 2


def test_training_fails_if_two_workers_hear_each_other_s_peers(monkeypatch):
    expected, permute = reference(CROSSOVER, 4), lowering.permute
    monkeypatch.setattr(lowering, "permute", lambda x, axis, peers, _=None: permute(x, axis, peers[1::-1] + peers[2:]))
    outcome = training.compare(training.train(CROSSOVER, mesh_of(4)), expected, CROSSOVER.allowed)
    assert outcome.result == "FAILED"
    assert outcome.cause.startswith(("the weights of worker 0 are", "the weights of worker 1 are"))


def one_code_at_worker_2(messages):
    return messages.at[0, 0].set(messages[0, 0] ^ (lax.axis_index("worker") == 2))


def with_fault(monkeypatch, collective, fault):
    send = getattr(quantized_allreduce.Owners, collective)
    monkeypatch.setattr(quantized_allreduce.Owners, collective, lambda self, x: fault(send(self, x)))


def test_training_fails_if_workers_decode_different_means(monkeypatch):
    expected = reference(DILOCO, 4)
    with_fault(monkeypatch, "_all_gather", one_code_at_worker_2)
    outcome = training.compare(training.train(DILOCO, mesh_of(4)), expected, DILOCO.allowed)
    assert outcome.result == "FAILED"
    assert outcome.cause.startswith("workers 0 and 2 have")


@pytest.mark.parametrize(
    ("collective", "fault", "found", "said"),
    [
        ("_all_gather", one_code_at_worker_2, "wrong at 1 of 4 workers", "1 of 4,096 means at worker 2"),
        ("_all_to_all", one_code_at_worker_2, "wrong at 4 of 4 workers", "1 of 4,096 means"),
        # The tolerance of training lets this pass.
        ("_all_to_all", lambda x: x.at[0, :64].set(~x[0, :64]), "wrong at 4 of 4 workers", "768 of 4,096 means"),
    ],
    ids=["one code of a mean", "one code of a change", "many codes of one sender"],
)
def test_a_code_that_changes_on_its_way_is_found(collective, fault, found, said, monkeypatch):
    with_fault(monkeypatch, collective, fault)
    outcome = codes.check(mesh_of(4))
    assert (outcome.result, outcome.found) == ("FAILED", found)
    assert outcome.cause.startswith(said)


def test_training_fails_for_a_nan_and_for_a_loss_that_stays():
    good = reference(ALLREDUCE, 4)
    assert training.compare(good, good, 0.0).result == "ok"
    weights = good.weights.copy()
    weights[3, 5] = np.nan
    assert training.compare(good._replace(weights=weights), good, 1.0).cause.startswith("the weights of worker 3")
    stuck = good._replace(losses=np.full_like(good.losses, 3.0))
    assert training.compare(stuck, stuck, 1.0).cause.startswith("the loss went from 3.000 to 3.000")


def test_a_single_device_finds_a_wrong_permutation(monkeypatch):
    read = in_memory.read_messages
    monkeypatch.setattr(in_memory, "read_messages", lambda x, round_, *rest: read(x, jnp.maximum(round_, 1), *rest))
    faults = list(device_checks.faults(device_checks.examine_simulated(jax.devices()[0], 4)))
    assert faults[0].startswith("`crossover` is 0.")
    assert not any("allreduce" in fault for fault in faults)


# The machine


def test_an_idle_accelerator_is_told(tmp_path, monkeypatch):
    monkeypatch.setattr(machine, "ACCELERATORS", (str(tmp_path / "nvidia[0-9]*"),))
    assert machine.check_devices(are_virtual=False) == ("ok", "64 x cpu", "")
    (tmp_path / "nvidia0").touch()
    for name in ("JAX_PLATFORMS", "CUDA_VISIBLE_DEVICES"):
        monkeypatch.delenv(name, raising=False)
    outcome = machine.check_devices(are_virtual=False)
    assert outcome.result == "warning"
    assert "GPU or TPU is NOT checked: pip install 'crossover_jax[cuda12]'" in outcome.cause
    assert machine.check_devices(are_virtual=True).cause.endswith("leave `--devices` out to check it")


def test_the_versions_name_the_driver_nccl_and_libtpu(tmp_path, monkeypatch):
    packages = {"nvidia_nccl_cu12": "2.28.9", "jax_cuda12_plugin": "0.7.2", "libtpu": "0.0.17", "other": "1"}
    for name, version in packages.items():
        (tmp_path / f"{name}-{version}.dist-info").mkdir()
        (tmp_path / f"{name}-{version}.dist-info" / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
    (tmp_path / "nvidia-smi").write_text("#!/bin/sh\necho 580.82.07\necho 580.82.07\n")
    (tmp_path / "nvidia-smi").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    expected = {"crossover_jax": cj.__version__, "jax": importlib.metadata.version("jax"), "NVIDIA driver": "580.82.07"}
    expected |= {"nvidia-nccl-cu12": "2.28.9", "jax-cuda12-plugin": "0.7.2", "libtpu": "0.0.17"}
    versions = machine.versions()
    assert expected.items() <= versions.items()
    assert "other" not in versions


def test_processes_that_differ_are_named(monkeypatch):
    monkeypatch.setattr(hosts, "from_each_process", lambda own: [own, own, own | {"jax": "0.12.1"}])
    said = machine.differences({"jax": "0.10.2", "optax": "0.2.8"})
    assert said == ["jax is 0.10.2 on process 0, but 0.12.1 on process 2"]


# Accelerators that are not here


def traced_programs(devices):
    """By name, with the shapes that `doctor` gives them on accelerators."""
    n = 4 if len(devices) == 1 else len(devices)
    mesh = cj.make_mesh(len(devices), devices=devices)
    workers, on_workers = mesh if len(devices) > 1 else n, jax.NamedSharding(mesh, jax.P("worker"))
    number = jax.ShapeDtypeStruct((), np.int32, sharding=jax.NamedSharding(mesh, jax.P()))

    def placed(tree):
        return jax.tree.map(lambda x: jax.ShapeDtypeStruct((n, *x.shape), x.dtype, sharding=on_workers), tree)

    def step(algorithm):
        params = jax.eval_shape(lambda: decoder.initial_params(training.WIDTH))
        state = placed((params, jax.eval_shape(algorithm.init, params)))
        tokens = placed(decoder.tokens(0, 1, training.ROWS))
        return training.make_step(algorithm, workers).trace(state, tokens, number)

    def trace_sharded_step(model, algorithm):
        weights = jax.ShapeDtypeStruct(model.shape, np.float32)
        batch = jax.ShapeDtypeStruct((model.num_shards * model.rows, model.width), np.float32)
        shapes = (weights, jax.eval_shape(algorithm.init, weights)), batch
        if len(devices) == 1:
            return model.make_step(algorithm).trace(*placed(shapes), number)
        shapes = cj.abstract_copies(shapes, model.workers, specs=(model.derive_specs(algorithm), model.batch_spec))
        t = number.update(sharding=jax.NamedSharding(model.workers, jax.P()))
        return model.make_step(algorithm).trace(*shapes, t)

    for kind in device_checks.kinds(n):
        model = placed(jax.ShapeDtypeStruct((2**20 * kind.cut.num_segments,), np.float32))
        yield kind.name, cj.per_worker(kind.mix(), workers, replicated=(1,)).trace([model], number)
    change = placed(jax.ShapeDtypeStruct((codes.SIZE,), np.float32))
    yield "codes", cj.per_worker(codes.mean_and_error, workers, donate=False).trace(change)
    for method in training.METHODS:
        yield method.name, step(method.make_algorithm(method.optimizer, n))
    sharded = cj.make_mesh(n // 2, {"device": 2}, devices=devices) if len(devices) > 1 else n
    model = step_times.make_model(sharded, 64, "gpu")._replace(micro_batches=4)
    for name, algorithm in step_times.make_algorithms(model).items():
        yield f"timed: {name}", trace_sharded_step(model, algorithm)


@pytest.mark.gpus
@pytest.mark.slow
@pytest.mark.full_compilation
@pytest.mark.parametrize("topology", ["t4:1x1", "h100:2x4"])
def test_the_programs_compile_for_gpus(topology):
    compiled = {name: traced.lower().compile() for name, traced in traced_programs(gpu_devices(topology))}
    for program in compiled.values():
        memory = program.memory_analysis()
        assert memory.argument_size_in_bytes + memory.output_size_in_bytes + memory.temp_size_in_bytes < 4 * 2**30
    for name, collective in (("Crossover", "collective-permute-start"), ("streamed diloco", "all-to-all")):
        assert (collective in compiled[name].as_text()) == (topology != "t4:1x1")


@pytest.mark.gpus
@pytest.mark.slow
@pytest.mark.full_compilation
def test_on_gpus_the_timed_step_hides_the_collective_that_the_blocking_one_waits_for(tmp_path):
    programs = dict(traced_programs(gpu_devices("h100:4x2")))
    _, launches = compile_and_read_launches(programs["timed: Crossover"].lower(), tmp_path, {})
    assert hides_its_only_message(launches), launches
    for name in ("timed: Crossover", "timed: blocking Crossover"):
        assert programs[name].lower().as_text().count("stablehlo.all_to_all") == 1


@pytest.mark.slow
def test_the_programs_lower_for_tpus():
    programs = traced_programs(jax.devices()[:8])
    texts = {name: traced.lower(lowering_platforms=("tpu",)).as_text() for name, traced in programs}
    assert "all_reduce" in texts["AllReduce"]
    assert "collective_permute" in texts["Crossover"]
    assert "all_to_all" in texts["streamed diloco"]
    assert not any(name in texts["timed: no exchange"] for name in ("all_reduce", "all_gather", "collective_permute"))
