"""The trainer sends differences when it fine-tunes on a narrow wire, and warns where rounding keeps workers apart."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from crossover_jax.trainer import train
from crossover_jax.trainer.checkpoints.resume import Resume
from crossover_jax.trainer.configs import default
from crossover_jax.trainer.core.algorithms import sends_deltas
from crossover_jax.trainer.task import Task, Variables

SIZE, WARNING = 768, "more than training, keeps the workers apart"
FIRST = np.random.default_rng(0).normal(size=SIZE).astype(jnp.bfloat16)


def make_task(config):
    """At the rate 1e-4, 2,000 steps with noise of that size move the weights by 0.01."""

    def loss(variables, batch, *, key, train):
        gradient = jax.random.normal(key, (SIZE,)) - 0.05
        return jnp.vdot(variables.params["w"], gradient) + batch["x"]

    rows = {"x": np.zeros(64, np.float32)}
    return Task(
        init=lambda key: {"w": jnp.zeros(SIZE)},
        loss=loss,
        train_data=rows,
        eval_data=rows,
        pretrained=Variables({"w": FIRST}),
    )


def configured(**keys):
    config = default.get_config()
    config.update_from_flattened_dict(
        {"task": f"{__file__}:make_task", "num_workers": 4, "simulate": "yes", "batch_size": 4, "eval_batch_size": 64}
        | {"steps": 20, "eval_every": 1000.0, "log_every": 1000, "checkpoint.every": 1000, "crossover.wire": "int4"}
        | {"sgd.momentum": 0.0, "sgd.weight_decay": 0.0}
        | {"schedule.learning_rate": 1e-4, "schedule.warmup": 0.0, "schedule.cosine.end": 1.0}
        | keys
    )
    return config


@pytest.mark.parametrize(
    ("keys", "given", "expected"),
    [
        ({}, "pretrained", True),
        ({}, "frozen", True),
        ({}, "unit", False),
        ({"relative": False}, "pretrained", False),
        ({"relative": True}, "unit", True),
        ({"crossover.wire": "float32"}, "pretrained", False),
        ({"crossover.momentum_rounds": 1}, "pretrained", False),
        ({"algorithm": "outer", "outer.wire": "int8"}, "pretrained", True),
        ({"algorithm": "crossover_overlap"}, "pretrained", False),
        ({"algorithm": "crossover_overlap", "mean_rank": 0}, "pretrained", True),
    ],
)
def test_differences_are_the_default_for_given_weights_on_a_narrow_wire(keys, given, expected):
    task = Task(init=None, loss=None, train_data=None, eval_data=None, **{given: "given"})
    assert sends_deltas(configured(**keys), task) == expected


@pytest.mark.slow
def test_the_default_keeps_workers_ten_times_closer_and_only_weights_are_warned_of(tmp_path, capsys):
    state, rows = train.train(configured(steps=2000, period=100), tmp_path / "default")
    assert WARNING not in capsys.readouterr().out
    assert np.mean(state.params["w"] - FIRST.astype(np.float32)[None]) == pytest.approx(0.01, rel=0.05)
    _, of_weights = train.train(configured(steps=2000, period=100, relative=False), tmp_path / "weights")
    assert capsys.readouterr().out.count(WARNING) == 1
    assert 10 * rows[-1]["consensus_distance"] < of_weights[-1]["consensus_distance"]
    train.train(configured(relative=False, **{"schedule.learning_rate": 1.0, "crossover.wire": "int8"}), tmp_path)
    assert WARNING not in capsys.readouterr().out


@pytest.mark.slow
def test_a_run_resumes_to_the_same_bits_and_other_workers_get_the_same_reference(tmp_path):
    whole, _ = train.train(configured(), tmp_path / "whole")
    train.train(configured(steps=10), tmp_path / "parts")
    resumed, _ = train.train(configured(), tmp_path / "parts", resume=Resume(allow=["steps"]))
    jax.tree.map(np.testing.assert_array_equal, resumed, whole)
    fewer, _ = train.train(configured(steps=30, num_workers=2), tmp_path / "parts", resume=Resume("overlap", ["steps"]))
    assert np.asarray(fewer.algorithm.reference["w"]).tobytes() == np.stack([FIRST] * 2).tobytes()
