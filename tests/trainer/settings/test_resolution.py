"""Properties of the way from settings to a run, over all keys. Each way is the oracle of the others."""

import functools
import itertools
import json
import pathlib
import random

import pytest
import yaml

from crossover_jax.trainer import load_config
from crossover_jax.trainer.configs.keys import ADAM_KEYS, ADAMS, DEFAULTS, KEYS, SHORT, key_in_effect
from crossover_jax.trainer.core.algorithms import ALGORITHMS
from crossover_jax.trainer.core.optimizers import OPTIMIZERS
from crossover_jax.trainer.settings.effects import find_ignored_settings
from tests.cases import slow_except
from tests.missing_extension import IS_MISSING
from tests.trainer.settings.resolving import get_stable_values, parse_command, resolve_for_hosts, store

STARTS = [
    {"config": "fashion_mnist"},
    {"config": "lm"},
    {"config": "my_config.py"},
    {"task": "mine.py"},
    {"task": "mine.py", "model": "llama"},
    {"model": "resnet", "data": "photos"},
    {"model": "llama", "data": "chat.jsonl"},
    {"model": "llama", "data": "chat.jsonl", "lora": 4},
    {"config": "decoder"},
]
USABLE = [start for start in STARTS if not (IS_MISSING and "model" in start)]
TEXTS = {
    "algorithm": list(ALGORITHMS),
    "gossip.topology": ["torus", "graph.csv"],
    "optimizer": list(OPTIMIZERS),
    "model.name": ["mlp", "resnet20"],
    "dataset.name": ["mnist", "cifar10"],
    "link": ["1gbit"],
}
CHOOSE_THE_PRESET = ("task", "model.name", "dataset.name")
REFUSED = "refused"


def as_flags(keys):
    return [f"--{key if key in (*SHORT, 'config') else f'config.{key}'}={value}" for key, value in keys.items()]


def draw(key, rng):
    declared = KEYS[key]
    texts = TEXTS.get(key) or (declared.check and declared.check.choices) or ["no", "1234", "a b"]
    values = {str: texts, bool: [False, True], int: [1, 2, 4], float: [0.25, 0.5]}[declared.value_type]
    return rng.choice([*values, declared.default or values[0]])


def case_for(key, rng):
    """A command, which mostly chooses the group of `key`, and a value for that key."""
    start = dict(rng.choice(STARTS[:3] if key in CHOOSE_THE_PRESET else USABLE))
    for reader in KEYS[key].read_by:
        if reader.cause in ("algorithm", "optimizer", "schedule.decay") and "." in key and rng.random() < 0.8:
            start[reader.cause] = key.split(".")[-2]
    other = rng.choice(["seed", "clip_norm", "schedule.learning_rate", "num_workers", "steps", "epochs"])
    start[other] = draw(other, rng)
    if key == "dataset.data_dir" and "model" in start:
        start["dataset.name"] = "files"
    return {name: value for name, value in start.items() if SHORT.get(name, name) != key}, draw(key, rng)


def outcome(make):
    try:
        return get_stable_values(make())
    except (ValueError, SystemExit):
        return REFUSED


def outcome_of_all_ways(start, key, value):
    keys = start | {key: value}
    expected = outcome(lambda: parse_command(*as_flags(keys)))

    def assigned(name, assigned_value):
        config = load_config(**start)
        config.update_from_flattened_dict({name: assigned_value})
        return config

    def assigned_as_dict():
        config = load_config(**start)
        group, *names = key.split(".")
        config[group] = functools.reduce(lambda inner, name: {name: inner}, reversed(names), value)
        return config

    in_file = {"base" if name == "config" else name: each for name, each in keys.items()}
    pathlib.Path("keys.yaml").write_text(yaml.safe_dump(in_file))
    store(load_config(**start))
    assert outcome(lambda: load_config(**keys)) == expected
    assert outcome(lambda: assigned(key, value)) == expected
    assert outcome(assigned_as_dict) == expected
    assert outcome(lambda: load_config("keys.yaml")) == expected
    assert outcome(lambda: parse_command("--config=config.json", "--trust_code", *as_flags({key: value}))) == expected
    return expected


