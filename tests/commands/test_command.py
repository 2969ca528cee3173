"""The command `crossover-jax`: its help, its spellings, its paths, and what it says without the extra."""

import os
import pathlib
import shlex
import subprocess
import sys

import pytest

import crossover_jax as cj
from crossover_jax.__main__ import COMMANDS, TRAINER_COMMANDS, main
from crossover_jax.commands import doctor, extra, tools, training
from crossover_jax.commands.declaration import path
from crossover_jax.commands.parser import parse

ROOT = pathlib.Path(__file__).resolve().parents[2]


def name_of(command):
    return command.name


def python(code, *words, **environment):
    environment = os.environ | {"PYTHONPATH": str(ROOT)} | environment
    return subprocess.run([sys.executable, "-c", code, *words], env=environment, capture_output=True, text=True)


def help_of(capsys, *words):
    with pytest.raises(SystemExit) as ended:
        sys.exit(main(words))
    assert ended.value.code == 0
    return capsys.readouterr().out


@pytest.mark.parametrize("name", ["", *map(name_of, COMMANDS)])
def test_help_is_one_screen_with_an_example(name, capsys):
    lines = help_of(capsys, *name.split(), "--help").splitlines()
    assert len(lines) <= (40 if name == "train" else 33)
    assert max(map(len, lines)) <= 100
    assert lines[0].startswith(f"usage: crossover-jax {name}")
    assert lines[-1].startswith(f"  crossover-jax {name}")


@pytest.mark.parametrize("command", COMMANDS, ids=name_of)
def test_help_names_every_flag_and_full_help_explains_it(command, capsys):
    short = help_of(capsys, *command.name.split(), "-h")
    full = " ".join(help_of(capsys, *command.name.split(), "--helpfull").split())
    for flag in command.flags:
        assert (flag.metavar if flag.is_positional else flag.name) in short
        assert flag.help in full


def test_the_help_of_train_says_what_is_fetched_and_how_to_refuse(capsys):
    text = " ".join(help_of(capsys, "train", "--help").split())
    assert "apt-get download" in text
    assert "CROSSOVER_JAX_OFFLINE=1" in text


def test_no_help_imports_the_trainer_or_anything_of_its_extra():
    code = """
import contextlib, sys
import crossover_jax
before = set(sys.modules)  # optax imports absl's logging
assert not [name for name in before if name.startswith(("crossover_jax.trainer", "flax", "absl.app"))]
from crossover_jax.__main__ import COMMANDS, main
for name in ["", *(command.name for command in COMMANDS)]:
    with contextlib.suppress(SystemExit):
        main([*name.split(), "--help"])
print(*set(sys.modules) - before, file=sys.stderr)
"""
    done = python(code)
    assert done.returncode == 0, done.stderr
    imported = done.stderr.split()
    assert "crossover_jax.commands.training" in imported
    assert not [name for name in imported if name.startswith("crossover_jax.trainer")]
    assert {name.partition(".")[0] for name in imported} & {"absl", *extra.PACKAGES} == set()


def test_the_version(capsys):
    assert main(["--version"]) == 0
    assert capsys.readouterr().out == f"crossover-jax {cj.__version__}\n"


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["trian"], "error: 'trian' is not a command; did you mean 'train'?"),
        (["--steps=3"], "error: '--steps=3' is not a command; `crossover-jax --help` lists them."),
        (["doctor", "--fast"], "error: unrecognized arguments: --fast; --help tells more."),
        (["doctor", "--worker=2"], "error: unrecognized arguments: --worker=2; did you mean --workers?"),
        (
            ["doctor", "--distributed=ja"],
            "error: argument --distributed: must be True or False, got 'ja'; --help tells more.",
        ),
        (["launch-files"], "error: the following arguments are required: DIR; --help tells more."),
    ],
)
def test_a_mistake_is_one_line(words, said, capsys):
    with pytest.raises(SystemExit) as ended:
        main(words)
    assert ended.value.code == 2
    assert capsys.readouterr().err == f"{said}\n"


@pytest.mark.parametrize("command", TRAINER_COMMANDS, ids=name_of)
def test_without_the_extra_one_sentence_says_what_to_install(command, capsys, monkeypatch):
    monkeypatch.setitem(sys.modules, "flax", None)
    assert main([command.name]) == 2
    (said,) = capsys.readouterr().err.splitlines()
    assert said.startswith(
        f"`{command.name}` needs the extra `trainer` (flax is missing): run `pip install '.[trainer]'`"
    )


def test_a_package_that_is_there_but_broken_shows_its_own_error(tmp_path):
    (tmp_path / "ml_collections.py").write_text("import a_package_that_it_forgot\n")
    code = "import sys; from crossover_jax.__main__ import main; sys.exit(main())"
    done = python(code, "preflight", PYTHONPATH=f"{tmp_path}{os.pathsep}{ROOT}")
    assert done.stderr.splitlines()[-1] == "ModuleNotFoundError: No module named 'a_package_that_it_forgot'"


