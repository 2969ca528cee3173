"""Mistakes in a config, and how a command line becomes a config."""

import importlib
import os
import pathlib
import random
import subprocess
import sys

import pytest

from crossover_jax.commands import training
from crossover_jax.trainer import train
from crossover_jax.trainer.checkpoints import resume
from crossover_jax.trainer.cli.parsing import read_command_line
from crossover_jax.trainer.configs import default, lm
from crossover_jax.trainer.configs.config import begin_layer
from crossover_jax.trainer.settings import checks as settings
from crossover_jax.trainer.settings.checks import check_settings, drop_unread
from crossover_jax.trainer.settings.optimizer import with_optimizer
from crossover_jax.trainer.settings.request import make_request
from tests.trainer.helpers import override_config, read_rows, small_config
from tests.trainer.settings.resolving import parse_command as parsed
from tests.trainer.settings.resolving import parse_request

ROOT = pathlib.Path(__file__).parents[3]


@pytest.fixture
def config(data_dir):
    return small_config(data_dir)


# ---- keys that nothing reads ----


def test_a_key_of_what_was_not_chosen_is_an_error(config, tmp_path):
    with pytest.raises(
        ValueError,
        match=r"^`config\.crossover\.wire` must stay None where `config\.algorithm` is 'sgp', which does not read it, "
        r"got 'int8': leave it out, or pass --config\.algorithm=crossover\.$",
    ):
        train.train(override_config(config, algorithm="sgp", crossover__wire="int8"), tmp_path)
    assert read_rows(tmp_path) == []


def group_of(key):
    return key.rpartition(".")[0].rpartition(".")[2]


GROUPS = {name: choice for choice, names in settings.CHOICES.items() for name in names}  # group: key that chooses it
KEYS = {key: value for key, value in settings.flat_settings(default.get_config()).items() if group_of(key) in GROUPS}
OTHER_WORDS = {"crossover.pool": "balanced", "crossover.cut": "rows", "crossover.wire": "int8"}
OTHER_WORDS |= {"outer.mix": "average", "outer.wire": "int8", "des_loc.wire": "int8", "multi_gossip.wire": "int4"}
OTHER_WORDS |= {"gossip.topology": "torus", "gossip.wire": "int8", "diloco.wire": "int1", "muon.version": 3}
OTHER_WORDS |= {"allreduce.wire": "bfloat16", "crossover_overlap.wire": "int4", "diloco.offload": True}
OTHER_WORDS |= {"crossover_overlap.collective": "ppermute"}


def another(key):
    """A valid value for the key that is not its default."""
    value = KEYS[key]
    if key in OTHER_WORDS or value is None:
        return OTHER_WORDS.get(key, 3)
    return not value if isinstance(value, bool) else value + 2 if isinstance(value, int) else value / 2 + 0.125


@pytest.mark.parametrize("key", KEYS)
def test_a_key_may_change_where_its_group_is_chosen_and_nowhere_else(key, config):
    group, other = group_of(key), another(key)
    assert other != KEYS[key]
    choice = GROUPS[group]
    needs_overlap = key in ("crossover.ahead", "crossover.all_pairs")
    check_settings(override_config(config, **{choice: group, "crossover.during": needs_overlap, key: other}))
    name = random.Random(key).choice([name for name in settings.CHOICES[choice] if name != group])
    with pytest.raises(ValueError, match=rf"^`config\.{key}` must stay .* where `config\.{choice}` is '{name}'"):
        check_settings(override_config(config, **{choice: name, key: other}))


@pytest.mark.parametrize(
    ("key", "value"),
    [("dataset.sequence", 99), ("checkpoint.keep", 3), ("max_rollbacks", 5)],
)
def test_a_key_that_nothing_reads_is_an_error(key, value, config):
    with pytest.raises(ValueError, match=rf"^`config\.{key}` must stay .* here, got {value}: only .* would read it\.$"):
        check_settings(override_config(config, **{key: value}))


def test_an_optimizer_for_one_worker_s_gradients_is_refused_where_it_would_see_their_average(config):
    message = r"^`config\.optimizer` must be another, such as 'adamw', with --config\.algorithm=allreduce, .*got 'goss"
    with pytest.raises(ValueError, match=message):
        check_settings(override_config(config, algorithm="allreduce", optimizer="gossip_adamw"))
    check_settings(override_config(config, algorithm="local_sgd", optimizer="gossip_adamw"))


# ---- the command line ----


