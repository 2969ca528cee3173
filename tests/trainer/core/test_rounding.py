"""The check of the wire's rounding estimates its error from each device's own shards."""

import dataclasses
import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax import trainer
from crossover_jax.trainer.core.rounding import RoundingWatch
from tests.gpus import gpu_devices
from tests.trainer import line

SPECS = {"columns": P(None, None, "fsdp"), "rows": P(None, "fsdp"), "whole": P()}


def watch(wire, pretrained="weights"):
    config = trainer.load_config(crossover={"wire": wire}, relative=False)
    return RoundingWatch(config, dataclasses.replace(line.make_task(), pretrained=pretrained))


@pytest.mark.parametrize(("wire", "warns"), [("int8", False), ("bfloat16", False), ("int4", True)])
def test_from_scratch_only_int4_is_warned_of(wire, warns, capsys):
    watch(wire, pretrained=None).look(cj.copies(jnp.linspace(0, 1, 300), 2), 1e-9)
    assert ("WARNING: rounding" in capsys.readouterr().out) == warns


@pytest.mark.parametrize("inner", [None, {}, {"data": 2, "fsdp": 2}])
def test_the_estimate_is_near_the_error_of_all_values(inner, capsys):
    values = np.random.default_rng(0).standard_normal((3, 4, 128, 128), np.float32)
    workers = 2 if inner is None else cj.make_mesh(2, inner, devices=jax.devices()[: 8 if inner else 2])
    params = cj.copies(dict(zip(SPECS, values, strict=True)), workers, specs=SPECS if inner else None)
    watch("bfloat16").look(params, 1e-9)
    estimate = float(re.search(r"the rounding error is (\S+)\. ", capsys.readouterr().out)[1])
    assert estimate == pytest.approx(np.linalg.norm(values - values.astype(jnp.bfloat16)), rel=0.03)


@pytest.mark.gpus
@pytest.mark.full_compilation
def test_gpus_gather_no_leaf_for_it():
    mesh = cj.make_mesh(2, {"fsdp": 8}, devices=gpu_devices("a100-40gb:2x8"))
    shapes = dict.fromkeys(SPECS, jax.ShapeDtypeStruct((32, 4096, 14336), "float32"))
    assert 0 < watch("int4").temporary_bytes(cj.abstract_copies(shapes, mesh, specs=SPECS)) < 2**20
