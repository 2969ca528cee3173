"""A run's folder is enough to resume it, a dry run checks what the set-up checks, and a flag holds or is refused."""

import contextlib
import json
import os
import pathlib
import random
import shutil
import signal
import subprocess
import sys
import time
from unittest import mock

import jax
import numpy as np
import pytest

from crossover_jax import trainer
from crossover_jax.commands.exits import ExitAtOnce
from crossover_jax.trainer import checkpoints, train
from crossover_jax.trainer.checkpoints.resume import Resume
from crossover_jax.trainer.cli import train as command
from crossover_jax.trainer.configs.config import SIZES
from crossover_jax.trainer.configs.keys import keys_with
from crossover_jax.trainer.dry_run import describe_settings
from crossover_jax.trainer.launch import job
from crossover_jax.trainer.processes.preemption import Preemption, SetUpPreempted
from crossover_jax.trainer.run import as_command
from crossover_jax.trainer.settings.checks import as_json
from tests.trainer import line
from tests.trainer.settings.resolving import ROOT, parse_command, parse_request

FLAGS = "--task=line.py --num_workers=2 --batch_size=16 --lr=0.02 --steps=4 --segments=3 --config.checkpoint.every=2"


class Compiling(Exception):
    """The set-up has accepted the run."""


def run_command(words):
    command.main(words.split())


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


def test_the_workdir_alone_resumes_with_the_same_bits(stored, capsys):
    shutil.rmtree("run/checkpoints/4")
    run_command("--workdir=run")
    assert "resuming from its checkpoint of step 2" in capsys.readouterr().out
    assert "the trainer chose seed when" in try_command("--workdir=run --seed=1 --lr=1")
    found, expected = (checkpoints.read_metadata(folder / "run", 4) for folder in (pathlib.Path(), stored))
    assert (found["leaves"], found["config"]) == (expected["leaves"], expected["config"])


@pytest.mark.parametrize(
    ("edits", "said"),
    [
        ({}, r"--trust_code.*line\.py"),
        ({"task": "other.py"}, r"--trust_code.*other\.py"),
        ({"task": None, "optimizer": "other.py:make"}, r"--trust_code.*other\.py"),
        ({"base": "other.py"}, "`base`"),
    ],
)
@pytest.mark.parametrize("is_damaged", [False, True])
def test_the_code_of_a_stranger_is_not_imported(edits, said, is_damaged):
    for name in ("line.py", "other.py"):
        pathlib.Path(name).write_text("open('imported', 'w').close()")
    config = pathlib.Path("run/config.json")
    config.write_text(json.dumps(json.loads(config.read_text()) | edits))
    for record in pathlib.Path("run").glob("checkpoints/*/record/metadata") if is_damaged else ():
        record.write_text("{")
    with pytest.raises(SystemExit, match=said):
        run_command("--workdir=run")
    assert not pathlib.Path("imported").exists()


def test_a_repeated_command_turns_off_the_switch_that_it_leaves_out_and_the_workdir_alone_keeps_it():
    without = FLAGS.replace(" --config.checkpoint.every=2", "")
    for words, every in ((without, parse_command(*without.split()).checkpoint.every), ("", 2), ("--steps=6", 2)):
        assert parse_command("--workdir=run", *words.split()).checkpoint.every == every


SIZE_KEYS = {*SIZES, *keys_with(is_layout=True), "period"}
CHOICES = {
    "lr": ("schedule.learning_rate", [0.02, 0.5]),
    "batch_size": ("batch_size", [15, 32]),
    "num_workers": ("num_workers", [3, 4]),
    "steps": ("steps", [2, 6]),
    "seed": ("seed", [0, 1]),
    "algorithm": ("algorithm", ["allreduce", "diloco"]),
    "segments": ("crossover.segments", [3, 6]),
    "micro_batches": ("micro_batches", [2, 3]),
    "config.eval_batch_size": ("eval_batch_size", [7, 64]),
    "config.period": ("period", [2, 3]),
    "config.simulate": ("simulate", ["yes", "no"]),
    "config.inner.fsdp": ("inner.fsdp", [2, 5]),
    "config.inner.tensor": ("inner.tensor", [1, 2]),
}


