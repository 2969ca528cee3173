"""Muon's state in `nnx.Optimizer`, as Tunix handles it, and as version 0.7 stored it."""

import os
import pathlib
import subprocess
import sys
import types

import jax
import jax.numpy as jnp
import optax
import orbax.checkpoint as ocp
import pytest
from flax import nnx

from tests.algorithms.test_muon import OPTIMIZER, SPECS, assert_like_numpy, random_tree
from tests.needs import find_trainer_python
from tests.released import sources

ROOT = pathlib.Path(__file__).parents[2]
pytestmark = pytest.mark.filterwarnings("ignore:Variable hooks are deprecated")
annotations = pytest.mark.parametrize("is_annotated", [True, False], ids=["annotated", "plain"])


def model_of(tree, is_annotated):
    metadata = {name: {"out_sharding": tuple(SPECS[name])} if is_annotated else {} for name in tree}
    return nnx.Dict({name: nnx.Param(jnp.asarray(x), **metadata[name]) for name, x in tree.items()})


@pytest.fixture(autouse=True)
def mesh():
    mesh = jax.make_mesh((4,), ("fsdp",), (jax.sharding.AxisType.Auto,))
    with jax.set_mesh(mesh):
        yield mesh


def import_tunix(monkeypatch):
    monkeypatch.setitem(sys.modules, "tunix", types.ModuleType("tunix"))


def train(model, optimizer, steps, is_annotated):
    step = nnx.jit(lambda model, optimizer, grads: optimizer.update(model, grads))
    for t in steps:
        step(model, optimizer, nnx.state(model_of(random_tree(t), is_annotated)))


def shard_as_tunix_does(optimizer, mesh):
    state = nnx.state(optimizer, nnx.OptState)
    place = lambda x, spec: jax.device_put(x, jax.NamedSharding(mesh, spec))
    nnx.update(optimizer, jax.tree.map(place, state, nnx.get_partition_spec(state)))
    assert {variable.get_value().dtype.kind for _, variable in nnx.to_flat_state(state)} <= set("fiub")


def init_of_version_0_7(params):
    labels = jax.tree.map_with_path(lambda path, _: "adam" if path[0].key in ("head", "gains") else "muon", params)
    parts = {"muon": optax.chain(optax.trace(0.95), optax.identity()), "adam": optax.scale_by_adam()}
    return (optax.partition(parts, lambda _: labels).init(params), *OPTIMIZER.init(params)[1:])


@annotations
def test_the_state_has_the_tree_of_earlier_checkpoints(is_annotated):
    params = nnx.state(model_of(random_tree(0), is_annotated))
    assert jax.tree.structure(OPTIMIZER.init(params)) == jax.tree.structure(init_of_version_0_7(params))


@annotations
def test_a_stored_state_opens_by_a_plain_restore_in_the_form_for_tunix(is_annotated, mesh, monkeypatch, tmp_path):
    model = model_of(random_tree(0), is_annotated)
    old = nnx.Optimizer(model, OPTIMIZER._replace(init=init_of_version_0_7), wrt=nnx.Param)
    train(model, old, [1], is_annotated)
    import_tunix(monkeypatch)
    optimizer = nnx.Optimizer(model, OPTIMIZER, wrt=nnx.Param)
    with ocp.StandardCheckpointer() as checkpointer:
        checkpointer.save(tmp_path / "old", nnx.state(old))
        checkpointer.wait_until_finished()
        nnx.update(optimizer, checkpointer.restore(tmp_path / "old", nnx.state(optimizer)))
        shard_as_tunix_does(optimizer, mesh)
        train(model, optimizer, [2], is_annotated)
        shard_as_tunix_does(optimizer, mesh)
        checkpointer.save(tmp_path / "new", nnx.state(optimizer))
        checkpointer.wait_until_finished()
        nnx.update(old, checkpointer.restore(tmp_path / "new", nnx.state(old)))
    train(model, old, [3], is_annotated)
    assert_like_numpy(nnx.to_pure_dict(nnx.state(model)))


