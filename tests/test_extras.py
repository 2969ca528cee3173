"""Each extra suffices for what it offers, and a feature whose extra is missing says how to install it."""

import json
import os
import subprocess

import pytest

from crossover_jax.__main__ import TRAINER_COMMANDS
from crossover_jax.commands.extra import missing_trainer
from tests import extras
from tests.extras import ROOT
from tests.finetuning.images import resnets
from tests.released import inputs, make
from tests.released.archives import unpack_archive
from tests.trainer import photos
from tests.trainer.gcs import bucket, gcs  # noqa: F401  # fixtures
from tests.trainer.helpers import read_rows

PATHS = [path.relative_to(ROOT).with_suffix("") for path in sorted(ROOT.glob("crossover_jax/**/*.py"))]
MODULES = [".".join(path.parts).removesuffix(".__init__") for path in PATHS]
# The modules that need more than the library, or than the trainer. Only functions import the last.
NEED_TRAINER = tuple(
    f"crossover_jax.{name}" for name in ("trainer.", "islands.trainer", "islands.launch", "sweeps", "finetuning")
)
NEED_HUGGINGFACE = ("crossover_jax.finetuning.huggingface.sandbox",)
CHATS = "--model=base --data=chat.jsonl --lora=2"
SHORT = "--config.steps=2 --config.num_workers=2 --config.simulate=yes"


@pytest.fixture(scope="module")
def pythons(tmp_path_factory):
    """An interpreter for each choice of extras."""
    choices = ["", "islands", "trainer", "huggingface", "trainer,gcs"]
    return {x: extras.create_environment(x.split(","), tmp_path_factory.mktemp("environment")) for x in choices}


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONPATH", raising=False)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")


def run(python, *words):
    return subprocess.run([python, *map(os.fspath, words)], capture_output=True, text=True)


def run_commands(python, *commands):
    """The exit code and the output of each command."""
    done = run(python, "-P", ROOT / "tests" / "forked_commands.py", *commands)
    assert done.returncode == 0, done.stderr
    return dict(zip(commands, json.loads(done.stdout), strict=True))


def check_success(python, *commands):
    for command, (code, output) in run_commands(python, *commands).items():
        assert code == 0, f"{command}\n{output}"
        assert "No module named" not in output, f"{command}\n{output}"  # some parts of a run only warn


def check_refusals(python, advice_by_command):
    for command, (code, output) in run_commands(python, *advice_by_command).items():
        assert code in (1, 2), f"{command}\n{output}"
        assert "Traceback" not in output, f"{command}\n{output}"
        assert advice_by_command[command] in output.splitlines()[-1], f"{command}\n{output}"


# Imports


@pytest.mark.parametrize(
    ("extra", "left_out", "absent"),
    [("", NEED_TRAINER, "flax"), ("trainer", NEED_HUGGINGFACE, "jinja2"), ("huggingface", (), "gcsfs")],
    ids=["library", "trainer", "huggingface"],
)
def test_every_module_and_public_name_imports_with_its_extra_alone(extra, left_out, absent, pythons):
    lines = [f"import {module}" for module in MODULES if not module.startswith(left_out)]
    lines.append("from crossover_jax import *")
    if extra:
        lines.append("from crossover_jax.trainer import *")
    lines.append(f"import importlib.util; print(importlib.util.find_spec({absent!r}))")
    done = run(pythons[extra], "-c", "\n".join(lines))
    assert (done.returncode, done.stdout) == (0, "None\n"), done.stderr


# What is missing


def test_without_extras_the_commands_name_what_they_need(pythons):
    advice = {command.name: "pip install '.[trainer]'" for command in TRAINER_COMMANDS}
    advice["islands keys keys a b"] = "pip install '.[islands]'"
    advice["describe latin --workers=8 --plot=latin.png"] = "pip install matplotlib"
    check_refusals(pythons[""], advice)


def test_without_extras_train_py_and_the_trainer_s_functions_name_the_extra(pythons):
    done = run(pythons[""], ROOT / "experiments" / "train.py")
    assert (done.returncode, len(done.stderr.splitlines())) == (2, 1)
    assert "pip install '.[trainer]'" in done.stderr
    done = run(pythons[""], "-c", "from crossover_jax.trainer import Task, train")
    assert done.stderr.splitlines()[-1].startswith("ModuleNotFoundError: `trainer.train` needs the extra `trainer`")


