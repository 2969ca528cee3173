"""Muon's state in `nnx.Optimizer`, as trainers such as Tunix handle it, and as version 0.7 stored it."""

import jax
import jax.numpy as jnp
import optax
import pytest
from flax import nnx

from tests.algorithms.test_muon import OPTIMIZER, SPECS, assert_like_numpy, random_tree


def model_of(tree, *, is_annotated):
    metadata = {name: {"out_sharding": tuple(SPECS[name])} if is_annotated else {} for name in tree}
    return nnx.Dict({name: nnx.Param(jnp.asarray(x), **metadata[name]) for name, x in tree.items()})


@pytest.fixture
def mesh():
    mesh = jax.make_mesh((4,), ("fsdp",), (jax.sharding.AxisType.Auto,))
    with jax.set_mesh(mesh):
        yield mesh


def test_a_trainer_can_shard_and_cast_each_variable_of_the_state(mesh):
    model = model_of(random_tree(0), is_annotated=True)
    optimizer = nnx.Optimizer(model, OPTIMIZER, wrt=nnx.Param)
    state = nnx.state(optimizer, nnx.OptState)
    place = lambda x, spec: jax.device_put(x, jax.NamedSharding(mesh, spec))
    nnx.update(optimizer, jax.tree.map(place, state, nnx.get_partition_spec(state)))
    assert {variable.get_value().dtype.kind for _, variable in nnx.to_flat_state(state)} == {"f", "i", "u"}
    assert optax.tree.get(optimizer.opt_state, "trace")["stack"][...].sharding.spec == SPECS["stack"]

    step = nnx.jit(lambda model, optimizer, grads: optimizer.update(model, grads))
    for t in (1, 2, 3):
        step(model, optimizer, nnx.state(model_of(random_tree(t), is_annotated=True)))
    assert_like_numpy(nnx.to_pure_dict(nnx.state(model)))


def state_of_version_0_7(params):
    labels = jax.tree.map_with_path(lambda path, _: "adam" if path[0].key in ("head", "gains") else "muon", params)
    parts = {"muon": optax.chain(optax.trace(0.95), optax.identity()), "adam": optax.scale_by_adam()}
    return (optax.partition(parts, lambda _: labels).init(params), *OPTIMIZER.init(params)[1:])


def test_the_state_of_a_model_without_annotations_has_the_paths_of_earlier_checkpoints():
    params = nnx.state(model_of(random_tree(0), is_annotated=False))
    assert jax.tree.structure(OPTIMIZER.init(params)) == jax.tree.structure(state_of_version_0_7(params))


@pytest.mark.usefixtures("mesh")
@pytest.mark.parametrize("init", [OPTIMIZER.init, state_of_version_0_7], ids=["new", "stored"])
def test_a_loop_over_variables_goes_on_with_the_state_that_it_has(init):
    params = nnx.state(model_of(random_tree(0), is_annotated=True))
    state, update = init(params), jax.jit(OPTIMIZER.update)
    for t in (1, 2, 3):
        updates, new = update(nnx.state(model_of(random_tree(t), is_annotated=True)), state, params)
        assert jax.tree.structure(new) == jax.tree.structure(state)
        params, state = optax.apply_updates(params, updates), new
    assert_like_numpy(nnx.to_pure_dict(params))
