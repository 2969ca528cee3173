"""A run's folder is enough to resume it, a dry run checks what the set-up checks, and a flag holds or is refused."""

import json
import os
import pathlib
import random
import shutil
import signal
import subprocess
import sys
import time

import jax
import numpy as np
import pytest

from crossover_jax import trainer
from crossover_jax.trainer import checkpoints, train
from crossover_jax.trainer.checkpoints.resume import Resume
from crossover_jax.trainer.cli import flags
from crossover_jax.trainer.cli import train as command
from crossover_jax.trainer.dry_run import describe_settings
from crossover_jax.trainer.settings import link
from tests.trainer import line
from tests.trainer.settings.resolving import ROOT, parse_command

FLAGS = "--task=line.py --num_workers=2 --batch_size=16 --lr=0.02 --steps=4 --segments=3 --config.checkpoint.every=2"


class Compiling(Exception):
    """The set-up has accepted the run."""


def run_command(words):
    flags.flags.FLAGS.unparse_flags()
    parse_command(*words.split())
    command.main([])


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    folder = tmp_path_factory.mktemp("stored")
    shutil.copy(line.__file__, folder / "line.py")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        trainer.train(parse_command(*FLAGS.split()), "run")
    return folder


@pytest.fixture(autouse=True)
def _beside_a_copy(stored, tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(stored, tmp_path / "copy"))
    yield
    flags.flags.FLAGS.unparse_flags()


def test_the_workdir_alone_resumes_with_the_same_bits_and_names_the_code(stored, capsys):
    shutil.rmtree("run/checkpoints/4")
    run_command("--workdir=run")
    assert "importing line.py, the Python code of the run's task" in capsys.readouterr().out
    found, expected = (checkpoints.read_metadata(folder / "run", 4) for folder in (pathlib.Path(), stored))
    assert (found["leaves"], found["config"]) == (expected["leaves"], expected["config"])


@pytest.mark.parametrize(
    ("edits", "said"),
    [
        ({}, r"--no_user_code.*line\.py"),
        ({"task": "other.py"}, r"--no_user_code.*other\.py"),
        ({"task": None, "optimizer": "other.py:make"}, r"--no_user_code.*other\.py"),
        ({"base": "other.py"}, "`base`"),
    ],
)
@pytest.mark.parametrize("is_damaged", [False, True])
def test_the_code_of_a_stranger_is_not_imported_if_that_is_forbidden(edits, said, is_damaged):
    for name in ("line.py", "other.py"):
        pathlib.Path(name).write_text("open('imported', 'w').close()")
    config = pathlib.Path("run/config.json")
    config.write_text(json.dumps(json.loads(config.read_text()) | edits))
    for record in pathlib.Path("run").glob("checkpoints/*/record/metadata") if is_damaged else ():
        record.write_text("{")
    with pytest.raises(SystemExit, match=said):
        run_command("--workdir=run --no_user_code")
    assert not pathlib.Path("imported").exists()


def test_a_repeated_command_turns_off_the_switch_that_it_leaves_out_and_the_workdir_alone_keeps_it():
    without = FLAGS.replace(" --config.checkpoint.every=2", "")
    for words, every in ((without, parse_command(*without.split()).checkpoint.every), ("", 2), ("--steps=6", 2)):
        flags.flags.FLAGS.unparse_flags()
        assert parse_command("--workdir=run", *words.split()).checkpoint.every == every


def draw_flags(rng):
    """Return some flags with the values that they must give, and the words of a command."""
    choices = {
        "lr": ("schedule.learning_rate", [0.02, 0.5]),
        "batch_size": ("batch_size", [16, 15, 32]),
        "num_workers": ("num_workers", [2, 4]),
        "steps": ("steps", [2, 4, 6]),
        "seed": ("seed", [0, 1]),
        "algorithm": ("algorithm", ["crossover", "allreduce", "diloco"]),
        "segments": ("crossover.segments", [3, 6]),
        "micro_batches": ("micro_batches", [1, 3]),
    }
    names = rng.sample(sorted(choices), rng.randint(0, 2))
    values = {name: rng.choice(choices[name][1]) for name in names}
    base = rng.choice(["--workdir=run", f"--workdir=run {FLAGS}", "--workdir=new --config=file.yaml"])
    allow = f" --allow_config_change={','.join(names)} --resume_workers=overlap" * (bool(names) and rng.random() < 0.5)
    words = base + "".join(f" --{name}={value}" for name, value in values.items()) + allow
    return {choices[name][0]: value for name, value in values.items()}, words


def test_a_dry_run_and_the_set_up_accept_the_same_flags_and_these_hold(monkeypatch):
    pathlib.Path("file.yaml").write_text("task: line.py\nsteps: 8\nbatch_size: 16\nnum_workers: 2\nseed: 5\n")

    def stop_before_compiling(config, task, workers):
        train.check_job(config, task, workers)
        raise Compiling(config)

    def try_command(words):
        try:
            run_command(words)
        except SystemExit as refusal:
            return str(refusal)
        except Compiling as accepted:
            return accepted.args[0]

    monkeypatch.setattr(train, "set_up_on_cores", stop_before_compiling)
    rng, num_refused = random.Random(0), 0
    for _ in range(24):
        expected, words = draw_flags(rng)
        dry, real = try_command(f"{words} --dry_run"), try_command(words)
        if isinstance(real, str):
            assert dry == real, words
            num_refused += 1
        else:
            assert dry is None, words
            assert {key: real[key] for key in expected} == expected, words
    assert 4 < num_refused < 20


