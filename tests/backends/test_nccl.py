"""A user's loop gets NCCL's environment by one call, or one warning of all that it lacks. Mocks stand for the GPUs."""

import ctypes
import os
import pathlib
import resource
import sys
import tomllib
import types
import warnings

import jax
import jax.numpy as jnp
import optax
import pytest
from jax.sharding import AbstractDevice, AbstractMesh, AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax.backends import nccl

SETTINGS = "set NCCL_LAUNCH_ORDER_IMPLICIT=1 NCCL_COMM_SPLIT_SHARE_RESOURCES=0"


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
    return library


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
    (warning,) = warnings_of(tx)
    assert all(text in warning for text in (SETTINGS, "got 2.27.5", "CUDA_DEVICE_MAX_CONNECTIONS=1"))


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
