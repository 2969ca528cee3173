"""Adam for gossiping workers against numpy, and against the second moment that an all-reduce would see."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import crossover_jax as cj
from crossover_jax.algorithms.sharing import sharing_over
from crossover_jax.costs.traced import wire_bytes
from tests.oracles import mix_by_matrices

WORKERS = 8


def run(tx, gradients):
    """The final state and all updates of a leaf with `gradients` `[steps, ...]`."""

    def step(state, g):
        update, state = tx.update({"w": g}, state)
        return state, update["w"]

    return jax.lax.scan(step, tx.init({"w": jnp.zeros(gradients.shape[1:])}), jnp.asarray(gradients, jnp.float32))


def second_moment(tx, gradients, b1=0.9):
    """v' of the last step, computed from the update m̂ / √v'."""
    state, updates = run(tx, gradients)
    m_hat = state.mu["w"] / (1 - b1 ** len(gradients))
    return np.asarray((m_hat / updates[-1]) ** 2)


def noisy(signal, steps=400, workers=WORKERS, size=4000, seed=0):
    """Gradients `[workers, steps, size]`: one signal `[size]` plus noise of variance 1."""
    return np.random.default_rng(seed).normal(size=(workers, steps, size)).astype(np.float32) + signal


@pytest.mark.each_value_once
@pytest.mark.parametrize("signal", [0.0, 0.1, 0.3, 1.0])
@pytest.mark.parametrize("workers", [2, 8, 32])
def test_the_second_moment_is_that_of_the_average_gradient(signal, workers):
    """It is μ² + σ²/n, or up to twice that, for any share of noise in the gradient. Plain Adam's is μ² + σ²."""
    gradients = noisy(signal, workers=1)[0]
    cautious = second_moment(cj.scale_by_gossip_adam(workers, eps=0.0), gradients).mean()
    plain = second_moment(optax.scale_by_adam(b2=0.99, eps=0.0), gradients).mean()
    right = signal**2 + 1 / workers
    assert 0.9 * right < cautious < 2 * right + 0.01  # a sketch of 64 values is noisy
    assert plain == pytest.approx(signal**2 + 1, rel=0.03)


@pytest.mark.slow
def test_workers_that_gossip_take_the_steps_of_adam_on_the_average_gradient():
    """The workers' average step, which mixed parameters take, is as long as Adam's step after an all-reduce."""
    gradients = noisy(0.2 * np.random.default_rng(1).normal(size=4000))
    behind_allreduce = run(optax.scale_by_adam(b2=0.99), gradients.mean(0))[1][-50:]
    steps = {
        name: np.mean([run(tx, own)[1][-50:] for own in gradients], 0)
        for name, tx in {"gossip": cj.scale_by_gossip_adam(WORKERS), "plain": optax.scale_by_adam(b2=0.99)}.items()
    }
    length = {name: np.sqrt(np.mean(x**2) / np.mean(behind_allreduce**2)) for name, x in steps.items()}
    assert length["gossip"] == pytest.approx(1, abs=0.12)  # Adam after an all-reduce has one v per element
    assert length["plain"] < 0.5


def test_complex_gradients_have_a_signal_whatever_their_phase():
    tx = cj.scale_by_gossip_adam(4)
    step = jax.jit(tx.update)
    for g in (1.0, 1j):
        state = tx.init(jnp.zeros(5, jnp.complex64))
        for _ in range(3):
            update, state = step(jnp.full(5, g, jnp.complex64), state)
        np.testing.assert_allclose(update, g, rtol=1e-5)  # without noise, steps are Adam's


def test_one_worker_is_optax_bit_for_bit():
    params = {"w": jnp.ones((3, 2)), "b": jnp.ones(2)}
    ours, theirs = cj.gossip_adamw(1e-2, 1, weight_decay=0.1), optax.adamw(1e-2, b2=0.99, weight_decay=0.1)
    states = [ours.init(params), theirs.init(params)]
    for t in range(3):
        grads = jax.tree.map(lambda x, t=t: jnp.sin(x * (t + 1)), params)
        updates = []
        for i, tx in enumerate((ours, theirs)):
            update, states[i] = tx.update(grads, states[i], params)
            updates.append(update)
        jax.tree.map(np.testing.assert_array_equal, *updates)


def test_the_state_of_one_worker_goes_on_with_eight():
    params, tx = {"w": jnp.ones(100)}, [cj.as_optax(cj.crossover_sgd(cj.gossip_adamw(0.1, n), n)) for n in (1, 8)]
    state = cj.resize(cj.copies((params, tx[0].init(params)), 1), cj.overlap_matrix(1, 8))
    jax.tree.map(np.testing.assert_array_equal, state, cj.copies((params, tx[1].init(params)), 8))
    jax.eval_shape(cj.per_worker(lambda s: tx[1].update(s[0], s[1], s[0]), 8), state)


