"""`load_weights` puts new weights into a running state."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import crossover_jax as cj
from tests.algorithms import test_habits
from tests.cases import slow_except

WORKERS = test_habits.WORKERS
FRESH, LOADED = np.random.default_rng(0).normal(size=(2, 48)).astype(np.float32)
GRADS = np.random.default_rng(1).normal(size=(WORKERS, 48)).astype(np.float32)
ALGORITHMS = test_habits.ALGORITHMS | {
    "allreduce": cj.allreduce_sgd,
    "ahead": lambda o: cj.crossover_sgd(o, WORKERS, peers=2, wire="int8", overlap=True, relative=True),
    "push-sum": lambda o: cj.sgp(o, WORKERS, pool=cj.topology.pull(WORKERS, 3, seed=1).transpose()),
}


def copied(state):
    return jax.tree.map(jnp.copy, state)


def without_momentum(state):
    """It would go on moving the loaded weights, as in a loop without workers. So would accumulated gradients."""
    if optax.tree.get(state, "acc_grads") is not None:
        state = optax.tree.set(state, acc_grads=jnp.zeros_like(state[0]))
    is_momentum = lambda node: isinstance(node, optax.TraceState)
    return jax.tree.map(lambda x: optax.tree.zeros_like(x) if is_momentum(x) else x, state, is_leaf=is_momentum)


@pytest.mark.parametrize("name", slow_except(ALGORITHMS, "ahead", "push-sum", "diloco, streamed", "outer, relative"))
def test_loaded_weights_stay_and_copies_of_the_state_change_no_bit(name):
    algorithm = ALGORITHMS[name](optax.sgd(0.2))
    step = cj.per_worker(lambda state, grads, t: algorithm.update(grads, state[1], state[0], t), WORKERS, "t")

    def train(between, load, later_grads):
        state = cj.copies((FRESH, algorithm.init(FRESH)), WORKERS)
        for t in range(25):
            if t == 11:
                state = without_momentum(load(*state, LOADED))
            state = step(between(state), GRADS if t < 11 else later_grads, t)
        return state

    expected = train(lambda state: state, cj.load_weights, GRADS)
    for load in (cj.load_weights, jax.jit(cj.load_weights), cj.per_worker(cj.load_weights, WORKERS, "weights")):
        jax.tree.map(np.testing.assert_array_equal, train(copied, load, GRADS), expected)
    models = cj.per_worker(algorithm.model, WORKERS)(*train(lambda state: state, cj.load_weights, 0 * GRADS))
    np.testing.assert_allclose(models, np.tile(LOADED, (WORKERS, 1)), atol=1e-5)


TX = cj.as_optax(cj.diloco(optax.sgd(0.1), every=4))


def test_weights_are_loaded_after_the_old_ones_were_freed():
    params, state = cj.copies((jnp.ones(3), TX.init(jnp.ones(3))), 4)
    params.delete()
    params, state = cj.load_weights(params, state, np.full(3, 5.0))
    np.testing.assert_array_equal([params, state.algorithm.slow], 5)


@pytest.mark.parametrize("overlap", [True, False])
def test_the_default_gossip_sends_nothing_of_the_weights_that_were_replaced(overlap):
    tx, params = cj.with_crossover(optax.sgd(0.2), overlap=overlap), {"loaded": FRESH, "kept": FRESH}

    def train_step(state, grads):
        updates, opt_state = tx.update(dict.fromkeys(params, grads), state[1], state[0])
        return optax.apply_updates(state[0], updates), opt_state

    step, state = cj.per_worker(train_step, WORKERS), cj.copies((params, tx.init(params)), WORKERS)
    for _ in range(4):
        state = step(state, GRADS)
    kept = np.array(state[0]["kept"])
    found, _ = step(cj.load_weights(*state, {"loaded": LOADED}), 0 * GRADS)
    np.testing.assert_array_equal(found["loaded"], np.tile(LOADED, (WORKERS, 1)))
    assert np.std(found["kept"], 0).mean() < 0.95 * kept.std(0).mean()


def test_a_part_of_a_module_of_nnx_is_loaded_by_its_names():
    nnx = pytest.importorskip("flax.nnx")
    model, other = (nnx.Linear(3, 2, bias_init=jax.random.normal, rngs=nnx.Rngs(seed)) for seed in (0, 1))
    state = cj.copies((model, nnx.Optimizer(model, TX, wrt=nnx.Param)), 4)
    loaded, optimizer = cj.load_weights(*state, {"kernel": other.kernel[...]})
    for tree in (nnx.state(loaded), optimizer.opt_state.algorithm.slow):
        np.testing.assert_array_equal(tree["kernel"][2], other.kernel[...])
        np.testing.assert_array_equal(tree["bias"][2], model.bias[...])


@pytest.mark.parametrize(
    ("weights", "message"),
    [({"v": FRESH}, "only leaves of `params`"), ({"w": GRADS}, "one worker's shape"), ({}, "got none")],
)
def test_other_weights_are_refused(weights, message):
    with pytest.raises(ValueError, match=message):
        cj.load_weights({"w": GRADS}, (), weights)


def test_weights_are_loaded_inside_a_map_with_another_name_for_the_workers():
    tx = cj.as_optax(cj.diloco(optax.sgd(0.1)))
    load = jax.vmap(partial(cj.load_weights, weights={"w": LOADED}, axis="batch"), axis_name="batch")
    params, state = load(*cj.copies(({"w": FRESH}, tx.init({"w": FRESH})), WORKERS))
    for weights in (params, state.algorithm.slow):
        np.testing.assert_array_equal(weights["w"], [LOADED] * WORKERS)


def test_master_weights_and_a_second_algorithm_are_refused():
    masters, weights = {"w": jnp.ones(2)}, {"w": np.full(2, 5.0)}
    algorithm = cj.diloco(optax.adam(0.1))
    with_masters = cj.as_optax(cj.Algorithm(lambda x: (x, algorithm.init(x)), algorithm.update))
    params, state = cj.copies(({"w": jnp.ones(2, jnp.bfloat16)}, with_masters.init(masters)), 2)
    with pytest.raises(ValueError, match="'algorithm/0/w' of `state` may be a master copy of 'w'"):
        cj.load_weights(params, state, weights)
    masters, inner = cj.load_weights(*state.algorithm, weights)  # as the error advises
    np.testing.assert_array_equal([masters["w"], inner.slow["w"]], 5)
    cj.load_weights(params, inner, weights)  # Adam's wider moments are no master weights
    with pytest.raises(ValueError, match="one algorithm for leaf 'w', got 2"):
        cj.load_weights(masters, {"generator": inner, "critic": inner}, weights)
