"""The corrected LARS against numpy, and against the trainer's LARS."""

import jax
import numpy as np
import optax

from crossover_jax.trainer.core.optimizers import make_optimizer
from experiments import gossip_lars as candidate
from experiments.configs import imagenet_resnet50_allreduce

RNG = np.random.default_rng(0)
PARAMS = {"kernel": RNG.normal(size=(40, 50)).astype(np.float32), "bias": np.ones(3, np.float32)}
GRADS = [jax.tree.map(lambda x: RNG.normal(0.3, size=x.shape).astype(np.float32), PARAMS) for _ in range(20)]


def updates_of(optimizer):
    state, update = optimizer.init(PARAMS), jax.jit(optimizer.update)
    for grads in GRADS:
        updates, state = update(grads, state, PARAMS)
        yield updates


def test_updates_follow_the_equations():
    optimizer = candidate.gossip_lars(optax.linear_schedule(4.0, 0.0, 20), 16, weight_decay=0.1)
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


def test_a_step_is_as_long_as_that_of_lars_on_the_mean_gradient():
    *_, last = updates_of(candidate.gossip_lars(1.0, 16, momentum=0.0, weight_decay=0.0))
    mean_gradient = np.mean([grads["kernel"] for grads in GRADS[:16]], axis=0)
    ratio = 0.0025 * np.linalg.norm(PARAMS["kernel"]) / np.linalg.norm(mean_gradient)
    np.testing.assert_allclose(last["kernel"], -ratio * GRADS[-1]["kernel"], rtol=0.1)  # plain LARS is off by 2.7 times


def test_with_one_worker_it_is_the_paper_s_lars():
    config = imagenet_resnet50_allreduce.get_config()
    config.num_workers, config.lars.weight_decay = 1, 0.1
    expected = list(updates_of(make_optimizer(config, 20)))
    config.optimizer, config.optimizer_options = f"{candidate.__file__}:gossip_lars", {"weight_decay": 0.1}
    for updates, of_lars in zip(updates_of(make_optimizer(config, 20)), expected, strict=True):
        jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, rtol=1e-4, atol=1e-6), updates, of_lars)