def test_the_first_step_is_plain_adams():
    first = noisy(0.0, steps=1, size=100)[0]
    np.testing.assert_allclose(np.abs(run(cj.scale_by_gossip_adam(8), first)[1]), 1, rtol=1e-3)


def test_steps_are_plain_adams_until_two_gradients_in_a_row_are_not_zero():
    """The first gradient of everything behind a layer that begins at zero is zero."""
    gradients = noisy(0.0, steps=3, size=100)[0] * [[0], [0], [1]]
    ours, plain = (run(tx, gradients)[1] for tx in (cj.scale_by_gossip_adam(64), optax.scale_by_adam(b2=0.99)))
    np.testing.assert_allclose(ours, plain, rtol=1e-5)


def test_a_step_that_is_left_out_leaves_no_trace_in_the_signal():
    """After a gradient that is not finite, or whose square is not, the state is unchanged, except for the count."""
    algorithm = cj.mix_after(cj.gossip_adamw(0.1, 8, weight_decay=0.0), cj.chain())
    params, state = {"w": jnp.ones(4)}, algorithm.init({"w": jnp.ones(4)})
    for t, g in enumerate([1.0, 2.0, np.nan, 1e20, 0.5]):
        before = state
        params, state = algorithm.update({"w": jnp.array([1.0, 1.0, 1.0, g])}, state, params, t)
        if t in (2, 3):
            kept = [x for x in jax.tree.leaves(before) if jnp.issubdtype(x.dtype, jnp.floating)]
            now = [x for x in jax.tree.leaves(state) if jnp.issubdtype(x.dtype, jnp.floating)]
            jax.tree.map(np.testing.assert_array_equal, now, kept)
    assert np.isfinite(params["w"]).all()


def test_a_gradient_that_flips_at_every_step_is_no_noise():
    flipping = np.tile(np.float32([[1.0], [-1.0]]), (100, 50))
    plain, ours = (run(cj.scale_by_gossip_adam(n, eps=0.0), flipping)[1][-1] for n in (1, 16))
    np.testing.assert_allclose(ours / plain, 1, rtol=1e-3)


def test_private_data_is_no_noise_that_averages_out():
    """Without an all-reduce, if the workers' gradients differ permanently, v' is that of one worker."""
    own = np.random.default_rng(2).normal(size=(WORKERS, 1, 2000)) * 3
    gradients = noisy(0.1, size=2000, seed=3) + own
    found = second_moment(cj.scale_by_gossip_adam(WORKERS, b2=0.99, eps=0.0), gradients[0]).mean()
    right = np.mean(gradients.mean(0)[-100:] ** 2)
    assert found > 5 * right


def test_no_workers_are_refused():
    with pytest.raises(ValueError, match=r"`num_workers` must be at least 1, got 0\."):
        cj.gossip_adamw(1e-3, 0)


def steps(optimizer, n):
    """Parameters after two steps of n workers with gradients 1 to n."""
    algorithm, x = cj.mix_after(optimizer, cj.average()), jnp.zeros((n, 3))
    state = jax.vmap(algorithm.init)(x)
    step = cj.per_worker(lambda s, g, t: algorithm.update(g * jnp.ones(3), s[1], s[0], t), n, replicated=2)
    for t in range(2):
        x, state = step((x, state), jnp.arange(1.0, n + 1), jnp.int32(t))
    return x


def test_another_number_of_workers_than_there_are_is_refused():
    for n in (1, 4):
        with pytest.raises(ValueError, match=rf"`num_workers` of the optimizer must be 8, .* this step, got {n}\."):
            steps(cj.gossip_adamw(1e-3, n), 8)


def test_its_hyperparameters_can_be_injected():
    """All but the number of workers, which a resumed run would keep."""
    with pytest.raises(ValueError, match=r"`num_workers` must be a number, .*: pass `static_args=\"num_workers\"` to"):
        optax.inject_hyperparams(cj.gossip_adamw)(1e-3, WORKERS).init(jnp.zeros(3))
    injected = optax.inject_hyperparams(cj.gossip_adamw, static_args="num_workers")(1e-3, WORKERS)
    np.testing.assert_allclose(steps(injected, WORKERS), steps(cj.gossip_adamw(1e-3, WORKERS), WORKERS), rtol=1e-5)