@pytest.mark.parametrize(
    "name", ["cifar10_resnet", "decoder", "decoder_1b", "fashion_mnist", "imagenet", "lm", "lm_1m"]
)
def test_a_shipped_config_has_a_name(name):
    expected = importlib.import_module(f"crossover_jax.trainer.configs.{name}").get_config().to_dict()
    for words in ([f"--config={name}"], ["--config", name], [f"--config={ROOT}/experiments/configs/{name}.py"]):
        _, config, config_name = read_command_line(training.TRAIN, words)
        assert (config.to_dict(), config_name) == (expected, name)


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("fashion_mnist", []),
        ("task", ["--task=mine.py"]),
        ("lm", ["--data=a.txt"]),
        ("lm", ["--config=lm"]),
        ("lm", ["--config=mine.yaml"]),
        ("finetune", ["--config=finetune:lora"]),
    ],
)
@pytest.mark.finetuning
def test_a_file_that_is_named_like_a_preset_is_not_executed(name, words, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    pathlib.Path("a.txt").write_text("Some text.")
    pathlib.Path("mine.yaml").write_text("base: lm")
    expected = read_command_line(training.TRAIN, words)[1].to_dict()
    pathlib.Path(name).write_text("raise SystemExit('executed')")
    assert read_command_line(training.TRAIN, words)[1].to_dict() == expected
    with pytest.raises(SystemExit, match="executed"):
        read_command_line(training.TRAIN, [f"--config=./{name}"])


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("--config.steps=1e3 --config.checkpoint.every 2.5e2", {"steps": 1000, "checkpoint.every": 250}),
        ("--config.model.options.width=1e1 --config.seed=0x10", {"model.options.width": 10, "seed": 16}),
        ("--config.crossover.during --noconfig.sgd.nesterov", {"crossover.during": True, "sgd.nesterov": False}),
        (
            "--config.crossover.during True --config.sgd.nesterov False",
            {"crossover.during": True, "sgd.nesterov": False},
        ),
        ("--config.steps=None --config.steps=3", {"steps": 3}),
        ("--config.seed=1 --config=lm --config.steps=None", {"seed": 1, "steps": None, "batch_size": 64}),
        (f"--config={ROOT}/experiments/configs/fashion_mnist_study.py:gap/crossover --config.steps=2", {"steps": 2}),
        (
            "--config=lm --config.dataset.name=mnist --config.model.name=mlp",
            {"dataset.data_dir": "data", "dataset.eval_split": "test", "dataset.sequence": 256},
        ),
        ("--config=imagenet --config.dataset.name=cifar10", {"dataset.eval_split": "test", "dataset.augment": True}),
    ],
)
def test_values_on_the_command_line(words, expected):
    config = drop_unread(parse_request(*words.split()))
    check_settings(config)
    assert {key: config[key] for key in expected} == expected
    assert [type(config[key]) for key in expected] == [type(value) for value in expected.values()]


@pytest.mark.parametrize(
    ("words", "options"),
    [
        ("--config.model.name=mlp", {}),
        ("--config.model.name=mlp --config.model.options.hidden=(32,)", {"hidden": (32,)}),
        ("--config.model.name=mlp --config.model.options={'hidden':(8,)}", {"hidden": (8,)}),
        ("--config.model.name=decoder --config.dataset.name=text --config.model.options.width=32", {"width": 32}),
        ("--config.model.name=resnet20", {"width": 16, "stem_stride": 2, "norm": "batch"}),
    ],
)
def test_another_model_keeps_the_config_s_options_only_if_it_takes_them_all(words, options):
    config = drop_unread(parse_request(*words.split()))
    check_settings(config)
    assert config.model.options.to_dict() == options


def test_a_flagfile_may_hold_the_config_and_its_keys(tmp_path):
    (tmp_path / "flags").write_text("--config=lm\n\n# --config=imagenet\n  --config.steps=None\n")
    config = parsed(f"--flagfile={tmp_path / 'flags'}")
    assert (config.dataset.name, config.steps) == ("text", None)


def test_none_on_the_command_line_is_what_the_config_calls_none(tmp_path):
    path = tmp_path / "own.py"
    path.write_text(
        "from experiments.configs import fashion_mnist\n\ndef get_config():\n    config = fashion_mnist.get_config()\n"
        "    config.crossover.in_flight = 2\n    return config\n"
    )
    arguments = [f"--config={path}", "--config.crossover.wire=int8", "--config.crossover.in_flight=None"]
    config = parsed(*arguments)
    assert (config.crossover.wire, config.crossover.in_flight) == ("int8", None)


