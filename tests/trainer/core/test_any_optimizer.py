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
from crossover_jax.trainer.configs.config import freeze
from crossover_jax.trainer.core import optimizer_use
from crossover_jax.trainer.core.applied_rate import applied_schedule
from crossover_jax.trainer.core.definitions import optax_optimizers
from crossover_jax.trainer.core.optimizers import OPTIMIZERS, make_optimizer
from crossover_jax.trainer.settings.checks import check_settings, drop_unread
from crossover_jax.trainer.settings.learning_rate import choose_learning_rate
from crossover_jax.trainer.settings.optimizer import drop_if_unused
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
        ("mine.py:make", "allreduce", "mine.py:make"),
        (partial(optax.lion, b2=0.99), "sgp", "<lion(b2=0.99)>"),
    ],
    ids=["file", "function"],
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
SCHEDULE_FREE = {"schedule_free_adamw", "schedule_free_sgd"}


@pytest.mark.filterwarnings("ignore")  # of optimizers that optax has deprecated
def test_each_optimizer_of_optax_is_built_as_optax_builds_it():
    params = {"kernel": jnp.ones((2, 3))}

    def program(optimizer):
        return str(jax.make_jaxpr(lambda params: optimizer.update(params, optimizer.init(params), params)[0])(params))

    for name in optax_optimizers().keys() - OPTIMIZERS.keys() - NEED_MORE - SCHEDULE_FREE:
        config = config_with(optimizer=name)
        check_settings(drop_unread(config))
        assert program(make_optimizer(config, 6)) == program(optax_optimizers()[name](0.1)), name


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"optimizer": "loin"}, "got 'loin', did you mean 'lion'"),
        ({"optimizer": "lion", "optimizer_options": {"beta": 0.5}}, "'beta'.*its options are b1, b2, "),
        ({"optimizer": "lion", "optimizer_options": {"learning_rate": 1}}, "is --lr"),
        ({"optimizer": "adamw", "optimizer_options": {"eps": 0.1}}, "must be empty for gossip_adamw, got eps"),
        ({"optimizer": optax.lion(0.1)}, "must be a function of the learning rate"),
        ({"optimizer": "sm3", "schedule": {}}, r"--config\.schedule\.decay=constant"),
        ({"optimizer": "none"}, "must name one for crossover"),
        ({"optimizer": lambda rate: None}, r"must return an `optax\.GradientTransformation`, got NoneType"),
        ({"optimizer": "lbfgs"}, "got lbfgs, which needs the loss"),
    ],
    ids=range(9),
)
def test_an_optimizer_that_cannot_run_is_refused_in_a_sentence(keys, message):
    with pytest.raises(ValueError, match=message):
        trainer.train(config_with(**keys), "run")


def with_lion(optimizer):
    return cj.allreduce_sgd(optax.lion(0.01))


def test_a_run_records_no_optimizer_that_its_algorithm_has_dropped(capsys):
    with pytest.raises(ValueError, match=r"adamw\.b1.* would have no effect.*--optimizer=none"):
        trainer.train(config_with(algorithm=with_lion, adamw={"b1": 0.5}, schedule={}), "run")
    drop_if_unused(config_with(algorithm=with_lion, optimizer="none"), make_task())
    config = config_with(algorithm=with_lion, schedule={})
    with pytest.raises(trainer.Preempted):
        trainer.train(config, "run", on_step=sigterm_at(2))
    assert "does not use the optimizer that it is given" in capsys.readouterr().out
    state, rows = trainer.train(config, "run")
    np.testing.assert_allclose(state.params["x"][0], plain_loop(optax.lion(0.01)), atol=1e-6)
    assert json.loads(pathlib.Path("run/config.json").read_text())["optimizer"] == "none"
    assert "learning_rate" not in rows[-1]


def halved(schedule):
    return lambda step: schedule(step) / 2


WARMING = {"warmup": 0.5}
OTHER_RATES = {
    "its own rate": ({"optimizer": lambda rate: optax.sgd(1e-3)}, CONSTANT),
    "the config's rate, by chance": ({"optimizer": lambda rate: optax.adam(0.1)}, CONSTANT),
    "a multiple": ({"optimizer": lambda rate: optax.adam(10 * rate)}, CONSTANT),
    "a multiple of the schedule": ({"optimizer": lambda rate: optax.adam(halved(rate))}, WARMING),
    "the first rate": ({"optimizer": lambda rate: optax.adam(rate(0))}, WARMING),
    "a later scale": ({"optimizer": lambda rate: optax.chain(optax.adam(rate), optax.scale(0.5))}, WARMING),
    "accumulation": ({"optimizer": lambda rate: optax.MultiSteps(optax.adam(rate), 2)}, WARMING),
    "a late drop": ({"optimizer": lambda rate: optax.sgd(optax.piecewise_constant_schedule(rate, {4: 0.1}))}, CONSTANT),
    "accumulation in the algorithm": ({"algorithm": lambda opt: cj.allreduce_sgd(optax.MultiSteps(opt, 2))}, WARMING),
}
SAME_RATES = {
    "clipped": {"optimizer": lambda rate: optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(rate))},
    "injected": {"optimizer": lambda rate: optax.inject_hyperparams(optax.adam)(rate)},
    "guarded": {"optimizer": lambda rate: optax.apply_if_finite(optax.sgd(rate, momentum=0.9), 3)},
    "adafactor": {"optimizer": lambda rate: optax.adafactor(rate)},
    "with a collective": {"optimizer": lambda rate: cj.lars(rate, axis="worker")},
    "gossip": {"algorithm": lambda opt, num_workers: cj.crossover_sgd(opt, num_workers)},
    "local steps": {"algorithm": lambda opt: cj.local_sgd(opt, 2)},
}
SHAPES = {"x": jax.ShapeDtypeStruct((6,), jnp.float32), "kernel": jax.ShapeDtypeStruct((4096, 4096), jnp.bfloat16)}