def test_an_all_reduce_of_all_workers_refuses_it():
    """Gossip Adam's v' would be too small for the average gradient. Inside a group that gossips it is right."""
    params = {"w": jnp.ones(4)}
    behind = optax.chain(optax.clip(1.0), optax.masked(cj.gossip_adamw(1e-3, WORKERS), {"w": True}))
    with pytest.raises(ValueError, match=r"`optimizer` must take the average gradient, .*: use `optax\.adamw`\."):
        cj.allreduce_sgd(behind).init(params)
    for allowed in (cj.allreduce_sgd(behind, "fast"), cj.mix_after(behind, cj.average())):
        allowed.init(params)


def test_the_gradient_before_is_no_momentum_that_travels():
    """The matrices mix x, m and v. The sketches and the signal stay with their worker. Five steps."""
    n, rate, b1, b2 = WORKERS, 0.1, 0.8, 0.95
    pool, cut, table = cj.topology.latin(n, 4, seed=1), cj.by_size(4, align=1), cj.topology.shuffle(4, 4, seed=3)
    mix = cj.gossip(pool, cut, table)
    adamw = sharing_over(cj.gossip_adamw(rate, n, b1, b2, eps=0.0, weight_decay=0.0), ())
    algorithm = cj.mix_with_momentum(adamw, mix)
    rng = np.random.default_rng(0)
    gradients = rng.normal(size=(5, n, 3, 4)) + 0.5
    with jax.enable_x64(True):
        x = {"w": jnp.zeros((n, 3, 4))}
        state = jax.vmap(algorithm.init)(x)
        step = cj.per_worker(lambda s, g, t: algorithm.update(g, s[1], s[0], t), n, replicated=(2,))
        for t, g in enumerate(gradients):
            x, state = step((x, state), {"w": jnp.asarray(g)}, jnp.int32(t))
        found, x = jax.device_get(x["w"]), {"w": np.zeros((n, 3, 4))}
        state = jax.vmap(adamw.init)(x)
        for t, g in enumerate(gradients):
            updates, (adam, *others) = jax.vmap(adamw.update)({"w": g}, state, x)
            moved = jax.device_get((optax.apply_updates(x, updates), adam.mu, adam.nu))
            x, mu, nu = (mix_by_matrices(tree, t, pool, cut, table) for tree in moved)
            state = (adam._replace(mu=mu, nu=nu), *others)
    np.testing.assert_allclose(found, x["w"], rtol=1e-5)

    params = {"w": jnp.zeros((30, 40))}
    update = lambda s, x: algorithm.update(x, s, x, 0)
    sent = wire_bytes(update, jax.eval_shape(algorithm.init, params), params, num_workers=n)
    assert sent == 3 * wire_bytes(lambda x: mix(x, 0), params, num_workers=n)


def test_parameters_of_nnx_that_say_how_they_are_sharded_have_a_state():
    """flax shards each entry of an optimizer's state like the parameter in the same place."""
    with jax.set_mesh(jax.make_mesh((2, 2), ("fsdp", "tensor"), devices=jax.devices()[:4])):
        init = nnx.with_partitioning(nnx.initializers.lecun_normal(), ("fsdp", "tensor"))
        model = nnx.Linear(8, 8, kernel_init=init, rngs=nnx.Rngs(0))
        optimizer = nnx.Optimizer(model, cj.gossip_adamw(1e-2, 8), wrt=nnx.Param)
        before = np.asarray(model.kernel[...])
        optimizer.update(model, nnx.grad(lambda m: (m(jnp.ones((4, 8))) ** 2).mean())(model))
    assert np.abs(np.asarray(model.kernel[...]) - before).max() > 1e-3


def test_without_an_all_reduce_rare_rows_of_an_embedding_take_shorter_steps():
    """Sixteen workers draw rows by Zipf's law. The frequent rows have a signal, and decide the ratio of the leaf."""
    workers, rows, steps, rng = 16, 200, 300, np.random.default_rng(0)
    frequency = 1 / np.arange(1, rows + 1)
    uses = rng.multinomial(64, frequency / frequency.sum(), size=(steps, workers))
    grads = jnp.asarray(uses, jnp.float32)

    def moved(tx, grads):
        updates = jax.lax.scan(lambda state, g: tx.update(g, state)[::-1], tx.init(grads[0]), grads)[1]
        return updates[steps // 2 :].sum(0)

    def mean_of_workers(tx):
        return jax.vmap(lambda own: moved(tx, own), in_axes=1)(grads).mean(0)

    plain = optax.scale_by_adam(b2=0.99)
    of_average = moved(plain, grads.mean(1))
    ratio = np.asarray(mean_of_workers(cj.scale_by_gossip_adam(workers)) / of_average)
    assert ratio[0] == pytest.approx(1, abs=0.1)
    assert 0.3 < ratio[rows // 2 :].mean() < 0.5
    assert (ratio >= np.asarray(mean_of_workers(plain) / of_average)).all()
