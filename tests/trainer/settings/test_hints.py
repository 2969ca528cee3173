"""A first guess gets the right hint, and a refused command leaves nothing behind."""

import pathlib

import pytest

from crossover_jax.trainer import load_config, processes
from crossover_jax.trainer.cli import train
from crossover_jax.trainer.settings.effects import _describe_choices
from tests.trainer.settings.resolving import parse_command, resolve_for_hosts


@pytest.mark.parametrize(
    ("flag", "hint"),
    [
        ("--learning-rate=1", "write --lr"),
        ("--config.lr=1", "write schedule.learning_rate, or the flag --lr"),
        ("--config.adamw.learning_rate=1", "write schedule.learning_rate, or the flag --lr"),
        ("--config.differences=True", "write --config.relative"),
        ("--max_steps=1", "write --steps"),
        ("-b", "write --batch_size, of all workers together"),
        ("--label-smoothing=0.1", "write --config.label_smoothing"),
        ("--batchsize=1", "did you mean --batch_size?"),
        ("--wrokdir=a", "did you mean --workdir?"),
        ("--output-dir=a", "write --workdir"),
        ("--resume", "a run in DIR is resumed"),
        ("--print_config", "--dry_run`, which prints the settings"),
        ("--data=cifar10", "write --dataset=cifar10."),
        ("--config.lion.b1=1", "write --config.optimizer_options.b1 for an optimizer without a group"),
        ("--config.sgd.alpha=1", "sgd has momentum, nesterov, weight_decay"),
        ("--algorithm=ring", "FILE:FUNCTION, got 'ring', did you mean 'd_psgd'?"),
    ],
)
def test_a_first_guess_gets_one_hint(flag, hint):
    with pytest.raises((SystemExit, ValueError)) as error:
        resolve_for_hosts(parse_command(flag))
    assert str(error.value).endswith(hint)


@pytest.mark.parametrize(
    ("keys", "is_noted"),
    [
        ({"optimizer": "muon"}, False),
        ({"optimizer": "adamw"}, True),
        ({"config": "lm", "optimizer": "lion"}, True),
        ({"config": "lm", "optimizer": "gossip_adamw"}, False),
        ({"optimizer": "sgd"}, False),
        ({"optimizer": "adam", "schedule.learning_rate": 0.1}, False),
    ],
    ids=str,
)
def test_a_learning_rate_that_is_meant_for_another_optimizer_is_named(keys, is_noted):
    assert ("is meant for" in "".join(_describe_choices(resolve_for_hosts(load_config(**keys))))) == is_noted


@pytest.mark.parametrize("workdir", [[], ["--workdir=new/run"], ["--workdir=photos"]], ids=str)
@pytest.mark.parametrize("mistake", ["--algorithm=crosover", "--task=missing.py", "--config.sgp.peers=2"])
def test_a_refused_command_leaves_no_folder_and_removes_none(mistake, workdir, monkeypatch):
    def leave(message):
        raise SystemExit(message)

    monkeypatch.setattr(processes, "leave", leave)
    before = set(pathlib.Path().iterdir())
    with pytest.raises(SystemExit, match=r"^error: "):
        train.main([mistake, *workdir])
    assert set(pathlib.Path().iterdir()) == before
    assert pathlib.Path("photos/cats/a.jpg").exists()