def draw_flags(rng):
    """Yield commands with the values that they must give: each size in a new run, and then mixtures in any run."""
    new = "--workdir=new --config=file.yaml"
    # On a mesh, the check that the devices divide a batch would hide the later checks.
    draws = [
        (new, {"config.simulate": "yes", name: CHOICES[name][1][1]})
        for name in CHOICES
        if CHOICES[name][0] in SIZE_KEYS
    ]
    for _ in range(16):
        values = {name: rng.choice(CHOICES[name][1]) for name in rng.sample(sorted(CHOICES), rng.randint(0, 2))}
        allow = f" --allow_config_change={','.join(values).replace('config.', '')} --resume_workers=overlap"
        base = rng.choice(["--workdir=run", f"--workdir=run {FLAGS}", new])
        draws.append((base + allow * (bool(values) and rng.random() < 0.5), values))
    for base, values in draws:
        words = base + "".join(f" --{name}={value}" for name, value in values.items())
        yield {CHOICES[name][0]: value for name, value in values.items()}, words


def try_command(words):
    """Return the command's error, the config at which it began to compile, or None."""
    try:
        run_command(words)
    except SystemExit as refusal:
        return str(refusal)
    except Compiling as accepted:
        return accepted.args[0]


def test_a_dry_run_and_the_set_up_accept_the_same_flags_and_these_hold(monkeypatch):
    """The oracle is the real set-up until XLA would compile, and not a list of checks that the dry run shares."""
    assert SIZE_KEYS.issubset(key for key, _ in CHOICES.values())
    pathlib.Path("file.yaml").write_text("task: line.py\nsteps: 8\nbatch_size: 16\nnum_workers: 2\nseed: 5\n")

    def stop_before_compiling(config, task, workers):
        with mock.patch.object(jax.stages.Lowered, "compile", side_effect=Compiling(config)):
            train.set_up(config, task, workers)

    monkeypatch.setattr(train, "set_up_on_cores", stop_before_compiling)
    num_refused = 0
    for expected, words in draw_flags(random.Random(0)):
        dry, real = try_command(f"{words} --dry_run"), try_command(words)
        if isinstance(real, str):
            assert dry == real, words
            num_refused += 1
        else:
            assert dry is None, words
            assert {key: real[key] for key in expected} == expected, words
    assert 4 < num_refused < 20


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("--num_workers=8 --batch_size=256 --micro_batches=3 --model=mlp --data_dir=nowhere", "micro_batches"),
        ("--num_workers=8 --batch_size=20 --config.simulate=yes --model=mlp --data_dir=nowhere", "batch_size"),
        ("--config.model.options.bn_groups=3 --config.simulate=yes --data_dir=nowhere", "bn_groups"),
        ("--workdir=run --config.checkpoint.every=None", "checkpoint.every"),
        ("--workdir=run --task=wider.py --allow_config_change=task", "leaves"),
        ("--workdir=unsaved --task=line.py", "metrics.jsonl"),
    ],
)
def test_a_dry_run_refuses_sizes_without_the_data_and_what_the_folder_rules_out(words, said):
    pathlib.Path("wider.py").write_text(
        pathlib.Path("line.py").read_text().replace("zeros(24)}", "zeros(24), 'b': 0.0}")
    )
    shutil.copytree("run", "unsaved", ignore=shutil.ignore_patterns("checkpoints"))
    assert said in try_command(f"{words} --dry_run")


def preempt_during_set_up(words):
    sigterm = mock.patch.object(train, "settle_config", side_effect=lambda *_: signal.raise_signal(signal.SIGTERM))
    with sigterm, pytest.raises(ExitAtOnce, match="75"):
        run_command(words)


def settings_of(words):
    return as_json(parse_command(*words.split()))


def test_the_workdir_alone_resumes_a_run_that_was_preempted_before_its_first_checkpoint(stored, monkeypatch):
    preempt_during_set_up(f"{FLAGS} --workdir=early")
    assert not checkpoints.steps(pathlib.Path("early"))
    assert settings_of("--workdir=early")["task"] == "line.py"
    monkeypatch.chdir("run")
    assert "micro_batches" in try_command(
        "--workdir=../early --micro_batches=3 --config.simulate=yes"
    )  # which the folder must not keep
    run_command("--workdir=../early")
    found, expected = (checkpoints.read_metadata(run, 4) for run in (pathlib.Path("../early"), stored / "run"))
    assert (found["leaves"], found["config"]) == (expected["leaves"], expected["config"])


