"""Optimizers of optax and of the user train as in a plain loop, and a run records what trained it."""

import json
import pathlib
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import crossover_jax as cj
from crossover_jax import trainer
from crossover_jax.trainer.core.definitions import optax_optimizers
from crossover_jax.trainer.core.optimizers import OPTIMIZERS, make_optimizer
from crossover_jax.trainer.islands.program import check_island_settings
from crossover_jax.trainer.settings.checks import check_settings
from tests.trainer.helpers import sigterm_at

TARGET = np.linspace(-1, 1, 6, dtype=np.float32)
CONSTANT = {"decay": "constant", "warmup": 0.0, "learning_rate": 0.1}
MINE = """
import optax

def make(learning_rate, num_workers, b1=0.9):
    assert num_workers == 2
    return optax.lion(learning_rate, b1=b1)
"""


def make_task():
    """All examples are alike, so all workers have the gradient of the plain loop."""
    targets = {"y": np.tile(TARGET, (16, 1))}
    return trainer.Task(
        init=lambda key: {"x": jnp.full(6, 0.25)},
        loss=lambda variables, batch, **_: ((variables.params["x"][None] - batch["y"]) ** 2).sum(-1),
        train_data=targets,
        eval_data=targets,
    )


def plain_loop(optimizer, num_steps=6):
    x = jnp.full(6, 0.25)
    state = optimizer.init(x)
    for _ in range(num_steps):
        updates, state = optimizer.update(2 * (x - TARGET), state, x)
        x = x + updates
    return np.asarray(x)


def config_with(**keys):
    small = {"steps": 6, "num_workers": 2, "batch_size": 4, "simulate": "yes", "schedule": CONSTANT}
    return trainer.load_config(task=make_task, **small | keys)


@pytest.fixture(autouse=True)
def in_a_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    pathlib.Path("mine.py").write_text(MINE)


@pytest.mark.parametrize(
    ("optimizer", "algorithm", "recorded"),
    [
        ("lion", "crossover", "lion"),
        ("mine.py:make", "allreduce", "mine.py:make"),
        (partial(optax.lion, b2=0.99), "sgp", "<lion(b2=0.99)>"),
    ],
    ids=["name", "file", "function"],
)
def test_a_resumed_run_and_its_export_equal_the_plain_loop(optimizer, algorithm, recorded):
    schedule = CONSTANT | {"warmup": 0.5}
    config = config_with(optimizer=optimizer, algorithm=algorithm, optimizer_options={"b1": 0.5}, schedule=schedule)
    with pytest.raises(trainer.Preempted):
        trainer.train(config, "run", on_step=sigterm_at(2))
    state, rows = trainer.train(config, "run")
    expected = plain_loop(optax.lion(lambda step: 0.1 * min((step + 1) / 4, 1), b1=0.5))
    np.testing.assert_allclose(state.params["x"], [expected] * 2, atol=1e-6)
    values = json.loads(pathlib.Path("run/config.json").read_text())
    assert (values["optimizer"], values["optimizer_options.b1"]) == (recorded, 0.5)
    assert rows[-1]["learning_rate"] == pytest.approx(0.1)
    config.optimizer_options.b1 = 0.6
    with pytest.raises(ValueError, match=r"optimizer_options\.b1 is 0\.5, not 0\.6"):
        trainer.train(config, "run")
    pathlib.Path("mine.py").unlink()
    assert trainer.export("run", "out").loss == pytest.approx(((expected - TARGET) ** 2).sum(), rel=1e-4)


NEED_MORE = {"lbfgs", "momo", "momo_adam", "sophia", "dpsgd"}  # than gradients: the loss, or those of each example


@pytest.mark.filterwarnings("ignore")  # of optimizers that optax has deprecated
def test_each_optimizer_of_optax_is_built_as_optax_builds_it():
    params = {"kernel": jnp.ones((2, 3))}

    def program(optimizer):
        return str(jax.make_jaxpr(lambda params: optimizer.update(params, optimizer.init(params), params)[0])(params))

    for name in optax_optimizers().keys() - OPTIMIZERS.keys() - NEED_MORE:
        config = config_with(optimizer=name)
        check_settings(config)
        assert program(make_optimizer(config, 6)) == program(optax_optimizers()[name](0.1)), name


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"optimizer": "loin"}, "got 'loin', did you mean 'lion'"),
        ({"optimizer": "lion", "optimizer_options": {"beta": 0.5}}, "'beta'.*its options are b1, b2, "),
        ({"optimizer": "lion", "optimizer_options": {"learning_rate": 1}}, r"is --config\.schedule\.learning_rate"),
        ({"optimizer": "adamw", "optimizer_options": {"eps": 0.1}}, "must be empty for adamw, got eps"),
        ({"optimizer": optax.lion(0.1)}, "must be a function of the learning rate"),
        ({"optimizer": "sm3", "schedule": {}}, r"--config\.schedule\.decay=constant"),
        ({"optimizer": "none"}, "must name one for crossover"),
        ({"optimizer": lambda rate: None}, r"must return an `optax\.GradientTransformation`, got NoneType"),
        ({"optimizer": "lbfgs"}, "`update` of the optimizer lbfgs fails"),
    ],
    ids=range(9),
)
def test_an_optimizer_that_cannot_run_is_refused_in_a_sentence(keys, message):
    with pytest.raises(ValueError, match=message):
        trainer.train(config_with(**keys), "run")


def test_an_island_refuses_an_optimizer_s_file_without_running_it():
    pathlib.Path("mine.py").write_text("open('ran', 'w')")
    with pytest.raises(ValueError, match="one that an island can run alone"):
        check_island_settings(config_with(optimizer="mine.py:make"))
    assert not pathlib.Path("ran").exists()


def with_lion(optimizer):
    return cj.allreduce_sgd(optax.lion(0.01))


def test_a_run_records_no_optimizer_that_its_algorithm_has_dropped(capsys):
    config = config_with(algorithm=with_lion, adamw={"b1": 0.5})
    with pytest.raises(trainer.Preempted):
        trainer.train(config, "run", on_step=sigterm_at(2))
    assert "does not use the optimizer that it is given, so adamw" in capsys.readouterr().out
    state, rows = trainer.train(config, "run")
    np.testing.assert_allclose(state.params["x"][0], plain_loop(optax.lion(0.01)), atol=1e-6)
    assert json.loads(pathlib.Path("run/config.json").read_text())["optimizer"] == "none"
    assert "learning_rate" not in rows[-1]
