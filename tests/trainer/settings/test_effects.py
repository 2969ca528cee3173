"""A setting that cannot act is named at the start of the run."""

import dataclasses
import json
from functools import partial

import jax
import pytest

from crossover_jax.commands import training
from crossover_jax.commands.plain_flags import format_flag
from crossover_jax.trainer import load_config, tasks
from crossover_jax.trainer.cli.parsing import read_command_line
from crossover_jax.trainer.configs.config import given_values, set_basis
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.models.target import Target
from crossover_jax.trainer.settings.checks import as_json
from crossover_jax.trainer.settings.effects import _describe_choices, announce_run, check_unread, report_settings
from crossover_jax.trainer.settings.request import make_request
from crossover_jax.trainer.settings.stored import StoredSettings
from crossover_jax.trainer.tasks.variables import first_variables
from tests.trainer import line, photos
from tests.trainer.settings.resolving import resolve_for_hosts, settle


def reads_its_width(config):
    return dataclasses.replace(line.make_task(), mean_weight=config.model.options.width)


TASK = {"task": reads_its_width, "model.options.width": 1}
ONE_HOST = Cluster(Target("cpu"), "cpu", 1, 2, None)
FOUR_HOSTS = ONE_HOST._replace(num_hosts=4)
IMAGES = {"model": "mlp", "data": "pets"}
TEXT = {"model": "decoder", "data": "book.txt"}


