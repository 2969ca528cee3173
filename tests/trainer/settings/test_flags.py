"""Plain flags make the same configs as the keys that they stand for. Nothing is trained."""

import pathlib

import pytest
import yaml

from crossover_jax.commands import training
from crossover_jax.trainer.cli import train
from crossover_jax.trainer.cli.parsing import read_command_line
from crossover_jax.trainer.launch import shrinking
from crossover_jax.trainer.launch.job import Job
from crossover_jax.trainer.settings.origins import origins_text
from tests.trainer.settings.resolving import parse_command, parse_request


def record_settings(line):
    """Return all values with their origins, as a run stores them. @ abbreviates --config."""
    return origins_text(parse_request(*line.replace("@", "--config.").split()))


@pytest.mark.parametrize(
    ("short", "long"),
    [
        (
            "--algorithm crossover --model resnet18 --dataset cifar10 --num_workers 8 --batch_size 1024 --lr 0.1 "
            "--epochs 90 --seed 1",
            "--config=cifar10_resnet @algorithm=crossover @model.name=resnet18 @dataset.name=cifar10 @num_workers=8 "
            "@batch_size=1024 @schedule.learning_rate=0.1 @epochs=90 @seed=1",
        ),
        ("--steps=1e3 --data-dir=a-b --warmup=0", "@steps=1000 @dataset.data_dir=a-b @schedule.warmup=0"),
        ("--segments=4 --peers=2 --local-steps=3", "@crossover.segments=4 @crossover.peers=2 @crossover.local_steps=3"),
        ("--local_steps=30 --algorithm=diloco", "@algorithm=diloco @diloco.every=30"),
        ("--algorithm=my_algorithm.py --peers=2", "@algorithm=my_algorithm.py @algorithm_options.peers=2"),
        ("--weight_decay=0 --momentum=0.5 --micro_batches=2", "@sgd.weight_decay=0 @sgd.momentum=0.5 @micro_batches=2"),
        ("--config=my_config.yaml --weight_decay=0", "--config=my_config.yaml @adamw.weight_decay=0"),
        ("--optimizer=muon --momentum=0.5", "@optimizer=muon @muon.beta=0.5"),
        ("--optimizer=lion --weight_decay=0.5", "@optimizer=lion @optimizer_options.weight_decay=0.5"),
        ("--dataset=mnist", "@dataset.name=mnist"),
        ("--dataset=text", "--config=lm @dataset.name=text"),
        ("--dataset=cifar10 --config=imagenet", "--config=imagenet @dataset.name=cifar10"),
        ("--dataset=cifar10 --task=a.py", "@dataset.name=cifar10 @task=a.py"),
        ("@batch-size 64 --noconfig.eval-workers", "@batch_size=64 @eval_workers=False"),
        ("@model.options.stem-stride=1", "@model.options.stem_stride=1"),
        ("--lr=1 --lr=1e-2 @schedule.learning_rate=0.01", "@schedule.learning_rate=0.01"),
    ],
)
def test_a_plain_flag_gives_the_values_and_origins_of_its_key(short, long):
    assert record_settings(short) == record_settings(long)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--lr=1 @schedule.learning-rate=2", "--lr=1 and --config.schedule.learning_rate=2 disagree"),
        ("--data=photos --dataset=mnist", "--data=photos and --dataset=mnist disagree"),
        ("--optimizer=gossip_adamw --weight_decay=1 @adamw.weight_decay=2", "disagree"),
        (
            "--algorithm=sgp --segments=2",
            "--segments must be left out with --algorithm=sgp, which has --config.sgp.peers",
        ),
        ("--algorithm=crosover --segments=2", "did you mean 'crossover'"),
        ("--lr --seed=1", "--lr must have a value"),
    ],
)
def test_flags_that_do_not_fit_together_are_refused(line, message):
    with pytest.raises(SystemExit, match=message):
        record_settings(line)


def test_of_two_released_spellings_the_last_still_counts(capsys):
    assert parse_command("--config.model.name=resnet20", "--model=mlp").model.name == "mlp"
    assert "disagree about `model.name`" in capsys.readouterr().err


@pytest.mark.parametrize("start", ["@dataset.name=cifar10", "--dataset=cifar10"])
def test_a_stored_run_keeps_its_recipe(start):
    stored = record_settings(start)
    pathlib.Path("origins.json").write_text(stored)
    assert record_settings("--dataset=cifar10 --workdir=.") == stored


def test_a_change_is_allowed_by_the_name_of_its_flag():
    args = read_command_line(training.TRAIN, ["--allow_config_change=lr,weight-decay,model,data,clip-norm"]).args
    expected = ["schedule.learning_rate", "sgd.weight_decay", "model.name", "data", "clip_norm"]
    assert args.allow_config_change == expected


def test_the_launcher_adds_no_spelling_that_disagrees():
    job = Job(["--num-workers", "8", "--workdir=run"], processes=2, devices=4)
    assert (
        parse_command(*shrinking.resize_job(job, shrinking.read_shape(job)._replace(workers=4)).flags).num_workers == 4
    )


def test_a_dry_run_prints_only_yaml_and_makes_no_folder(capfd):
    with open("my_config.py", "a") as file:
        file.write("print('a config that talks')")
    pathlib.Path("texts").write_text("some words " * 20_000)
    train.main(["--config=my_config.py", "--lr=0.5", "--config.simulate=yes", "--dry-run"])
    assert yaml.safe_load(capfd.readouterr().out)["schedule.learning_rate"] == 0.5
    assert not pathlib.Path("runs").exists()