def test_with_the_trainer_alone_other_features_name_their_extras(pythons):
    unpack_archive(make.HERE / "0.5-lora.tar.xz", ".")
    need_huggingface = [
        f"train {CHATS}",
        f"train {CHATS} --workdir=run",
        f"island {CHATS} --name=a --found --plain_text",
        f"inspect {CHATS}",
        f"preflight {CHATS} --platform=cpu",
        "train --config=lm --data=chat.jsonl",
        "train --model=microsoft/resnet-50 --data=photos",
        "train --model=resnet8 --data=hf://datasets/owner/name",
        "export run model",
        "generate exported --prompt=a",
    ]
    need_gcs = [
        "train --config=lm --workdir=gs://bucket/run",
        "train --model=resnet8 --data=gs://bucket/photos",
        "prepare fashion_mnist --data_dir=gs://bucket/data",
        "report gs://bucket/run",
        "export gs://bucket/run model",
    ]
    advice = dict.fromkeys(need_huggingface, "pip install '.[huggingface]'")
    advice |= dict.fromkeys(need_gcs, "pip install '.[trainer,gcs]'")
    advice["preflight --config=lm --topology=h100:1x8"] = "pip install 'crossover_jax[preflight-gpu]'"
    advice["preflight --config=lm --topology=v5e:2x2"] = "pip install 'crossover_jax[preflight]'"
    advice["train --config=lm --wandb=project"] = "pip install wandb"
    check_refusals(pythons["trainer"], advice)


def test_with_the_trainer_alone_other_functions_name_their_extras(pythons):
    program = """
from crossover_jax import trainer
config = trainer.load_config(model="decoder")
for function in (trainer.language_task, trainer.ray_trainer):
    try:
        function(config, **({"with_data": False} if function is trainer.language_task else {"scaling_config": None}))
    except ValueError as error:
        print(error)
"""
    done = run(pythons["trainer"], "-c", program)
    assert done.returncode == 0, done.stderr
    of_language, of_ray = done.stdout.splitlines()
    assert "pip install '.[huggingface]'" in of_language
    assert "pip install 'crossover_jax[ray]'" in of_ray


# Runs, for the imports inside functions. `from_wheel.py` has the README's commands.


def test_the_library_s_commands_run_without_extras(pythons):
    plan = "plan --params=25.6e6 --workers=8 --compute-ms=200 --link=1gbit"
    check_success(pythons[""], plan, "describe latin --workers=8", "launch-files launch", "train --help")


def test_the_extra_islands_makes_keys(pythons, tmp_path):
    check_success(pythons["islands"], "islands keys keys a b")
    assert any((tmp_path / "keys").rglob("a*"))


def test_the_trainer_alone_trains_on_photos_and_on_bytes(pythons, tmp_path):
    photos.write(tmp_path / "photos", {"cat": 8, "dog": 8})
    resnets.write(tmp_path / "pretrained", next(iter(resnets.CONFIGS)))
    inputs.write_notes(tmp_path / "notes.txt")
    images = "--model=mlp --data=photos --config.model.options.image_size=8"
    text = "--config=lm --config.dataset.data_dir=notes.txt --config.dataset.sequence=8"
    check_success(
        pythons["trainer"],
        "inspect --model=./pretrained --data=photos",
        f"train {images} {SHORT} --workdir=images",
        "export images model",
        "report images --out=report.pdf",
        f"preflight {text} --platform=cpu --config.num_workers=1 --config.model.options.num_layers=1",
    )
    assert read_rows(tmp_path / "images")[-1]["step"] == 2


def test_the_extra_huggingface_fine_tunes_exports_and_generates(pythons, tmp_path):
    inputs.write_model(tmp_path / "base", num_hidden_layers=1)
    inputs.write_chats(tmp_path / "chat.jsonl")
    check_success(
        pythons["huggingface"],
        f"train {CHATS} {SHORT} --workdir=run",
        "export run adapter",
        "generate adapter --prompt=a --max_new_tokens=2",
    )
    assert (tmp_path / "adapter" / "adapter_model.safetensors").exists()


def test_the_extra_gcs_keeps_a_run_in_a_bucket(pythons, bucket, tmp_path):  # noqa: F811
    inputs.WRITERS["slope.py"](tmp_path / "slope.py")
    check_success(pythons["trainer,gcs"], f"train --task=slope.py {SHORT} --workdir={bucket}")
    assert (bucket / "checkpoints" / "2" / "commit_success.txt").exists()


@pytest.mark.parametrize(
    ("jax", "flax", "is_refused"), [("0.12.2", "0.12.12", True), ("0.12.1", "0.12.12", False), ("0.13", "0.13", False)]
)
def test_a_jax_with_which_flax_cannot_be_imported_is_named(jax, flax, is_refused, monkeypatch):
    monkeypatch.setattr("importlib.metadata.version", {"jax": jax, "flax": flax}.get)
    monkeypatch.setattr("crossover_jax.commands.extra.PACKAGES", ())
    assert ("pip install 'jax<0.12.2'" in str(missing_trainer("train"))) == is_refused
