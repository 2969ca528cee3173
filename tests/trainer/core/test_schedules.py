"""A changed schedule goes on from its checkpoint's rate. The oracle is numpy."""

import json

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from crossover_jax import trainer
from crossover_jax.trainer.core.schedules import make_schedule

PEAK = 0.5
DATA = np.zeros((64, 1), np.float32)
# The gradient is −1, so plain SGD's weight is the sum of its rates.
TASK = trainer.Task(
    init=lambda key: {"w": jnp.zeros(())},
    loss=lambda variables, batch, **_: batch[:, 0] - variables.params["w"],
    train_data=DATA,
    eval_data=DATA,
)
LINEAR = {"decay": "polynomial", "polynomial.power": 1.0, "polynomial.end": 0.0}
ALLOW = ["steps", "epochs", *(f"schedule.{key}" for key in ("warmup", "cooldown", *LINEAR))]


def train(folder, steps, until=None, allow=ALLOW, optimizer="sgd", **schedule):
    """Return the rates of all steps so far, as fractions of the peak."""
    keys = {f"schedule.{key}": value for key, value in ({"learning_rate": PEAK, "warmup": 0.1} | schedule).items()}
    keys |= {"sgd.momentum": 0.0} if optimizer == "sgd" else {}
    keys |= {"steps": steps, "batch_size": 8, "log_every": 1, "eval_every": 1e3, "clip_norm": None}
    seen = []
    options = {"on_step": lambda step: seen.append(step.number), "should_stop": lambda: seen[-1] == until}
    config = trainer.load_config(task=TASK, optimizer=optimizer, **keys)
    try:
        state, _ = trainer.train(
            config, folder, devices=jax.devices()[:1], resume=trainer.Resume(allow=allow), **options
        )
    except trainer.Preempted:
        state = None
    rates = np.array(
        [json.loads(line)["learning_rate"] for line in (folder / "metrics.jsonl").read_text().splitlines()]
    )
    if state is not None:
        np.testing.assert_allclose(state.params["w"], rates.sum(), rtol=1e-4)
    return rates / PEAK


def cosine(steps):
    return (1 + np.cos(np.pi * np.arange(steps) / steps)) / 2


@pytest.mark.parametrize(("keys", "decay"), [({}, cosine(20)), (LINEAR, 1 - np.arange(20) / 20)])
def test_the_keys_say_warm_up_plateau_and_decay(keys, decay):
    config = trainer.load_config(schedule={"warmup": 0.1, "cooldown": 0.2, **keys})
    rates = jax.jit(make_schedule(config.schedule, 100, 1.0))(np.arange(100))
    np.testing.assert_allclose(rates, [*np.arange(1, 11) / 11, *[1] * 70, *decay], atol=1e-6)


@pytest.mark.parametrize(("optimizer", "warmup"), [("sgd", 0.1), ("optax:sgd", 0.0)])
def test_a_plateau_is_made_longer_and_cooled_down(optimizer, warmup, tmp_path):
    train(tmp_path, 10, optimizer=optimizer, warmup=warmup, decay="constant")
    train(tmp_path, 60, optimizer=optimizer, warmup=warmup, decay="constant")
    rates = train(tmp_path, 70, optimizer=optimizer, warmup=warmup, **LINEAR)
    np.testing.assert_allclose(rates[10:], [*[1] * 50, *(1 - np.arange(10) / 10)], atol=1e-6)


def test_a_decay_is_stretched_from_its_rate_also_over_a_restart_and_a_halved_peak_halves_it(tmp_path):
    rate = train(tmp_path, 20, until=12)[-1]
    train(tmp_path, 42, until=20)
    train(tmp_path, 42, until=30, allow=[])
    rates = train(tmp_path, 42, allow=["schedule.learning_rate"], learning_rate=PEAK / 2)
    np.testing.assert_allclose(rates[12:], rate * cosine(30) * np.repeat([1, 0.5], [18, 12]), atol=1e-6)


def test_a_warm_up_that_is_not_over_goes_on(tmp_path):
    train(tmp_path, 40, until=2, cooldown=0.25)
    rates = train(tmp_path, 80, cooldown=0.25)
    np.testing.assert_allclose(rates, [0.2, 0.4, *np.linspace(0.6, 1, 7), *[1] * 51, *cosine(20)], atol=1e-6)


def test_a_run_whose_rate_has_decayed_to_nothing_goes_on_only_from_a_named_rate(tmp_path):
    train(tmp_path, 40)
    with pytest.raises(ValueError, match=r"--lr=0\.05 --allow_config_change=steps,schedule\.learning_rate\."):
        train(tmp_path, 50, allow=["steps"])
    rates = train(tmp_path, 50, allow=["steps", "schedule.learning_rate"], learning_rate=0.05)
    np.testing.assert_allclose(rates[40:], 0.1 * cosine(10), atol=1e-6)