@pytest.mark.parametrize("command", COMMANDS, ids=name_of)
def test_examples_parse_and_every_flag_has_both_spellings(command):
    for example in command.examples:
        parse(command, shlex.split(example.removesuffix(" &")))
    for flag in command.flags:
        if flag.is_positional or flag == training.CONFIG_KEY._replace(help=flag.help):
            continue
        value = flag.choices[-1] if flag.choices else "7"
        for mark in "-_":
            name = "--" + flag.name[2:].replace("-", mark).replace("_", mark)
            word = name if flag.type is bool else f"{name}={value}"
            own, separator, passed_on = command.examples[0].removesuffix(" &").partition(" -- ")
            args = parse(command, [*shlex.split(own), word, *separator.split(), *passed_on.split()])
            if flag.keys:
                assert args.overrides[-1] == (flag.name, value)
                continue
            parsed = getattr(args, flag.name[2:].replace("-", "_"))
            assert (parsed[-1] if flag.nargs or flag.is_repeated else parsed) == flag.type(value)


def test_a_switch_leaves_the_next_word_to_others():
    assert parse(tools.EXPORT, ["--merge", "run", "out"]).workdir == "run"
    assert parse(tools.LAUNCH, ["--shrink", "--", "--shrink"]).train_flags == ["--shrink"]


@pytest.mark.parametrize("verbosity", [[], ["--verbosity=1"]], ids=["default", "verbose"])
def test_a_mistake_in_a_config_ends_with_1_and_shows_its_traceback_if_asked(verbosity, tmp_path):
    (tmp_path / "own.py").write_text("def get_config():\n    return 1 / 0\n")
    done = python(
        "from crossover_jax.__main__ import run; run()", "preflight", f"--config={tmp_path}/own.py", *verbosity
    )
    *before, said = done.stderr.splitlines()
    assert (done.returncode, "ZeroDivisionError" in said) == (1, True)
    assert "    return 1 / 0" in before if verbosity else not before
    assert "before flag parsing" not in done.stderr


def test_the_choices_in_the_help_are_those_of_the_trainer():
    from crossover_jax.trainer.checkpoints.resume import MATRICES
    from crossover_jax.trainer.data.builders import BUILDERS
    from crossover_jax.trainer.data.corpora import CORPORA

    assert set(training.RESUME_WORKERS.choices) == set(MATRICES)
    assert set(tools.DATA) == {*BUILDERS, *CORPORA}


def test_every_argument_that_names_a_file_is_a_path():
    for command in COMMANDS:
        for flag in command.flags:
            if flag.metavar in ("DIR", "FILE", "WORKDIR", "OUT", "ROSTER"):
                assert flag.type is path, (command.name, flag.name)


def test_files_are_written_below_the_home_and_into_folders_that_are_missing(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(doctor, "examine", lambda *args: None)
    assert main(["describe", "ring", "--workers=4", "--plot=~/a/b/ring.svg"]) == 0
    assert main(["doctor", "--out=~/c/d/doctor.json"]) == 0
    for name in ("a/b/ring.svg", "c/d/doctor.json"):
        assert (tmp_path / name).stat().st_size > 0
    assert not (tmp_path / "~").exists()


def test_a_file_that_cannot_be_written_is_refused_before_the_work(tmp_path, monkeypatch, capsys):
    monkeypatch.delattr(doctor, "examine")
    (tmp_path / "file").touch()
    assert main(["doctor", f"--out={tmp_path}"]) == 2
    assert capsys.readouterr().err == f"`--out` must name a file, got the folder {tmp_path}.\n"
    assert main(["doctor", f"--out={tmp_path}/file/x.json"]) == 2
    assert capsys.readouterr().err.startswith("`--out` must be in a folder that can be made")


def test_launch_files_are_written_and_named(tmp_path, capsys):
    assert main(["launch-files", str(tmp_path / "new"), "tpu_pod.sh"]) == 0
    assert capsys.readouterr().out == f"{tmp_path}/new/tpu_pod.sh\n"
    assert [file.name for file in (tmp_path / "new").iterdir()] == ["tpu_pod.sh"]
    assert main(["launch_files", str(tmp_path / "new"), "nonsense"]) == 2
    assert capsys.readouterr().err.endswith("got 'nonsense'.\n")


def test_windows_is_told_to_use_wsl(monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "fcntl", None)
    assert main(["train"]) == 2
    assert "needs Linux, macOS or WSL" in capsys.readouterr().err


def test_a_failed_command_ends_although_a_thread_is_left():
    code = """
import threading
from crossover_jax import __main__ as entry
entry.EXIT_GRACE_SECONDS = 0.5
threading.Thread(target=threading.Event().wait).start()
entry.run()
"""
    done = python(code, "nonsense")
    assert done.returncode == 2
    assert "is not a command" in done.stderr
