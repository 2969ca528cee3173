"""No automatic rule works against a value that the user sets, and no number passes without a check."""

import math
import random

import jax
import numpy as np
import pytest

from crossover_jax.trainer import load_config
from crossover_jax.trainer.configs.config import given_values
from crossover_jax.trainer.configs.keys import ADAM_KEYS, ADAMS, DEFAULTS, KEYS
from crossover_jax.trainer.core.optimizers import make_optimizer
from crossover_jax.trainer.settings.checks import as_json, check_values
from crossover_jax.trainer.settings.loading import SHIPPED
from crossover_jax.trainer.settings.stored import StoredSettings
from tests.trainer.settings.resolving import get_stable_values, resolve_for_hosts

COMMANDS = [
    *({"config": name} for name in SHIPPED if name not in ("finetune", "task")),
    {"task": "mine.py"},
    {"model": "resnet", "data": "photos"},
    {"model": "resnet", "data": "photos", "optimizer": "sgd"},
    {"model": "llama", "data": "chat.jsonl"},
    {"model": "llama", "data": "chat.jsonl", "lora": 4},
]


@pytest.mark.parametrize("command", COMMANDS, ids=str)
@pytest.mark.finetuning
def test_the_length_of_a_step_is_proportional_to_the_learning_rate(command):
    rng = random.Random(str(command))
    hosts = rng.choice([1, 4])
    rates = [1e-4, 9e-4, 1e-3, 10 ** rng.uniform(-6, 0)]
    params = {"fc": {"kernel": np.full((2, 2), 0.02, "f")}, "stem": {"kernel": np.full((2, 2), 0.02, "f")}}

    def step_per_rate(rate):
        config = resolve_for_hosts(load_config(**command, schedule={"learning_rate": rate}), hosts)
        optimizer = make_optimizer(config, num_steps=100)
        steps, _ = optimizer.update(jax.tree.map(np.ones_like, params), optimizer.init(params), params)
        return np.array(jax.tree.leaves(steps)) / rate

    first, *others = map(step_per_rate, rates)
    assert (first < 0).all()
    np.testing.assert_allclose(others, [first] * len(others), rtol=1e-4)


@pytest.mark.parametrize("command", COMMANDS, ids=str)
@pytest.mark.finetuning
def test_all_forms_of_adamw_have_the_same_hyperparameters(command):
    def hyperparameters(optimizer, **keys):
        values = get_stable_values(load_config(**command | keys | {"optimizer": optimizer}))
        return [values[f"{values['optimizer']}.{key}"] for key in ADAM_KEYS]

    assert hyperparameters("adamw") == hyperparameters("gossip_adamw") == hyperparameters("oracle_adamw")
    defaults = {f"adamw.{key}": DEFAULTS[f"adamw.{key}"] for key in ADAM_KEYS}
    for optimizer in ADAMS:
        assert hyperparameters(optimizer, **defaults) == list(defaults.values())


def test_an_assigned_dict_leaves_the_other_keys_of_its_group():
    config = load_config("lm")
    config.adamw = {"b1": 0.8}
    config.crossover = {"wire": "int4"}
    config.schedule = {"polynomial": {"power": 2.2}}
    config.model = {"name": "decoder"}
    config = resolve_for_hosts(config)
    adamw = config.gossip_adamw
    assert (adamw.b1, adamw.b2, adamw.weight_decay) == (0.8, 0.99, 0.1)
    assert (config.crossover.wire, config.crossover.rounds) == ("int4", 3)
    assert (config.schedule.learning_rate, config.schedule.cosine.end, config.model.options.width) == (0.016, 0.1, 64)


@pytest.mark.parametrize(
    ("command", "began_with"),
    [
        ({"config": "decoder", "optimizer": "gossip_adamw"}, {"gossip_adamw.b2": 0.99}),
        ({"optimizer": "oracle_adamw"}, {"oracle_adamw.b2": 0.99}),
        ({"optimizer": "gossip_adamw", "adamw.b2": 0.95}, {"gossip_adamw.b2": 0.99}),
        (
            {"task": "mine.py"},
            {"optimizer": "adamw", "schedule.learning_rate": 1e-3, "adamw.b2": 0.999, "adamw.weight_decay": 0.01}
            | {"gossip_adamw.b2": 0.95, "gossip_adamw.weight_decay": 5e-4},
        ),
    ],
    ids=range(4),
)
def test_a_run_resumes_with_the_hyperparameters_that_it_began_with(command, began_with):
    config = load_config(**command)
    new = resolve_for_hosts(config)
    stored = as_json(new) | began_with
    assert stored != as_json(new)
    assert as_json(resolve_for_hosts(config, recorded=StoredSettings(stored, given_values(new)))) == stored


NUMBERS = [key for key in DEFAULTS if KEYS[key].value_type in (int, float)]
LIMITS = ("eval_every", "checkpoint.minutes", "clip_norm")  # for which infinity means never


def test_every_number_has_a_check():
    config = load_config()
    for key in NUMBERS:
        wrong = [-2, math.nan] if KEYS[key].value_type is float else [-2]
        wrong += [math.inf] if KEYS[key].value_type is float and key not in LIMITS else []
        wrong += [9] if key.endswith((".momentum", ".b1", ".b2", ".beta")) else []
        for value in wrong:
            changed = config.copy_and_resolve_references()
            changed.update_from_flattened_dict({key: value})
            with pytest.raises(ValueError, match=rf"^`config\.{key}` must be .*, got {value}"):
                check_values(changed)


def test_a_stored_run_goes_on_only_with_values_that_a_new_one_may_have():
    values = get_stable_values(load_config())
    stored = StoredSettings(values | {"sgd.weight_decay": -1.0}, {"sgd.weight_decay": -1.0})
    with pytest.raises(ValueError, match=r"`config.sgd.weight_decay` must be finite and at least 0, got -1.0"):
        resolve_for_hosts(load_config(**stored.given), recorded=stored)
    assert resolve_for_hosts(load_config(**{"sgd.weight_decay": 0.0}), recorded=stored).sgd.weight_decay == 0