def test_a_flag_of_epochs_beats_the_steps_of_a_file():
    assert parse_command("--config=run/config.json", "--epochs=2").steps is None


def test_local_steps_that_the_link_would_drop_are_refused(monkeypatch):
    monkeypatch.setattr(link, "measure", lambda *_: (1_000_000, 1.0))
    with pytest.raises(SystemExit, match=r"--local_steps.*got 4.*diloco"):
        run_command(
            "--task=line.py --optimizer=adamw --num_workers=2 --steps=2000 --link=1mbit --local_steps=4 --dry_run"
        )


@pytest.mark.parametrize(("chosen", "peers"), [({}, 3), ({"crossover_overlap.peers": 1}, 1)])
def test_a_run_that_grows_takes_the_peers_of_a_new_one_unless_they_were_chosen(chosen, peers):
    keys = {"task": "line.py", "algorithm": "crossover_overlap", "steps": 1, "batch_size": 16, **chosen}
    trainer.train(trainer.load_config(num_workers=2, **keys), "grows")
    text = describe_settings(trainer.load_config(num_workers=16, **keys), "grows", resume=Resume("overlap"))
    assert f"crossover_overlap.peers: {peers} " in text


def test_a_dry_run_of_the_papers_config_needs_no_data_and_says_so(capsys):
    run_command(f"--config={ROOT}/experiments/configs/imagenet_resnet50_hierarchical.py --model=resnet8 --dry_run")
    printed = capsys.readouterr()
    assert "not checked without the data" in printed.err
    assert 'algorithm: "crossover_paper"' in printed.out


def test_the_papers_config_takes_a_task():
    config = parse_command(f"--config={ROOT}/experiments/configs/imagenet_resnet50_crossover.py", "--task=line.py")
    assert len(train.tasks.make_task(config).train_data) == 256


def test_a_parameter_without_elements_is_saved_resumed_and_exported():
    def make_task():
        task = line.make_task()
        return trainer.Task(**vars(task) | {"init": lambda key: task.init(key) | {"empty": np.zeros((16, 0), "f")}})

    keys = {"task": make_task, "num_workers": 2, "batch_size": 16, "checkpoint.every": 2, "steps": 4}
    whole, _ = trainer.train(trainer.load_config(**keys), "empty")
    shutil.rmtree("empty/checkpoints/4")
    resumed, _ = trainer.train(trainer.load_config(**keys), "empty")
    jax.tree.map(np.testing.assert_array_equal, resumed.params, whole.params)
    figures = trainer.export("empty", "model", task=make_task)
    last = json.loads(pathlib.Path("empty/metrics.jsonl").read_text().splitlines()[-1])
    assert figures.loss == pytest.approx(last["eval/mean/loss"], rel=1e-4)


SLOW_TO_COMPILE = """
import atexit
import jax.numpy as jnp
import line

atexit.register(print, "PYTHON SHUTS DOWN")

def make_task():
    task = line.make_task()
    def loss(variables, batch, **kwargs):
        value = task.loss(variables, batch, **kwargs)
        for size in range(2, 200):
            value += jnp.sort(jnp.sin(value[:, None] * jnp.arange(size))).sum(1)
        return value
    return type(task)(**vars(task) | {"loss": loss})
"""


def draw_signals():
    rng = random.Random(0)
    yield pytest.param(signal.SIGTERM, "compiling the training step", 3.0, id="while compiling")
    for i in range(20):
        marker = rng.choice(["this run is in", "layout:", "compiling the training step"])
        number = rng.choice([signal.SIGTERM, signal.SIGTERM, signal.SIGINT])
        yield pytest.param(number, marker, rng.uniform(0, 4), id=str(i), marks=pytest.mark.slow)


@pytest.mark.full_compilation
@pytest.mark.parametrize(("number", "marker", "delay"), list(draw_signals()))
def test_a_signal_during_set_up_gives_the_documented_code(number, marker, delay):
    pathlib.Path("slow.py").write_text(SLOW_TO_COMPILE)
    program = "import signal, crossover_jax.__main__ as main; signal.signal(2, signal.default_int_handler); main.run()"
    words = [sys.executable, "-uc", program, "train", "--task=slow.py", "--num_workers=1", "--workdir=slow"]
    env = os.environ | {"PYTHONPATH": str(ROOT)}
    with subprocess.Popen(words, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        assert any(marker in text for text in process.stdout)
        time.sleep(delay)
        process.send_signal(number)
        output = process.stdout.read()
    assert process.returncode == {signal.SIGTERM: 75, signal.SIGINT: 130}[number], output
    # Beside a compilation, that crashes only now and then.
    assert "compiling" not in marker or "PYTHON SHUTS DOWN" not in output