def test_a_run_records_no_rate_that_its_optimizer_has_ignored(capsys):
    state, rows = trainer.train(config_with(optimizer=lambda learning_rate: optax.sgd(1e-3), schedule={}), "run")
    np.testing.assert_allclose(state.params["x"][0], plain_loop(optax.sgd(1e-3)), atol=1e-6)
    assert "does not step by the learning rate that it is given" in capsys.readouterr().out
    assert "learning_rate" not in rows[-1]


@pytest.mark.parametrize("name", OTHER_RATES)
def test_another_rate_than_the_schedule_s_is_found(name, capsys):
    keys, schedule = OTHER_RATES[name]
    find = partial(applied_schedule, config_with(**keys, schedule=schedule), SHAPES, num_steps=6)
    if name in ("its own rate", "the config's rate, by chance"):
        with pytest.raises(ValueError, match="which ignores the learning rate"):
            find()
    else:
        assert find() is None
        assert "WARNING" in capsys.readouterr().out


@pytest.mark.parametrize("schedule", [CONSTANT, CONSTANT | WARMING], ids=["constant", "warming"])
@pytest.mark.parametrize("name", SAME_RATES)
def test_the_schedule_is_recorded_where_it_is_applied(name, schedule, capsys):
    applied = applied_schedule(config_with(**SAME_RATES[name], schedule=schedule), SHAPES, num_steps=6)
    assert applied(5) == pytest.approx(0.1)
    assert capsys.readouterr().out == ""


def sam(rate, **options):
    return optax.contrib.sam(optax.sgd(rate), optax.sgd(0.05), **options)


def schedule_free(rate):
    return optax.chain(optax.clip(10.0), optax.contrib.schedule_free_adamw(rate))


@pytest.mark.filterwarnings("ignore:.seed. is deprecated")  # optax's dpsgd calls itself so
@pytest.mark.parametrize("algorithm", ["allreduce", "crossover", "diloco", "alone", lambda opt: cj.allreduce_sgd(opt)])
@pytest.mark.parametrize(
    ("optimizer", "cause"),
    [
        (schedule_free, "it is schedule-free"),
        (sam, "it is SAM"),
        (lambda rate: optax.lookahead(optax.sgd(rate), 2, 0.5), "fast and slow parameters"),
        (partial(sam, opaque_mode=True), "needs the loss, or further gradients"),
        (lambda rate: optax.chain(optax.adam(rate), optax.contrib.reduce_on_plateau()), "needs the loss"),
        (lambda rate: optax.contrib.dpsgd(rate, 1.0, 0.1, 0), "needs the gradient of each example"),
    ],
    ids=range(6),
)
def test_a_function_s_optimizer_is_refused_for_the_same_cause_with_every_algorithm(optimizer, cause, algorithm):
    with pytest.raises(ValueError, match=cause):
        optimizer_use.check_optimizer_use(config_with(optimizer=optimizer, algorithm=algorithm), make_task())


def test_an_algorithm_s_own_schedule_free_optimizer_is_refused():
    with pytest.raises(ValueError, match=r"the optimizer of the algorithm .* it is schedule-free"):
        trainer.train(config_with(algorithm=lambda opt: cj.allreduce_sgd(schedule_free(0.1))), "run")


@pytest.mark.parametrize("name", sorted(NEED_MORE | SCHEDULE_FREE))
def test_a_name_that_cannot_run_is_refused_with_its_cause_before_there_is_a_model(name):
    cause = "is schedule-free" if name in SCHEDULE_FREE else "each example" if name == "dpsgd" else "needs the loss"
    with pytest.raises(ValueError, match=cause):
        check_settings(drop_unread(config_with(optimizer=name, schedule={})))


def test_a_stored_schedule_free_run_resumes_with_a_warning(monkeypatch, capsys):
    config = config_with(optimizer=schedule_free, algorithm="allreduce")
    with monkeypatch.context() as as_before:
        as_before.setattr(optimizer_use, "_explain_eval_params", lambda state: None)
        with pytest.raises(trainer.Preempted):
            trainer.train(config, "run", on_step=sigterm_at(2))
    assert "keeps parameters of its own, such as 1/z/x" in capsys.readouterr().out
    state, _ = trainer.train(config, "run")
    assert "WARNING: this run evaluates other parameters" in capsys.readouterr().out
    np.testing.assert_allclose(state.params["x"][0], plain_loop(schedule_free(0.1)), atol=1e-6)


@pytest.mark.parametrize("optimizer", ["prodigy", "dadapt_adamw", "dog", "dowg", "cocob", "optax.contrib:prodigy"])
def test_an_optimizer_that_finds_its_step_size_has_a_rate_of_1_unless_one_is_given(optimizer):
    for schedule, rate in [({"decay": "constant", "warmup": 0.0}, 1), (CONSTANT, 0.1)]:
        config = choose_learning_rate(freeze(config_with(optimizer=optimizer, schedule=schedule)), make_task())
        assert config.schedule.learning_rate == rate


def test_a_resumed_run_of_adadelta_equals_the_plain_loop():
    config = config_with(optimizer="adadelta", algorithm="allreduce", schedule={"decay": "constant", "warmup": 0.0})
    with pytest.raises(trainer.Preempted):
        trainer.train(config, "run", on_step=sigterm_at(2))
    state, _ = trainer.train(config, "run")
    np.testing.assert_allclose(state.params["x"][0], plain_loop(optax.adadelta(1.0)), atol=1e-6)
