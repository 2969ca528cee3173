"""A user's loop gets NCCL's environment in time, or one warning of all that it lacks. Mocks stand for the GPUs."""

import ctypes
import itertools
import os
import pathlib
import resource
import subprocess
import sys
import tomllib
import types
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AbstractDevice, AbstractMesh, AxisType, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax.backends import nccl
from crossover_jax.trainer.hardware.environment import prepare_gpus
from crossover_jax.trainer.processes import changes
from tests.gpus import compiler_environment

SETTINGS = "set NCCL_LAUNCH_ORDER_IMPLICIT=1 NCCL_COMM_SPLIT_SHARE_RESOURCES=0"
SIZES = itertools.count(1)


@pytest.fixture(autouse=True)
def library(monkeypatch):
    """A machine with GPUs and none of the variables. `library.code` is what its `ncclGetVersion` gives."""

    def get_version(pointer):
        ctypes.cast(pointer, ctypes.POINTER(ctypes.c_int))[0] = library.code

    library = types.SimpleNamespace(code=22803, ncclGetVersion=get_version)
    load = ctypes.CDLL
    monkeypatch.setattr(ctypes, "CDLL", lambda name, **options: library if "nccl" in name else load(name, **options))
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    monkeypatch.setattr(os, "environ", {name: x for name, x in os.environ.items() if name not in nccl.VARIABLES})
    monkeypatch.setitem(sys.modules, "jax_plugins.xla_cuda13", types.ModuleType("plugin"))
    client = jax.devices()[0].client
    of_other_tests = client.live_executables()
    own = types.SimpleNamespace(live_executables=lambda: set(client.live_executables()) - set(of_other_tests))
    monkeypatch.setattr(jax, "local_devices", lambda: [types.SimpleNamespace(client=own)])
    return library


def own_mesh():
    return Mesh(np.array(jax.devices()[:2]), ("worker",))


def run_on_two_devices(function):
    """Run a new program, and return it so that JAX keeps it."""
    program = jax.jit(jax.shard_map(function, mesh=own_mesh(), in_specs=P("worker"), out_specs=P("worker")))
    program(np.ones(4 * next(SIZES)))  # the tests' cache would return an earlier test's program of the same size
    return program


def warnings_of(tx, num_workers=4):
    """Trace an update in a user's own `shard_map` over workers of two GPUs, and return the warnings."""
    device = AbstractDevice(device_kind="NVIDIA H100", num_cores=None, platform="gpu")
    mesh = AbstractMesh((num_workers, 2), ("worker", "fsdp"), (AxisType.Auto,) * 2, abstract_device=device)

    def step(*arguments):
        x, state = jax.tree.map(lambda x: x[0], arguments)
        return tx.update(x, state, x)[0][None]

    def stack(x):
        return jax.ShapeDtypeStruct((num_workers, *x.shape), x.dtype, sharding=NamedSharding(mesh, P("worker")))

    specs = {"in_specs": P("worker"), "out_specs": P("worker")}
    mapped = jax.shard_map(step, mesh=mesh, axis_names={"worker"}, check_vma=False, **specs)
    x = jnp.zeros(4096)
    with warnings.catch_warnings(record=True, action="always") as found:
        jax.jit(mapped).trace(*jax.tree.map(stack, (x, jax.eval_shape(tx.init, x))))
    return [str(warning.message) for warning in found]


@pytest.mark.parametrize("tx", [cj.crossover_adamw(1e-3), cj.as_optax(cj.diloco(optax.sgd(0.1), stream=True))])
def test_one_warning_names_all_that_is_missing(tx, library):
    library.code, os.environ["CUDA_DEVICE_MAX_CONNECTIONS"] = 22705, "1"
    _program = run_on_two_devices(lambda x: jax.lax.psum(x, "worker"))
    (warning,) = warnings_of(tx)
    assert all(text in warning for text in (SETTINGS, "got 2.27.5", "CUDA_DEVICE_MAX_CONNECTIONS=1"))


FIRST_CALLS = {
    "make_mesh": lambda: cj.make_mesh(2, devices=jax.devices()[:2]),
    "on_devices": lambda: cj.on_devices(4, jax.devices()[:2]),
    "copies": lambda: cj.copies(np.ones(2), own_mesh()),
    "abstract_copies": lambda: cj.abstract_copies(np.ones(2), own_mesh()),
    "own_shard_map": lambda: warnings_of(cj.crossover_adamw(1e-3)),
}


