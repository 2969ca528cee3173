"""The examples for `--algorithm=FILE:FUNCTION`, against their papers' equations in numpy."""

import pathlib
import runpy

import jax
import numpy as np
import optax
import pytest

import crossover_jax as cj
from crossover_jax import topology, trainer
from tests.trainer import line

FOLDER = pathlib.Path(__file__).parents[2] / "examples/algorithms"
N, RATE = 4, 0.1
W = topology.star(N).matrix(0)
TARGETS = np.random.default_rng(0).normal(size=(N, 10)).astype(np.float32)  # worker i has the gradient x − TARGETS[i]
on_any_devices = pytest.mark.parametrize("num_devices", [1, 2, N])


def trained(name, num_devices, num_steps, **options):
    algorithm = runpy.run_path(str(FOLDER / f"{name}.py"))[name](optax.sgd(RATE), N, topology="star", **options)
    devices = jax.devices()[:num_devices]
    workers = N if num_devices == 1 else cj.on_devices(N, devices)

    def run(target):
        def step(carry, t):
            x, state = carry
            return algorithm.update(x - target, state, x, t), None

        x = 0 * target
        return jax.lax.scan(step, (x, algorithm.init(x)), np.arange(num_steps))[0][0]

    return np.asarray(cj.per_worker(run, workers, donate=False)(TARGETS))


@on_any_devices
def test_gradient_tracking_follows_its_equations(num_devices):
    x, y = np.zeros_like(TARGETS), -TARGETS
    for _ in range(10):
        new = W @ (x - RATE * y)
        x, y = new, W @ y + (new - TARGETS) - (x - TARGETS)
    np.testing.assert_allclose(trained("gradient_tracking", num_devices, 10), x, atol=1e-5)


def test_gradient_tracking_brings_every_worker_to_the_common_optimum():
    np.testing.assert_allclose(trained("gradient_tracking", 1, 300) - TARGETS.mean(0), 0, atol=1e-4)


@on_any_devices
def test_choco_sgd_follows_its_equations(num_devices):
    x, public = np.zeros((2, *TARGETS.shape))
    for _ in range(10):
        x = x - RATE * (x - TARGETS)
        is_sent = np.abs(x - public) >= np.sort(np.abs(x - public))[:, [-2]]
        public = np.where(is_sent, x, public)
        x = x + 0.5 * (W @ public - public)
    np.testing.assert_allclose(trained("choco_sgd", num_devices, 10, fraction=0.2, consensus_rate=0.5), x, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "message_bytes"), [("gradient_tracking", 2 * 24 * 4), ("choco_sgd", 4 + 4)])
def test_the_trainer_runs_an_example_and_counts_its_bytes(name, message_bytes, tmp_path):
    config = trainer.load_config(task=line.__file__, algorithm=f"{FOLDER / name}.py:{name}", num_workers=N, steps=4)
    _, rows = trainer.train(config, tmp_path, devices=jax.devices()[:N])
    assert rows[-1]["wire_bytes_per_step"] == 2 * message_bytes
    assert rows[-1]["eval/mean/loss"] < np.mean(line.make_task().eval_data["y"] ** 2)
