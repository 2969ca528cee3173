"""The idioms of production models inside `per_worker`, against simulated workers that have no mesh."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.experimental.custom_partitioning import custom_partitioning
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

import crossover_jax as cj
from crossover_jax.costs.compiled import traffic

RANDOM = np.random.default_rng(0)
PARAMS = {"table": RANDOM.normal(size=(16, 8)).astype(np.float32)}
TOKENS = RANDOM.integers(16, size=(3, 8, 4))


def make_mesh():
    return cj.make_mesh(2, {"fsdp": 2, "model": 2}, devices=jax.devices()[:8])


def make_step(loss, spec=None):
    tx = cj.as_optax(cj.crossover_sgd(optax.sgd(0.5, momentum=0.5), 2, overlap=True, specs=spec))

    def step(state, tokens):
        updates, opt_state = tx.update(jax.grad(loss)(state[0], tokens), state[1], state[0])
        return optax.apply_updates(state[0], updates), opt_state

    return (PARAMS, tx.init(PARAMS)), step


def train(loss, workers, spec=None):
    state, step = make_step(loss, spec)
    specs = spec and cj.state_specs(state, PARAMS, spec)
    state, step = cj.copies(state, workers, specs=specs), cj.per_worker(step, workers, split=[1], out_specs=specs)
    for tokens in TOKENS:
        state = step(state, tokens)
    return np.asarray(state[0]["table"]), step.lower(state, TOKENS[0])


def kernel_loss(mesh=None, *, check_vma=False):
    """A loss whose kernel has a collective and its own `shard_map`, or without a mesh the same in plain JAX."""

    def kernel(h):
        squares = (h**2).sum(-1, keepdims=True)
        return jnp.tanh(h) + (squares if mesh is None else jax.lax.psum(squares, "model")) / 64

    def loss(params, tokens):
        h, spec = jax.nn.one_hot(tokens, 16) @ params["table"], P("fsdp", None, "model")
        if mesh is None:
            return (kernel(h) ** 2).mean()
        h = jax.lax.with_sharding_constraint(h, NamedSharding(mesh, spec))
        return (jax.shard_map(kernel, mesh=mesh, in_specs=spec, out_specs=spec, check_vma=check_vma)(h) ** 2).mean()

    return loss


@pytest.mark.parametrize("check_vma", [False, True])
def test_a_kernel_in_its_own_shard_map_trains_and_only_permutes_cross_workers(check_vma):
    mesh = make_mesh()
    table, lowered = train(kernel_loss(cj.inner_mesh(mesh), check_vma=check_vma), mesh, P("fsdp", "model"))
    np.testing.assert_allclose(table, train(kernel_loss(), 2)[0], atol=1e-6)
    assert {x.operation for x in traffic(lowered.compile().as_text(), mesh) if x.bytes_per_worker} == {
        "collective-permute"
    }


def tied_embedding(params, tokens):
    logits = jnp.take(params["table"], tokens, axis=0) @ params["table"].T
    return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, ::-1]).mean()


def in_a_loop(params, tokens):
    return jax.lax.map(jax.checkpoint(lambda row: jnp.sin(params["table"][row]).mean()), tokens).mean()


def written_rows(params, tokens):
    return jnp.sin(params["table"].at[tokens].add(0.1 * params["table"][0])).mean()


def sorted_rows(params, tokens):
    return (params["table"][jnp.argsort(params["table"][:, 0])][:, tokens % 8] ** 2)[:4].mean()


@pytest.mark.parametrize(
    ("loss", "spec"),
    [
        (tied_embedding, P("model", "fsdp")),
        (tied_embedding, P(("fsdp", "model"))),
        (in_a_loop, P("fsdp", "model")),
        (written_rows, P("model", "fsdp")),
        (sorted_rows, P("model", "fsdp")),
    ],
)
def test_an_array_that_is_sharded_on_two_axes_can_be_indexed(loss, spec):
    np.testing.assert_allclose(train(loss, make_mesh(), spec)[0], train(loss, 2)[0], atol=1e-5)


def test_a_model_with_the_mesh_of_all_workers_is_told_of_the_inner_one():
    with pytest.raises(ValueError, match=r"give the model `crossover_jax\.inner_mesh\(mesh\)`"):
        train(kernel_loss(make_mesh()), make_mesh(), P("fsdp", "model"))
    with pytest.raises(ValueError, match="`axis` must be among the mesh's axes"):
        cj.inner_mesh(make_mesh(), "data")


def test_a_kernel_with_custom_partitioning_like_cudnns_is_told_of_the_abstract_mesh_and_trains_with_it():
    halve = custom_partitioning(lambda x: x // 2)
    halve.def_partition(lambda *_: pytest.fail("a kernel's devices need no partitioning"), sharding_rule="... -> ...")

    def make_loss(inner):
        kernel = jax.shard_map(halve, mesh=inner, in_specs=P("fsdp"), out_specs=P("fsdp"), check_vma=False)
        return lambda params, tokens: kernel_loss(inner)(params, kernel(2 * tokens))

    mesh, spec = make_mesh(), P("fsdp", "model")
    with pytest.raises(ValueError, match=r"inner_mesh\(mesh\)\.abstract_mesh"):
        train(make_loss(cj.inner_mesh(mesh)), mesh, spec)
    table, _ = train(make_loss(cj.inner_mesh(mesh).abstract_mesh), mesh, spec)
    np.testing.assert_allclose(table, train(kernel_loss(), 2)[0], atol=1e-6)


def test_a_model_with_the_inner_mesh_evaluates_the_average_outside_of_a_step():
    mesh = make_mesh()
    average = cj.mean_over_workers(cj.copies(PARAMS, mesh, specs=P("fsdp", "model")))
    loss = jax.jit(kernel_loss(cj.inner_mesh(mesh)))(average, TOKENS[0])
    np.testing.assert_allclose(loss, jax.jit(kernel_loss())(PARAMS, TOKENS[0]), rtol=1e-6)


@pytest.mark.parametrize("option", ["in_shardings", "out_shardings"])
def test_a_step_that_keeps_its_jit_with_shardings_is_told_to_drop_it(option):
    mesh, (state, step) = make_mesh(), make_step(tied_embedding)
    jitted = jax.jit(
        lambda state, tokens: (step(state, tokens), tokens), **{option: (None, NamedSharding(mesh, P("worker")))}
    )
    with pytest.raises(ValueError, match="pass the function without its `jit`"):
        cj.per_worker(jitted, mesh, split=[1])(cj.copies(state, mesh), TOKENS[0])


@pytest.mark.parametrize("wrap", [lambda step: step, jax.jit])
def test_gossip_under_a_sharded_vmap_is_refused_and_under_a_plain_one_leaves_no_trace(wrap):
    state, step = make_step(tied_embedding)
    arguments = cj.copies(state, 2), TOKENS[0].reshape(2, 4, 4)
    with pytest.raises(ValueError, match="it would all-reduce the messages"):
        jax.eval_shape(jax.vmap(wrap(step), axis_name="worker", spmd_axis_name="worker"), *arguments)
    assert "probe" not in str(jax.make_jaxpr(jax.vmap(wrap(step), axis_name="worker"))(*arguments))