@pytest.mark.parametrize("name", FIRST_CALLS)
def test_the_first_call_of_a_loop_sets_the_variables_that_the_user_has_not(name):
    os.environ[nccl.LAUNCH_ORDER] = "0"
    _program = run_on_two_devices(lambda x: 2 * x)  # needs no NCCL
    FIRST_CALLS[name]()
    assert [os.environ.get(name) for name in nccl.ENVIRONMENT] == ["0", "0"]


def test_a_loop_without_gpus_keeps_its_environment(monkeypatch):
    monkeypatch.setattr(jax, "default_backend", lambda: "cpu")
    FIRST_CALLS["make_mesh"]()
    assert nccl.find_unset_variables() == nccl.ENVIRONMENT


@pytest.mark.parametrize(
    "collective",
    [
        lambda x: jax.lax.all_gather(x, "worker"),
        lambda x: jax.lax.all_to_all(x, "worker", 0, 0, tiled=True),
        lambda x: jax.lax.psum_scatter(x, "worker", tiled=True),
        lambda x: jax.lax.ppermute(x, "worker", [(0, 1), (1, 0)]),
    ],
)
def test_no_call_after_a_collective_silences_the_warning(collective):
    _program = run_on_two_devices(collective)
    cj.copies(np.ones(2), FIRST_CALLS["make_mesh"]())  # says nothing, because the step may not overlap
    with pytest.warns(UserWarning, match=f"an earlier collective .* {SETTINGS}"):
        cj.gpus.set_environment()
    (warning,) = warnings_of(cj.crossover_adamw(1e-3))
    assert SETTINGS in warning


def test_a_step_after_a_run_of_the_trainer_finds_the_variables_that_nccl_has_read():
    with changes.scope():
        prepare_gpus()
        _program = run_on_two_devices(lambda x: jax.lax.psum(x, "worker"))
    assert warnings_of(cj.crossover_adamw(1e-3)) == []


@pytest.mark.gpus
def test_set_environment_does_not_start_jax_whose_start_imports_the_plugin(monkeypatch):
    monkeypatch.undo()
    program = """
import sys, jax, crossover_jax as cj
cj.gpus.set_environment()
assert "jax_plugins.xla_cuda12" not in sys.modules
jax.config.update("jax_num_cpu_devices", 3)  # JAX refuses this once it has started
assert jax.device_count() == 3 and "jax_plugins.xla_cuda12" in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], env=compiler_environment(), check=True)


def test_nothing_is_said_without_overlapped_messages():
    assert warnings_of(cj.crossover_adamw(1e-3, overlap=False)) == []
    assert warnings_of(cj.crossover_adamw(1e-3), num_workers=1) == []


@pytest.mark.skipif(sys.platform != "linux", reason="NCCL needs Linux")
def test_one_call_sets_the_variables_and_the_limit_of_open_files():
    _, hard_limit = limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1000, hard_limit))
    try:
        cj.gpus.set_environment()
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (hard_limit, hard_limit)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert warnings_of(cj.crossover_adamw(1e-3)) == []


@pytest.mark.parametrize(
    ("name", "value", "fits", "too_many"),
    [("NCCL_MIN_NCHANNELS", "32", 63, 64), ("NCCL_NCHANNELS_PER_NET_PEER", "8", 31, 32)],
)
def test_channels_that_split_the_all_to_all_are_named(name, value, fits, too_many):
    os.environ.update(nccl.ENVIRONMENT | {name: value})
    assert nccl.find_obstacles(fits) == []
    (warning,) = warnings_of(cj.with_crossover(optax.sgd(0.1)), too_many)
    assert f"{name}={value} may split the all-to-all of {too_many} workers" in warning


def test_both_extras_for_cuda_require_the_oldest_nccl():
    project = tomllib.loads((pathlib.Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    for cuda in (12, 13):
        requirement = "nvidia-nccl-cu{}>={}.{};".format(cuda, *nccl.OLDEST_VERSION)
        assert any(line.startswith(requirement) for line in project["optional-dependencies"][f"cuda{cuda}"])