def test_a_bucket_has_the_command_before_the_run_promises_a_resume(bucket, monkeypatch):
    def say(text, **_):
        if "resumes it" in text:
            raise Compiling(json.loads((bucket / "origins.json").read_text())["keys"]["task"]["value"])

    monkeypatch.setattr(train.processes, "say", say)
    assert try_command(f"{FLAGS} --workdir={bucket}") == "line.py"
    assert parse_command(f"--workdir={bucket}").task == "line.py"


def test_flags_complete_a_run_without_checkpoints_unless_they_name_another_model_or_correct_it():
    preempt_during_set_up(f"{FLAGS} --workdir=early")
    assert {"task": "line.py", "steps": 9, "batch_size": 16}.items() <= settings_of("--workdir=early --steps=9").items()
    assert settings_of("--workdir=early --model=mlp") == settings_of("--workdir=new --model=mlp")
    os.mkdir("mistaken")
    assert "micro_batches" in try_command(f"{FLAGS} --workdir=mistaken --micro_batches=3 --config.simulate=yes")
    assert settings_of("--workdir=mistaken")["task"] == "line.py"
    assert settings_of(f"--workdir=mistaken {FLAGS}")["micro_batches"] != 3


@pytest.mark.parametrize("file", ["old/metrics.jsonl", "export/config.json", "run/checkpoints/x"])
def test_the_workdir_alone_starts_no_model_among_other_results(file):
    pathlib.Path(file).parent.mkdir(exist_ok=True)
    pathlib.Path(file).touch()
    with pytest.raises(SystemExit, match=r"`--workdir` (alone must name a run|must not be inside the checkpoints)"):
        parse_command(f"--workdir={os.path.dirname(file)}")


def test_a_host_that_cannot_see_the_run_says_so():
    os.mkdir("other_host")
    environment = os.environ | {"PYTHONPATH": str(ROOT), "JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "1"}
    options = {"env": environment, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    port = job.free_port()
    started = [
        subprocess.Popen(job.command(["--workdir=run"], port, 2, index), cwd=folder, **options)
        for index, folder in enumerate([".", "other_host"])
    ]
    try:
        outputs = [process.communicate(timeout=600)[0] for process in started]
    finally:
        for process in started:
            process.kill()
    assert all("cannot see the run that others see" in output for output in outputs), outputs
    assert not os.listdir("other_host")


def test_a_flag_of_epochs_beats_the_steps_of_a_file():
    assert parse_request("--config=run/config.json", "--epochs=2").steps is None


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
        for size in range(2, 400):
            value += 1e-6 * jnp.sort(jnp.sin(value[:, None] * jnp.arange(size))).sum(1)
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
    words.append("--steps=1000000")  # on a fast machine, the signal may come after set-up
    env = os.environ | {"PYTHONPATH": str(ROOT)}
    with subprocess.Popen(words, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        assert any(marker in text for text in process.stdout)
        time.sleep(delay)
        process.send_signal(number)
        output = process.stdout.read()
    assert process.returncode == {signal.SIGTERM: 75, signal.SIGINT: 130}[number], output
    # Beside a compilation, that crashes only now and then.
    assert "compiling" not in marker or "set up in" in output or "PYTHON SHUTS DOWN" not in output


@pytest.mark.parametrize(("number", "error"), [(signal.SIGINT, KeyboardInterrupt), (signal.SIGTERM, SetUpPreempted)])
def test_a_signal_ends_set_up_even_if_its_exception_is_swallowed(number, error):
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    swallowed = contextlib.suppress(KeyboardInterrupt)  # as in a callback of the garbage collector
    try:
        with pytest.raises(error), Preemption() as preemption, preemption.setting_up(), swallowed:
            signal.raise_signal(number)
    finally:
        signal.signal(signal.SIGINT, previous)


def test_python_does_not_shut_down_after_a_sigterm_that_a_library_has_wrapped():
    def import_library():
        try:
            signal.raise_signal(signal.SIGTERM)
        except KeyboardInterrupt as error:
            raise ImportError("initialization failed") from error

    with pytest.raises(ExitAtOnce, match="75"), as_command(), Preemption() as preemption, preemption.setting_up():
        import_library()
