"""`gossip_lars` against numpy, and against LARS on one worker's gradient and on the mean of all."""

import jax
import numpy as np
import optax
import pytest

import crossover_jax as cj

RNG = np.random.default_rng(0)
PARAMS = {"kernel": RNG.normal(size=(40, 50)).astype(np.float32), "bias": np.ones(3, np.float32)}
GRADS = [jax.tree.map(lambda x: RNG.normal(0.3, size=x.shape).astype(np.float32), PARAMS) for _ in range(20)]
AS_THE_PAPER = {"momentum": 0.96, "coefficient": 0.0025, "weight_decay": optax.linear_schedule(0.1, 0.0, 20)}


def updates_of(optimizer, all_grads=GRADS):
    state, update = optimizer.init(PARAMS), jax.jit(optimizer.update)
    for grads in all_grads:
        updates, state = update(grads, state, PARAMS)
        yield updates


def test_updates_follow_the_equations():
    optimizer = cj.gossip_lars(optax.linear_schedule(4.0, 0.0, 20), 16, **AS_THE_PAPER)
    w, norm = PARAMS["kernel"], np.linalg.norm
    cosine, kernel_step, bias_step = 1.0, 0.0, 0.0
    for t, updates in enumerate(updates_of(optimizer)):
        g, last, left = GRADS[t]["kernel"], GRADS[t - 1]["kernel"], 1 - t / 20
        if t:
            cosine = 0.7 * cosine + 0.3 * (g * last).sum() / norm(g) / norm(last)
        ratio = 0.0025 * norm(w) / (norm(g) * np.sqrt(1 / 16 + 15 / 16 * abs(cosine)) + 0.1 * left * norm(w))
        kernel_step = 0.96 * kernel_step - 4 * left * ratio * (g + 0.1 * left * w)
        bias_step = 0.96 * bias_step - 4 * left * GRADS[t]["bias"]
        np.testing.assert_allclose(updates["kernel"], kernel_step, atol=1e-6)
        np.testing.assert_allclose(updates["bias"], bias_step, atol=1e-4)


def test_the_trust_ratio_is_that_of_the_mean_gradient():
    *_, last = updates_of(cj.gossip_lars(1.0, 16, momentum=0.0, coefficient=0.0025))
    mean_gradient = np.mean([grads["kernel"] for grads in GRADS[:16]], axis=0)
    ratio = 0.0025 * np.linalg.norm(PARAMS["kernel"]) / np.linalg.norm(mean_gradient)
    np.testing.assert_allclose(last["kernel"], -ratio * GRADS[-1]["kernel"], rtol=0.1)  # plain LARS is off by 2.7 times


def test_with_one_worker_it_is_lars_also_after_a_gradient_of_zero():
    all_grads = [*GRADS[:3], optax.tree.zeros_like(PARAMS), *GRADS[3:]]
    optimizers = (cj.gossip_lars(4.0, 1, **AS_THE_PAPER), cj.lars(4.0, **AS_THE_PAPER))
    for updates, expected in zip(*(updates_of(optimizer, all_grads) for optimizer in optimizers), strict=True):
        jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, rtol=1e-4, atol=1e-6), updates, expected)


def test_mesh_and_simulation_agree():
    algorithm = cj.mix_after(cj.gossip_lars(4.0, 4, **AS_THE_PAPER), cj.multi_gossip(4, rounds=1, wire=None))

    def trained(where):
        step = cj.per_worker(lambda state, grads, t: algorithm.update(grads, state[1], state[0], t), where, ["t"])
        state = cj.copies((PARAMS, algorithm.init(PARAMS)), where)
        for t in range(4):
            state = step(state, jax.tree.map(lambda *own: np.stack(own), *GRADS[4 * t : 4 * t + 4]), t)
        return state

    on_mesh = trained(cj.make_mesh(4, devices=jax.devices()[:4]))
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, rtol=1e-5, atol=1e-5), on_mesh, trained(4))


def test_allreduce_refuses_it():
    with pytest.raises(ValueError, match=r"must take the average gradient, got .*`gossip_lars`"):
        cj.allreduce_sgd(cj.gossip_lars(1.0, 4)).init(PARAMS)