@pytest.mark.parametrize("key", slow_except(list(DEFAULTS), *list(DEFAULTS)[::18]))
def test_all_ways_to_give_a_value_agree_and_it_is_kept_or_named(key):
    rng = random.Random(key)
    for _ in range(30):  # a refusal must be the same on all ways too, but says nothing about the value
        start, value = case_for(key, rng)
        if (expected := outcome_of_all_ways(start, key, value)) != REFUSED:
            break
    assert expected != REFUSED
    config = resolve_for_hosts(load_config(**start | {key: value}))
    read_key = key_in_effect(key, config.optimizer)
    assert config[read_key] == ("gossip_adamw" if (key, value) == ("optimizer", "adamw") else value)
    assert (
        not KEYS[read_key].unmet_readers(expected)
        or config.task is not None
        or key in find_ignored_settings(config, {})
    )


@pytest.mark.parametrize(("start", "hosts"), list(zip(STARTS, itertools.cycle([3, 1]))), ids=str)
@pytest.mark.finetuning
def test_giving_a_key_the_value_that_it_would_get_changes_nothing(start, hosts):
    expected = get_stable_values(load_config(**start), hosts=hosts)
    plan = resolve_for_hosts(load_config(**start), hosts)
    read = {key: each for key, each in plan.entries.items() if key not in KEYS or not KEYS[key].unmet_readers(expected)}
    chosen = [key for key, entry in read.items() if entry != plan.request.get(key) or entry.is_open]
    for keys in [*([key] for key in chosen), read]:
        config = load_config(**start)
        config.update_from_flattened_dict({key: read[key].value for key in keys})
        assert get_stable_values(config, hosts=hosts) == expected, keys


@pytest.mark.parametrize(
    "start", [STARTS[1], STARTS[5], STARTS[7] | {"gossip_adamw.b1": 0.5, "adamw.weight_decay": 0.25}], ids=str
)
@pytest.mark.finetuning
def test_another_algorithm_keeps_every_shared_hyperparameter(start):
    def shared(config):
        values = get_stable_values(config)
        of_adam = {name: values[f"{values['optimizer']}.{name}"] for name in ADAM_KEYS}
        own = ("algorithm", "optimizer", *ALGORITHMS, *ADAMS)
        return of_adam | {key: value for key, value in values.items() if key.partition(".")[0] not in own}

    expected = shared(load_config(**start))
    store(load_config(**start))
    pathlib.Path("without_origins.json").write_text(pathlib.Path("config.json").read_text())
    for algorithm in ("allreduce", "crossover", "diloco", "des_loc"):
        assert shared(load_config(**start, algorithm=algorithm)) == expected
        assert shared(load_config("config.json", algorithm=algorithm)) == expected
    assert shared(load_config("without_origins.json", algorithm="allreduce")) == expected


@pytest.mark.parametrize(
    ("first", "flag"),
    [
        ("--model=llama --data=photos --config.seed=3", "--model=resnet"),
        ("--config.seed=3", "--task=mine.py"),
        ("--model=mlp", "--model=resnet20"),
        ("--model=mlp --config.model.options.hidden=(4,)", "--model=mlp"),
        ("--data=photos --config.model.options.image_size=8", "--model=resnet20"),
        ("--config=lm --algorithm=sgp", "--algorithm=crossover"),
        ("--config=lm --config.num_workers=None", "--config.seed=1"),
    ],
)
@pytest.mark.finetuning
def test_a_run_s_config_stands_for_its_command_also_on_other_hosts(first, flag):
    store(parse_command(*first.split()))
    assert get_stable_values(parse_command("--config=config.json", flag), hosts=2) == get_stable_values(
        parse_command(*first.split(), flag), hosts=2
    )


@pytest.mark.finetuning
def test_an_edit_of_a_run_s_config_is_the_user_s():
    start = {"model": "llama", "data": "chat.jsonl"}
    store(load_config(**start))
    path = pathlib.Path("config.json")
    edits = {"batch_size": 64, "gossip_adamw.b2": 0.9, "algorithm": "allreduce"}
    path.write_text(json.dumps(json.loads(path.read_text()) | edits))
    assert get_stable_values(load_config(path)) == get_stable_values(load_config(**start, **edits))
