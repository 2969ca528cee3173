"""What a user gives reaches the run as it was given, or is refused or named."""

import pathlib
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from crossover_jax import trainer
from crossover_jax.trainer import load_config
from crossover_jax.trainer.checkpoints.resume import check_config
from crossover_jax.trainer.configs.config import given_values
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.settings.loading import with_arguments
from crossover_jax.trainer.settings.stored import StoredSettings
from tests.trainer import line
from tests.trainer.settings.resolving import get_stable_values, resolve_for_hosts, store

FINETUNE = {"model": "llama", "data": "chat.jsonl"}
SMALL = {"task": line.make_task, "steps": 4, "num_workers": 2, "batch_size": 8, "simulate": "yes", "log_every": 1}


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        (FINETUNE | {"optimizer": "gossip_adamw"}, ("gossip_adamw", 0.999, 0.0)),
        (FINETUNE | {"optimizer": "oracle_adamw"}, ("oracle_adamw", 0.999, 0.0)),
        (FINETUNE | {"gossip_adamw.b2": 0.99}, ("gossip_adamw", 0.99, 0.0)),
        (FINETUNE | {"gossip_adamw.b2": 0.99, "num_workers": 1}, ("adamw", 0.99, 0.0)),
        ({"data": "photos", "optimizer": "gossip_adamw"}, ("gossip_adamw", 0.999, 0.01)),
        ({"config": "lm", "optimizer": "gossip_adamw"}, ("gossip_adamw", 0.99, 0.1)),
        ({"task": "mine.py", "data": "rows.csv"}, ("gossip_adamw", 0.999, 0.01)),
    ],
)
@pytest.mark.finetuning
def test_adam_has_the_same_hyperparameters_whoever_names_it(keys, expected):
    config = resolve_for_hosts(load_config(**keys))
    assert (config.optimizer, config[config.optimizer].b2, config[config.optimizer].weight_decay) == expected


@pytest.mark.parametrize("value", [jnp.bfloat16, optax.constant_schedule(1.0), np.ones(2), {1}, [b"a"]], ids=type)
def test_what_a_run_could_not_record_is_refused_by_name(value):
    with pytest.raises(ValueError, match=r"^`config\.algorithm_options\.mine` must be a number"):
        load_config(algorithm_options={"mine": value})


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("steps = 3", "defines `get_config"),
        ("import os\nos.environ['DATA_X']", r"mine\.py, line 2: KeyError: 'DATA_X'"),
        ("def get_config():\n    return None.steps", r"mine\.py, line 2: AttributeError"),
        ("def get_config(): ...", "must return a `ConfigDict`, got NoneType"),
    ],
)
def test_a_config_file_stands_alone_and_its_error_has_a_line(text, message):
    load_config("imagenet")
    pathlib.Path("mine.py").write_text(text)
    with pytest.raises(ValueError, match=message):
        load_config("mine.py")


@pytest.mark.parametrize(
    ("key", "value"),
    [("epochs", 5), ("algorithm", "sgp"), ("task", line.make_task()), ("data", pathlib.Path("a.txt")), ("steps", 1e3)],
)
@pytest.mark.finetuning
def test_an_assignment_is_an_argument(key, value):
    config = load_config("lm")
    setattr(config, key, value)
    assert (
        get_stable_values(config)
        == get_stable_values(load_config("lm", **{key: value}))
        != get_stable_values(load_config("lm"))
    )
    assert (get_stable_values(config)["steps"] is None) == (key == "epochs")


def closure(local_steps):
    return lambda optimizer, num_workers, specs: line.make_algorithm(optimizer, num_workers, specs, local_steps)


@pytest.mark.parametrize("bound", [lambda steps: partial(line.make_algorithm, local_steps=steps), closure])
def test_an_algorithm_with_other_arguments_is_another(bound):
    was, now = (
        as_json(resolve_for_hosts(with_arguments(load_config(**SMALL), algorithm=bound(steps)))) for steps in (1, 4)
    )
    with pytest.raises(ValueError, match=r"algorithm is <\w+\(local_steps=1\)>, not <\w+\(local_steps=4\)>"):
        check_config(was, now, trainer.Resume())


@pytest.mark.parametrize(
    "keys",
    [
        {"relative": True, "crossover.wire": "int8"},
        pytest.param({"algorithm": "sgp", "simulate": "no"}, marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_a_run_that_gossiped_goes_on_with_allreduce_and_its_moments(keys):
    train = partial(trainer.train, workdir="run", devices=jax.devices()[:2])
    before, _ = train(load_config(**SMALL | keys, optimizer="gossip_adamw"))
    config = load_config("run/config.json", algorithm="allreduce")
    after, _ = train(config, resume=trainer.Resume(allow=["algorithm"]))
    mu, nu = (np.mean(optax.tree.get(before.algorithm, name)["slope"], 0) for name in ("mu", "nu"))
    signal_share = np.clip(np.mean(optax.tree.get(before.algorithm, "signal")) / nu.sum(), 0, 1)
    for name, expected in {"mu": mu, "nu": nu * (1 + signal_share) / 2}.items():
        np.testing.assert_allclose(optax.tree.get(after.algorithm, name)["slope"], [expected] * 2, rtol=1e-4)
    np.testing.assert_allclose(after.params["slope"], [np.mean(before.params["slope"], 0)] * 2, atol=1e-7)
    config.steps = 6
    later, rows = train(config, resume=trainer.Resume(allow=["algorithm", "steps"]))
    np.testing.assert_array_equal(*np.asarray(later.params["slope"]))
    assert rows[-1]["step"] == 6


def test_a_run_with_gossip_lars_goes_on_with_allreduce_and_its_momentum():
    train = partial(trainer.train, workdir="run", devices=jax.devices()[:2])
    before, _ = train(load_config(**SMALL, optimizer="gossip_lars"))
    config = load_config("run/config.json", algorithm="allreduce")
    after, _ = train(config, resume=trainer.Resume(allow=["algorithm"]))
    momentum = np.mean(optax.tree.get(before.algorithm, "trace")["slope"], 0)
    assert momentum.any()
    np.testing.assert_allclose(optax.tree.get(after.algorithm, "trace")["slope"], [momentum] * 2, rtol=1e-4)


def test_a_value_stays_the_user_s_when_a_resume_leaves_it_out():
    first = resolve_for_hosts(load_config(**SMALL, schedule={"learning_rate": 0.5}))
    store(load_config(**SMALL), recorded=StoredSettings(as_json(first), given_values(first)))
    config = load_config("config.json")
    assert (config.schedule.learning_rate, config.origin("schedule.learning_rate")) == (0.5, "user")


def test_an_item_of_a_list_is_set_at_its_index_or_refused():
    sizes = {"model": "mlp", "model.options.hidden": [8, 8]}
    assert list(load_config(**sizes, **{"model.options.hidden[1]": 4}).model.options.hidden) == [8, 4]
    with pytest.raises(ValueError, match=r"hidden\[9\]` must have an index of at most 2"):
        load_config(**sizes, **{"model.options.hidden[9]": 4})
