"""The baseline sends and stores no more than other trainers do."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import crossover_jax as cj
from crossover_jax import trainer
from crossover_jax.trainer import checkpoints
from crossover_jax.trainer.checkpoints import omissions
from crossover_jax.trainer.checkpoints.model import read_model
from crossover_jax.trainer.checkpoints.resume import Resume

POINTS = np.random.default_rng(0).normal(size=(32, 4)).astype(np.float32)


@pytest.mark.parametrize("is_simulated", [False, True])
def test_in_bfloat16_all_workers_take_the_rounded_mean_or_none_steps(is_simulated):
    workers = 4 if is_simulated else cj.make_mesh(4, {"device": 2}, devices=jax.devices()[:8])
    algorithm = cj.allreduce_sgd(optax.sgd(1.0), wire="bfloat16")
    update = cj.per_worker(lambda g, x: algorithm.update(g, algorithm.init(x), x, 0)[0], workers, donate=False)
    grads = POINTS[:7].T.copy()
    mean = grads.astype(jnp.bfloat16).astype(float).mean(0).astype(jnp.bfloat16).astype(np.float32)
    np.testing.assert_array_equal(update(grads, np.zeros_like(grads)), np.tile(-mean, (4, 1)))
    grads[2, 3] = np.inf
    np.testing.assert_array_equal(update(grads, np.zeros_like(grads)), 0)


def round_to_int8(x):
    """Round fourth roots along the last axis in blocks of 256 values, which have one scale each."""
    blocks = np.sqrt(np.sqrt(np.abs(x))).reshape(*x.shape[:-1], -1, 256)
    scale = blocks.max(-1, keepdims=True) / np.float32(127)
    return np.sign(x) * (np.round(blocks / scale) * scale).reshape(x.shape) ** 4


@pytest.mark.each_value_once
@pytest.mark.parametrize("n", [1, 3, 32])
@pytest.mark.parametrize("is_simulated", [False, True])
def test_in_int8_all_workers_take_numpys_rounded_mean_or_none_steps(n, is_simulated):
    workers = n if is_simulated else cj.make_mesh(n, devices=jax.devices()[:n])
    algorithm = cj.allreduce_sgd(optax.sgd(1.0), wire="int8")
    update = cj.per_worker(lambda g, x: algorithm.update(g, algorithm.init(x), x, 0)[0], workers, donate=False)
    grads = np.random.default_rng(0).standard_normal((n, n * 512), np.float32)
    found = np.asarray(update(grads, np.zeros_like(grads)))
    assert (found == found[0]).all()
    assert np.mean(np.abs(found[0] + round_to_int8(round_to_int8(grads).mean(0))) > 1e-6) < 0.002  # a last bit may tip
    grads[-1, 3] = np.inf
    np.testing.assert_array_equal(update(grads, np.zeros_like(grads)), 0)


def test_int8_is_refused_with_overlap(tmp_path):
    with pytest.raises(ValueError, match=r"allreduce.overlap` must be False with --config.allreduce.wire=int8"):
        trainer.train(config_with(distance, **{"allreduce.wire": "int8", "allreduce.overlap": True}), tmp_path)


def config_with(loss, **keys):
    task = trainer.Task(init=lambda key: {"x": jnp.ones(4)}, loss=loss, train_data=POINTS, eval_data=POINTS)
    keys = {"num_workers": 4, "batch_size": 32, "steps": 2, "sgd.momentum": 0.5} | keys
    schedule = {"learning_rate": 0.25, "warmup": 0.0, "decay": "constant"}
    return trainer.load_config(task=task, algorithm="allreduce", optimizer="sgd", schedule=schedule, **keys)


def distance(variables, points, key, train):
    return jnp.square(variables.params["x"][None] - points).sum(1) / 2


def test_a_run_sends_no_mean_and_stores_one_worker_from_which_fewer_go_on(tmp_path, monkeypatch):
    monkeypatch.setattr(omissions, "LARGE", 0)
    wire = {"allreduce.wire": "bfloat16"}
    _, rows = trainer.train(config_with(distance, **wire), tmp_path, devices=jax.devices()[:4])
    assert [rows[-1][f"sent_bytes/{purpose}"] for purpose in ("exchange", "evaluation", "end")] == [2 * 1.5 * 8, 0, 0]
    record = checkpoints.read_metadata(tmp_path, 2)
    assert record["stored_once"] == list(record["leaves"])

    config, resume = config_with(distance, num_workers=2, steps=4, **wire), Resume(matrix="overlap", allow=["steps"])
    _, rows = trainer.train(config, tmp_path, devices=jax.devices()[:2], resume=resume)
    x, momentum = np.ones(4), 0
    for _ in range(4):
        momentum = 0.5 * momentum + x - POINTS.mean(0)
        x -= 0.25 * momentum
    np.testing.assert_allclose(read_model(tmp_path)[2].params["x"], x, atol=5e-3)
    assert rows[-1]["eval/mean/loss"] == pytest.approx(np.square(x - POINTS).sum(1).mean() / 2, rel=1e-3)


def test_workers_whose_loss_writes_parameters_are_still_averaged(tmp_path):
    def loss(variables, points, key, train):
        return trainer.Loss(distance(variables, points, key, train), state=trainer.Variables({"x": points[0]}))

    state, rows = trainer.train(config_with(loss, simulate="yes"), tmp_path)
    mean = np.mean(state.params["x"], 0)
    assert rows[-1]["eval/mean/loss"] == pytest.approx(np.square(mean[None] - POINTS).sum(1).mean() / 2, rel=1e-5)