@pytest.mark.parametrize(
    ("keys", "unread"),
    [
        (TASK | {"steps": 5}, {"epochs": 2, "sgd.momentum": 0.9}),
        (TASK, {"dataset.augment": True}),
        (TASK | {"num_workers": 1}, {"crossover.wire": "int8", "algorithm": "crossover"}),
        (IMAGES | {"gossip_adamw.b2": 0.5}, {"adamw.b2": 0.9, "dataset.held_out": 0.3, "model.base": "b"}),
        (TEXT, {"dataset.classes": "a,b", "model.revision": "v2"}),
    ],
)
@pytest.mark.finetuning
def test_exactly_the_settings_without_effect_are_named(keys, unread, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("CROSSOVER_JAX_CACHE", str(tmp_path / "cache"))
    for split in ("train", "val"):
        photos.write(tmp_path / "pets" / split, {"cat": 3, "dog": 3}, seed=len(split))
    (tmp_path / "book.txt").write_text(" ".join(map(str, range(2000))))
    config, task, _ = settle(load_config(**keys, **unread), FOUR_HOSTS)
    params = jax.eval_shape(partial(first_variables, task, 0)).params
    report_settings(config, task, params, num_steps=5)
    assert_named_without_effect(unread, capsys)


def assert_named_without_effect(unread, capsys):
    lines = [text for text in capsys.readouterr().out.splitlines() if "has no effect" in text]
    assert sorted(text.removeprefix("WARNING: ").partition("=")[0] for text in lines) == sorted(
        map(format_flag, unread)
    )


def report(config, num_steps=5):
    config, task, _ = settle(config, FOUR_HOSTS)
    report_settings(config, task, task.init(None), num_steps=num_steps)
    return config


@pytest.mark.parametrize(
    ("keys", "message", "remedy"),
    [
        ({"optimizer": "muon"}, "AdamW would train all of it", {"optimizer": "adamw"}),
        ({"algorithm": "outer"}, "every 16 steps, so never in this run of 5", {"outer.every": 5}),
        ({"adamw.weight_decay": 0.5}, "no matrix or filter", None),
        ({"dataset.alpha": 0.01}, "data are iid", {"dataset.partition": "dirichlet"}),
        ({"label_smoothing": 0.1}, "has not read it", None),
        ({"lora.rank": 2}, "has not read it", None),
        ({"model.options.widht": 3}, "has not read it", None),
    ],
    ids=range(7),
)
@pytest.mark.finetuning
def test_a_run_that_would_not_do_what_a_setting_asks_is_refused(keys, message, remedy):
    with pytest.raises(ValueError, match=message):
        report(load_config(**TASK | keys))
    if remedy:
        report(load_config(**TASK | keys | remedy))


def test_a_stored_or_repeated_run_is_refused_only_for_a_new_mistake(capsys):
    config = load_config(**TASK, label_smoothing=0.1)
    for earlier in ("stored", "repeated"):
        set_basis(config, **{"stored": {}, "repeated": None, earlier: {"label_smoothing": 0.1}})
        check_unread(config, None, {"model.options.width"})
        assert "WARNING: --config.label_smoothing=0.1 has no effect" in capsys.readouterr().out
    config.label_smoothing = 0.2
    with pytest.raises(ValueError, match="has not read it"):
        check_unread(config, None, {"model.options.width"})


def test_a_run_that_shares_its_flags_may_have_the_options_of_others(capsys):
    config = load_config(**TASK | {"model.options.depth": 3})
    set_basis(config, shares_flags=True)
    report(config)
    assert "WARNING: --config.model.options.depth=3 has no effect" in capsys.readouterr().out


def test_the_preset_s_unused_keys_are_named(capsys):
    report(load_config(**TASK, optimizer="sgd"))
    assert "not used of the config task: adamw.b2=0.999, adamw.weight_decay=0.01" in capsys.readouterr().out


def test_a_flag_of_another_command_is_named(capsys):
    read_command_line(training.TRAIN, ["--profile"])
    assert not capsys.readouterr().err
    read_command_line(training.PREFLIGHT, ["--profile"])
    assert capsys.readouterr().err == "WARNING: --profile has no effect: `preflight` does not read it.\n"


@pytest.mark.parametrize(
    ("keys", "stored"),
    [
        (IMAGES | {"optimizer": "gossip_adamw"}, {"gossip_adamw.b2": 0.99, "gossip_adamw.weight_decay": 5e-4}),
        (IMAGES | {"gossip_adamw.b2": 0.99}, {"gossip_adamw.b2": 0.999}),
        ({"config": "lm", "epochs": 5}, {"steps": 800}),
        ({"link": "1mbit", "crossover.wire": "int8"}, {"crossover.wire": "int4"}),
        ({"link": "1mbit", "algorithm": "sgp", "sgp.peers": 2}, {"algorithm": "outer", "sgp.peers": 1}),
    ],
    ids=range(5),
)
@pytest.mark.finetuning
def test_a_command_that_version_0_4_misread_resumes_by_its_stored_config_again_and_again(keys, stored, tmp_path):
    values = as_json(resolve_for_hosts(load_config(**keys))) | stored
    (path := tmp_path / "config.json").write_text(json.dumps(values))
    first = resolve_for_hosts(load_config(path), recorded=StoredSettings(values))
    second = resolve_for_hosts(load_config(path), recorded=StoredSettings(values, given_values(first)))
    assert as_json(first) == as_json(second) == values


def test_a_task_that_came_too_late_to_choose_the_config_is_named():
    assigned = load_config()
    assigned.task = line.__file__
    assert "hyperparameters of the config fashion_mnist" in "".join(_describe_choices(make_request(assigned)))
    assert list(_describe_choices(make_request(load_config(task=line.__file__)))) == []
    assert list(_describe_choices(make_request(load_config("fashion_mnist", task=line.__file__)))) == []


@pytest.mark.parametrize(
    ("keys", "is_noted"),
    [
        ({}, True),
        ({"algorithm": "sgp"}, True),
        ({"num_workers": 16}, False),
        ({"algorithm": "multi_gossip"}, False),
        ({"algorithm": "allreduce"}, False),
        ({"crossover.rounds": 3}, False),
    ],
    ids=str,
)
def test_many_workers_with_one_exchange_are_told_the_remedy(keys, is_noted, capsys):
    keys = {"num_workers": 32, "simulate": "yes", "optimizer": "sgd"} | keys
    config = resolve_for_hosts(load_config(task=line.make_task, **keys))
    task = tasks.make_task(config)
    report_settings(config, task, first_variables(task, 0).params, num_steps=10)
    assert ("--algorithm=multi_gossip makes three" in capsys.readouterr().out) == is_noted


def test_the_first_lines_name_the_run_and_say_if_it_does_not_gossip(capsys):
    announce_run(resolve_for_hosts(load_config()), ONE_HOST)
    assert capsys.readouterr().out == "run: resnet8 on fashion_mnist, by crossover with 8 workers\n"
    announce_run(resolve_for_hosts(load_config(task="mine.py"), hosts=1), ONE_HOST)
    assert "does not gossip. For gossip, run on several hosts, or pass --num_workers=2" in capsys.readouterr().out


@pytest.mark.parametrize("optimizer", [{}, {"optimizer": "muon"}], ids=str)
def test_another_algorithm_drops_the_preset_s_keys_in_silence(optimizer):
    assert "not used" not in "".join(
        _describe_choices(resolve_for_hosts(load_config("lm", algorithm="crossover_overlap", **optimizer)))
    )