@pytest.mark.parametrize("init", [OPTIMIZER.init, init_of_version_0_7], ids=["new", "stored"])
def test_a_loop_over_variables_goes_on_with_the_state_that_it_has(init, monkeypatch):
    import_tunix(monkeypatch)
    params = nnx.state(model_of(random_tree(0), True))
    state, update = init(params), jax.jit(lambda *arguments: OPTIMIZER.update(*arguments))
    for t in (1, 2, 3):
        updates, new = update(nnx.state(model_of(random_tree(t), True)), state, params)
        assert jax.tree.structure(new) == jax.tree.structure(state)
        params, state = optax.apply_updates(params, updates), new
    assert_like_numpy(nnx.to_pure_dict(params))


# The beginning of two programs. The oracle of the second is a loop over plain arrays.
PROGRAM = """
import contextlib, os, sys, jax, numpy as np, optax, crossover_jax as cj
from flax import nnx
weights = dict(zip("ab", np.random.default_rng(0).normal(size=(2, 4, 4)).astype("f4")))
x = np.random.default_rng(1).normal(size=(2, 4)).astype("f4")
loss = lambda p, x: ((jax.nn.tanh(x @ p["a"][...]) @ p["b"][...]) ** 2).mean()
tx = cj.muon(0.1, cj.weight_roles(loss, weights, x), weight_decay=0.1)
mesh = jax.sharding.Mesh(np.reshape(jax.devices(), (2, 1)), ("fsdp", "tp"))

def model_of(kind):
    annotation = {"out_sharding": ("fsdp", None), "eager_sharding": False} if kind == "annotated" else {}
    place = None if kind == "no-mesh" else jax.NamedSharding(mesh, jax.P("fsdp"))
    return nnx.Dict({name: nnx.Param(jax.device_put(w, place), **annotation) for name, w in weights.items()})
"""
BY_VERSION_0_7 = """
from tunix.sft import checkpoint_manager
assert cj.__file__.startswith(os.environ["PYTHONPATH"])
for kind in sys.argv[1:]:
    model = model_of(kind)
    optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)
    optimizer.update(model, nnx.grad(loss)(model, x))
    manager = checkpoint_manager.CheckpointManager(os.path.abspath(kind))
    manager.save(1, model, optimizer, force=True)
    manager.close()
"""
IN_TUNIX = """
from tunix.sft import peft_trainer
expected, state = weights, tx.init(weights)
for _ in range(3):
    updates, state = tx.update(jax.grad(loss)(expected, x), state, expected)
    expected = optax.apply_updates(expected, updates)
for kind in sys.argv[1:]:
    for folder, accumulated, steps in (kind, None, {2: 1, 3: 2}), (f"new-{kind}", 2, {3: 0}):
        for last, restored in steps.items():
            config = peft_trainer.TrainingConfig(
                max_steps=last, eval_every_n_steps=9, checkpoint_root_directory=os.path.abspath(folder),
                gradient_accumulation_steps=accumulated,
            )
            with contextlib.nullcontext() if kind == "no-mesh" else mesh:
                trainer = peft_trainer.PeftTrainer(model_of(kind), tx, config).with_loss_fn(lambda m, x: loss(m, x))
                assert trainer.train_steps == restored
                trainer.train([{"x": x}] * 9)
        for name in weights:
            np.testing.assert_allclose(trainer.model[name][...], expected[name], atol=1e-4)
"""


@pytest.mark.tools
def test_in_tunix(tmp_path, tmp_path_factory):
    """From the start, and from what version 0.7 stored, also after a checkpoint of Tunix's own."""
    for source, program in (sources.unpacked("0.7", tmp_path_factory), BY_VERSION_0_7), (ROOT, IN_TUNIX):
        command = [find_trainer_python("tunix"), "-c", PROGRAM + program, "annotated", "plain", "no-mesh"]
        environment = os.environ | {"PYTHONPATH": str(source), "JAX_NUM_CPU_DEVICES": "2"}
        subprocess.run(command, env=environment, cwd=tmp_path, check=True)