@pytest.mark.parametrize(
    ("given", "left"),
    [
        ({"algorithm": "outer", "outer.overlap": True, "period": 16}, {"crossover.rounds": 1, "crossover.wire": None}),
        (
            {"optimizer": "gossip_adamw", "gossip_adamw.weight_decay": 0.1},
            {"adamw.weight_decay": 5e-4, "gossip_adamw.b2": 0.99},
        ),
        ({"checkpoint.every": None}, {"checkpoint.keep": default.get_config().checkpoint.keep}),
    ],
    ids=str,
)
def test_a_choice_on_the_command_line_leaves_the_keys_of_the_old_choice_behind(given, left):
    config = lm.get_config()
    config.checkpoint.every, config.checkpoint.keep = 100, 7
    before = settings.flat_settings(config)
    begin_layer(config)
    config.update_from_flattened_dict(given)
    config = with_optimizer(make_request(config), num_workers=1)
    check_settings(config)
    now = settings.flat_settings(config)
    assert {key: now[key] for key in left} == left
    unread = "crossover." if "algorithm" in given else "adamw." if "optimizer" in given else "checkpoint.keep"
    assert all(
        now[key] == value for key, value in before.items() if key not in given | left and not key.startswith(unread)
    )


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (
            ["--config.algorithm=outer", "--config.crossover.in_flight=2"],
            "`config.crossover.in_flight` must stay None where `config.algorithm` is 'outer'",
        ),
        (["--config.epochs=3", "--config.steps=None"], ""),
        (["--clip_norm=4"], "error: unrecognized arguments: --clip_norm=4; write --config.clip_norm\n"),
        (
            ["--config.learning_rate=0.1"],
            "error: unknown key in --config: learning_rate; write schedule.learning_rate, or the flag --lr\n",
        ),
        (
            ["--profile", "False"],
            "error: unrecognized arguments: False; write --flag=value, without spaces.\n",
        ),
    ],
)
def test_the_command_line_s_own_keys_that_nothing_reads_are_refused(words, message):
    try:
        check_settings(drop_unread(parse_request("--config=lm", *words)))
    except (SystemExit, ValueError) as error:
        told = f"{error}\n"
    else:
        told = ""
    assert message in told
    assert (told == "") == (message == "")


@pytest.mark.parametrize(
    ("argument", "message"),
    [
        (
            "config.algorithm=sgp",
            r"unrecognized arguments: config\.algorithm=sgp; write --flag=value, without spaces\.",
        ),
        ("--config.seed=None", r"`config\.seed` must have a value, got None\."),
        ("--config.optimizer.b1=0", r"unknown key in --config: optimizer\.b1"),
        ("--config.steps=2.5", r"`config\.steps` must be a whole number, got '2\.5'"),
        ("--config.steps", r"--config\.steps must have a value"),
        (
            "--config=fashion",
            r"--config must be a Python, .* file or one of cifar10_resnet, .*, task, got 'fashion'\. Did you",
        ),
        ("--config=default", r"--config must be a Python, .* file or one of "),
    ],
)
def test_a_key_without_a_value_or_below_a_name_is_one_line(argument, message, tmp_path):
    with pytest.raises(SystemExit, match=f"^error: {message}") as error:
        parsed(f"--workdir={tmp_path}", argument)
    assert "\n" not in error.value.code


@pytest.mark.parametrize(
    "way",
    [["-m", "experiments.train"], pytest.param(["experiments/train.py"], marks=pytest.mark.slow)],
    ids=" ".join,
)
def test_as_a_script_and_as_a_module_a_misspelt_key_is_one_line(way, tmp_path):
    """The script starts in another folder. It must import from its own folder, not from the current one."""
    script = [os.fspath(ROOT / way[0])] if len(way) == 1 else way
    done = subprocess.run(
        [sys.executable, *script, f"--workdir={tmp_path}", "--config.schedule.learnig_rate=1"],
        cwd=tmp_path if len(way) == 1 else ROOT,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 1
    assert done.stdout == ""
    assert [line for line in done.stderr.splitlines() if not line.startswith("loading JAX")] == [
        "error: unknown key in --config: schedule.learnig_rate; did you mean schedule.learning_rate?"
    ]


def test_a_key_that_is_younger_than_a_checkpoint_had_its_default_there(config):
    now = settings.as_json(config)
    was = {key: value for key, value in now.items() if key not in ("period", "clip_norm")}
    resume.check_config(was, now, resume.SAME)
    for key, value in (("period", 4), ("clip_norm", 1.0)):
        with pytest.raises(ValueError, match=f"in its checkpoint {key} is .*, not {value}"):
            resume.check_config(was, now | {key: value}, resume.SAME)
