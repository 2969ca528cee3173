"""Launch files are written out of the package, and the Dockerfile's commands make an environment that trains."""

import os
import re
import shlex
import shutil
import subprocess
import sys

import pytest

from crossover_jax.trainer.launch import files
from tests.cases import where_installed
from tests.from_wheel import copy_of_the_clone
from tests.trainer.helpers import read_rows
from tests.trainer.launchers import (
    ROOT,
    TINY,
    find_python,
    free_port,
    installer_settings,
    list_unpinned_packages,
    load_manifests,
    read_container_environment,
    write_script,
    write_wheel,
)

SCRIPTS = set(where_installed(["by_hand.sh", "islands.sbatch", "openmpi.sh", "slurm.sbatch", "spot.sh", "tpu_pod.sh"]))
MANIFESTS = set(where_installed(["indexed_job.yaml", "islands.yaml", "jobset.yaml", "jobset_tpu.yaml"]))


def test_all_files_are_written_and_the_scripts_are_executable(tmp_path):
    written = files.write(tmp_path / "new/folder", [])
    assert sorted(written) == sorted((tmp_path / "new/folder").iterdir())
    assert {path.name for path in written} == SCRIPTS | MANIFESTS | {"Dockerfile"}
    assert {path.name for path in written if path.stat().st_mode & 0o100} == SCRIPTS
    for name in SCRIPTS | MANIFESTS:  # their paths in a clone
        assert (tmp_path / "new/folder" / name).read_bytes() == (ROOT / "experiments/launch" / name).read_bytes()
    assert files.write(tmp_path / "new/folder") == written


def test_a_changed_file_is_kept_and_nothing_else_is_written(tmp_path):
    [script] = files.write(tmp_path, ["openmpi.sh"])
    script.write_text("mine")
    with pytest.raises(FileExistsError, match=r"openmpi\.sh"):
        files.write(tmp_path)
    assert list(tmp_path.iterdir()) == [script]
    assert files.write(tmp_path, ["Dockerfile"]) == [tmp_path / "Dockerfile"]
    assert script.read_text() == "mine"


def test_nothing_is_written_through_a_link(tmp_path):
    (tmp_path / "openmpi.sh").symlink_to(tmp_path / "elsewhere")
    with pytest.raises(FileExistsError, match=r"openmpi\.sh"):
        files.write(tmp_path, ["openmpi.sh"])
    assert not (tmp_path / "elsewhere").exists()


@pytest.mark.parametrize(
    ("directory", "names", "message"),
    [
        ("new", ["openmpi.sh", "slurm"], r"one of .*slurm\.sbatch.*, got 'slurm'"),
        ("new", ["../files.py"], "must be one of"),
        ("gs://bucket/launch", [], "a folder of this machine"),
        ("notes", [], "got the file notes"),
    ],
)
def test_a_mistake_writes_nothing(directory, names, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "notes").write_text("mine")
    with pytest.raises(ValueError, match=message):
        files.write(directory, names)
    assert os.listdir() == ["notes"]


# The Dockerfile, without Docker

DOCKERFILE = (files.TEMPLATES / "Dockerfile").read_text()


def build(context, root, env, **build_arguments):
    """Carries out the Dockerfile below `root`, with the commands of `env`. Returns the image's folder and variables.

    Raises `CalledProcessError` for a RUN that fails.
    """
    env = dict(env)
    arguments = {}
    folder = root
    for instruction, rest in re.findall(r"^([^#\s]+) (.*)$", DOCKERFILE.replace("\\\n", ""), re.MULTILINE):
        name, _, value = rest.partition("=")
        if instruction == "ARG":
            arguments[name] = build_arguments.get(name, value)
        elif instruction == "ENV":
            env[name] = value
        elif instruction == "WORKDIR":
            folder = root / rest.lstrip("/")
            folder.mkdir(parents=True)
        elif instruction == "COPY":
            pattern, target = rest.split()
            for path in context.glob(pattern):
                shutil.copy(path, folder / target)
        elif instruction == "RUN":
            subprocess.run(["sh", "-c", rest], cwd=folder, env=env | arguments, check=True)
        else:
            assert instruction in ("FROM", "CMD")
    return folder, env


