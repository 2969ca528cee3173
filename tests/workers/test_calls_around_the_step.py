"""What the calls around a step send and hold, as Linux counts it, in four processes of two devices each."""

import json
import os
import pathlib
import subprocess
import sys

import pytest

from crossover_jax.trainer.launch.job import free_port

PROGRAM = """
import json, pathlib, re, sys
import jax

port, process, folder = sys.argv[1:]
jax.distributed.initialize(f"127.0.0.1:{port}", 4, int(process), cluster_detection_method="deactivate")

import numpy as np, optax
from jax.experimental.multihost_utils import process_allgather, sync_global_devices

import crossover_jax as cj

def count(file, field):
    return int(re.search(rf"{field}:\\s+(\\d+)", pathlib.Path("/proc/self", file).read_text())[1])

def measure(name, call):
    jax.block_until_ready(call())  # the compiler's memory does not count
    sync_global_devices(name)
    pathlib.Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    written, held = count("io", "wchar"), count("status", "VmRSS")
    result = jax.block_until_ready(call())
    sync_global_devices(name)
    costs[name] = (count("io", "wchar") - written) / MODEL, 1024 * (count("status", "VmHWM") - held) / MODEL
    return result

def refusal(call):
    try:
        call()
    except ValueError as error:
        return str(error)

def assert_equal(array, expected):
    np.testing.assert_array_equal(process_allgather(array, tiled=True), expected)

costs, mesh, spec = {}, cj.make_mesh(4, {"fsdp": 2}), jax.P(None, "fsdp")
params = {f"w{i}": np.random.default_rng(i).random((512, 512), np.float32) for i in range(16)}
MODEL = sum(x.nbytes for x in params.values())
tx = cj.as_optax(cj.diloco(optax.sgd(0.1), specs=spec))
one = jax.tree.map(jax.numpy.asarray, (params, optax.adam(0.1).init(params)))
specs = cj.state_specs(one, params, spec)
state = measure("copies", lambda: cj.copies(one, mesh, specs=specs))
assert_equal(state[0]["w3"], [params["w3"]] * 4)
measure("check_copies", lambda: cj.check_copies(state))
measure("split", lambda: cj.split(params, mesh, jax.P("fsdp")))

def scale(x):
    return jax.tree.map(lambda x: x * (1 + jax.lax.axis_index("worker")), x)

apart = cj.per_worker(scale, mesh, out_specs=spec)(state[0])
mean = measure("mean_over_workers", lambda: cj.mean_over_workers(apart))
assert_equal(measure("one_worker", lambda: cj.one_worker(apart, 1))["w3"], 2 * params["w3"])
measure("consensus_distance", lambda: cj.consensus_distance(apart))
measure("copies of a mean", lambda: cj.copies(mean, mesh, specs=spec))
assert_equal(measure("load_weights", lambda: cj.load_weights(apart, (), params))[0]["w3"], [params["w3"]] * 4)
two = measure("resize", lambda: cj.resize(apart, cj.overlap_matrix(4, 2)))
np.testing.assert_allclose(process_allgather(two["w3"], tiled=True), [1.5 * params["w3"], 3.5 * params["w3"]], 1e-6)
placed = jax.device_put(two, jax.NamedSharding(cj.make_mesh(2, {"fsdp": 4}), jax.P("worker", *spec)))
assert_equal(placed["w3"], process_allgather(two["w3"], tiled=True))
outer = cj.copies(tx.init(params), mesh, specs=cj.state_specs(jax.eval_shape(tx.init, params), params, spec))
equal = cj.copies(params, mesh, specs=spec)
measure("final_model", lambda: cj.final_model(equal, outer))

odd = {"key": jax.random.key(1), "count": 3, "rate": 0.5, "flag": True, "half": jax.numpy.ones(3, "bfloat16")}
odd_copy = cj.one_worker(cj.copies(odd, mesh), 0)
assert all(bool((odd_copy[name] == x).all()) for name, x in odd.items() if name != "key")
assert_equal(jax.random.key_data(odd_copy["key"]), jax.random.key_data(odd["key"]))
params["w5"][-1, -1] += process == "2"
refusals = [refusal(lambda: cj.copies(params, mesh, specs=spec)), refusal(lambda: cj.load_weights(apart, (), params))]

rows, total = np.arange(8.0) + 8 * int(process), lambda rows: jax.lax.psum(rows.sum(), "worker")
own_batch = refusal(lambda: cj.per_worker(total, mesh, split="rows", donate=False)(rows))
assert_equal(cj.per_worker(total, mesh, donate=False)(cj.from_local(rows[None], mesh)), [sum(range(32))] * 4)
assert_equal(cj.per_worker(total, mesh, split="rows", donate=False)(np.arange(32.0)), [sum(range(32))] * 4)
pathlib.Path(folder, process).write_text(json.dumps({"costs": costs, "refusals": refusals, "own batch": own_batch}))
"""
# In models: what a worker must send, and what its devices must add to their memory. An all-reduce sends 2 · 3/4.
NEEDS = {
    "copies": (0, 3),  # with Adam's moments
    "copies of a mean": (0, 1),
    "check_copies": (0, 0),
    "split": (0, 1 / 4),
    "load_weights": (0, 1),
    "mean_over_workers": (1.5, 1),
    "one_worker": (1.5, 1),
    "final_model": (1.5, 1),
    "consensus_distance": (1.5, 0),
    "resize": (3 / 4, 2 / 4),  # one all-to-all, and a quarter of both new workers
}
LEAF = 1 / 16


@pytest.fixture(scope="module")
def reports(tmp_path_factory):
    if not pathlib.Path("/proc/self/io").exists():
        pytest.skip("it needs Linux's count of the bytes that a process writes")
    folder, port = tmp_path_factory.mktemp("calls"), str(free_port())
    # With this threshold, memory that is freed goes back to Linux at once.
    environment = os.environ | {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "2", "MALLOC_MMAP_THRESHOLD_": "65536"}
    environment["JAX_DISABLE_MOST_OPTIMIZATIONS"] = "0"  # unfused programs hold more
    commands = [[sys.executable, "-c", PROGRAM, port, str(i), folder] for i in range(4)]
    processes = [subprocess.Popen(x, env=environment, cwd=pathlib.Path(__file__).parents[2]) for x in commands]
    try:
        assert [process.wait(600) for process in processes] == [0] * 4
    finally:
        for process in processes:
            process.kill()
    return [json.loads((folder / str(i)).read_text()) for i in range(4)]


@pytest.mark.parametrize("call", NEEDS)
def test_a_call_sends_and_holds_what_its_job_needs(reports, call):
    sent, held = zip(*(report["costs"][call] for report in reports), strict=True)
    print(f"{call}: sent {sum(sent) / 4:.4f} models, held {max(held):.2f}")
    assert sum(sent) / 4 == pytest.approx(NEEDS[call][0], rel=0.02, abs=0.01)
    assert max(held) < NEEDS[call][1] + 3 * LEAF  # the buffers of one leaf's collective


def test_processes_whose_values_differ_in_one_number_are_all_refused(reports):
    for message in [message for report in reports for message in report["refusals"]]:
        assert "'w5' must be equal on all processes, but process 2" in message


def test_processes_that_split_batches_of_their_own_are_all_refused(reports):
    for report in reports:
        assert "'rows' of `split` must be the same global batch on all processes" in report["own batch"]