@pytest.fixture
def build_with_a_stand_in(tmp_path):
    """Builds with a pip that only records its arguments, and returns them."""
    write_script(tmp_path / "bin/pip", f'#!/bin/sh\necho "$@" > {tmp_path}/asked\n')
    (tmp_path / "bin/python").symlink_to(sys.executable)

    def run(accelerator, *versions):
        for version in versions:
            write_wheel(tmp_path / f"crossover_jax-{version}-py3-none-any.whl")
        build(tmp_path, tmp_path, {"PATH": f"{tmp_path}/bin:/usr/bin:/bin"}, ACCELERATOR=accelerator)
        return (tmp_path / "asked").read_text().split()

    return run


@pytest.mark.parametrize("name", sorted(MANIFESTS))
def test_each_file_for_kubernetes_names_a_build_that_asks_for_the_jax_of_its_devices(name, build_with_a_stand_in):
    text = files.available()[name].read_text()
    [accelerator] = re.findall(r"IMAGE .*Dockerfile.*ACCELERATOR=(\w+)", text)
    expected = "jax[tpu]" if "google.com/tpu" in text else "jax[cuda12]"
    *_, package, jax = build_with_a_stand_in(accelerator, "0.3.0")
    assert jax == expected
    assert "[huggingface," in package


@pytest.mark.parametrize(
    ("accelerator", "versions", "message"),
    [("gpu", ["0.3.0"], "got 'gpu'"), ("cpu", ["0.3.0", "0.3.1"], "must have one wheel")],
)
def test_a_build_refuses_an_unknown_device_and_two_wheels(accelerator, versions, message, build_with_a_stand_in, capfd):
    with pytest.raises(subprocess.CalledProcessError):
        build_with_a_stand_in(accelerator, *versions)
    assert message in capfd.readouterr().err


@pytest.mark.tools
@pytest.mark.finetuning
def test_the_commands_for_cpus_make_an_environment_in_which_a_pods_command_trains(tmp_path, data_dir):
    """A new virtual environment stands in for the base image. Installs from the registry, which must be reachable."""
    context = tmp_path / "context"
    clone = copy_of_the_clone(tmp_path / "clone")
    subprocess.run([sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", "--wheel-dir", context, clone], check=True)
    [version] = re.findall(r"^FROM python:([\d.]+)-slim$", DOCKERFILE, re.MULTILINE)
    subprocess.run([find_python(version), "-m", "venv", tmp_path / "base"], check=True)
    env = installer_settings(os.environ) | {"PATH": f"{tmp_path}/base/bin:/usr/bin:/bin", "HOME": str(tmp_path)}
    folder, env = build(context, tmp_path, env)

    def run(*command, **variables):
        done = subprocess.run(command, cwd=folder, env=env | variables, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr

    run("crossover-jax", "launch-files", "launch")
    assert sorted(os.listdir(folder / "launch")) == list(files.available())
    run("python", "-c", "import cryptography, gcsfs")  # for keys and buckets
    assert list_unpinned_packages(tmp_path / "base/bin/python") == []

    (tmp_path / "shared").mkdir()
    (tmp_path / "shared/data").symlink_to(data_dir)
    [job] = load_manifests("jobset.yaml")[-1]["spec"]["replicatedJobs"]
    [container] = job["template"]["spec"]["template"]["spec"]["containers"]
    pod = read_container_environment(container) | {
        "NUM_PROCESSES": "1",
        "JOB_COMPLETION_INDEX": "0",
        "BATCH_SIZE": "64",
    }
    pod |= {"SHARED": str(tmp_path / "shared"), "JAX_COMPILATION_CACHE_DIR": str(tmp_path / "shared/jax-cache")}
    [script] = container["args"]
    script = script.replace("crossover-host-0-0.crossover:8476", f"127.0.0.1:{free_port()}").strip()
    run(*container["command"], f"{script} {shlex.join(TINY)} --config.steps=3", **pod)
    assert read_rows(tmp_path / "shared/runs/a-run")[-1]["step"] == 3

    (folder / "notes.jsonl").write_text("".join(f'{{"text": "Note {number}."}}\n' for number in range(400)))
    flags = "--model=decoder --data=notes.jsonl --config.dataset.sequence=16 --config.steps=2 --workdir=text"
    run(*container["command"], script, **pod | {"FLAGS": flags, "BATCH_SIZE": ""})
    assert read_rows(folder / "text")[-1]["step"] == 2
