"""tpu_pod.sh against a stand-in for gcloud, which executes its commands in an empty home folder for each host."""

import contextlib
import os
import re
import signal
import subprocess
import zipfile

import pytest

from tests.from_wheel import copy_of_the_clone
from tests.trainer.launchers import (
    ROOT,
    TINY,
    Pod,
    find_python,
    free_port,
    installer_settings,
    list_unpinned_packages,
    wait_for,
    write_script,
    write_wheel,
)

# Stands in for `python -m crossover_jax train`. $TODO tells each host what to do.
TRAINER = """#!/bin/bash
printf '%s\\n' "$PWD" "$@" > ~/started
env > ~/variables
for argument; do [[ "$argument" != --workdir=* ]] || workdir="${argument#*=}"; done
if [ "$TODO" = fail ]; then echo "error: no data on this host"; exit 1; fi
trap 'sleep 0.5; touch ~/saved; exit 75' TERM
if [ "$TODO" = train ]; then
  mkdir -p "$workdir/logs"
  echo "I am process $PROCESS" > "$workdir/logs/process-$PROCESS.log"
  until [ "$(ls "$workdir/logs" | wc -l)" = 2 ]; do sleep 0.05; done
  [ "$PROCESS" != 0 ] || echo "2 processes, 8 devices, set up in 1 s; training 5 steps"
fi
for _ in $(seq 6000); do sleep 0.1; done
"""


@pytest.fixture
def make_pod(tmp_path):
    """Creates a pod. Processes that a test leaves on its hosts are ended."""
    folder = tmp_path / "pod"

    def make(hosts, **variables):
        pod = Pod(folder, hosts, **variables)
        pod("create")
        return pod

    yield make
    for path in folder.glob("home-*/crossover/pid"):
        if not path.with_name("code").exists():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(path.read_text()), signal.SIGKILL)


@pytest.fixture
def pod_that(make_pod, tmp_path):
    """A pod of two hosts with the trainer's stand-in. Process 0 is on worker 1."""
    python = write_script(tmp_path / ".venv/bin/python", TRAINER)

    def make(first, second):
        hosts = [{"TODO": first, "PROCESS": "1"}, {"TODO": second, "PROCESS": "0"}]
        return make_pod(hosts, PYTHON=str(python), SHARED=str(tmp_path / "a shared folder"))

    return make


@pytest.mark.parametrize("slices", [1, 2])
@pytest.mark.parametrize("more", [[], ["--spot", "--autocheckpoint-enabled"], ["--reserved", "--network=a b"]])
def test_create_asks_for_a_node_for_each_slice_and_passes_on_what_follows(slices, more, tmp_path):
    pod = Pod(tmp_path, [{}] * slices, SLICES=str(slices))
    pod("create", *more)
    [args] = pod.asked()
    assert ("--node-id=n" in args) == (slices == 1)
    assert ("--node-count=2" in args) == (slices == 2)
    assert args[len(args) - len(more) :] == more


def test_setup_waits_for_the_slices_and_installs_the_wheel_with_jax_for_tpus(make_pod):
    pod = make_pod([{}, {}])
    for worker in (0, 1):
        write_script(pod.home(worker) / "crossover/uv/bin/uv", '#!/bin/sh\nprintf "%s\\n" "$@" >> ~/asked\n')
    (pod.folder / "crossover_jax-0.3.0-py3-none-any.whl").write_text("a wheel")
    pod("setup", "crossover_jax-0.3.0-py3-none-any.whl", "wandb")
    assert [args[3] for args in pod.asked()][:5] == ["create", "describe", "describe", "describe", "ssh"]
    for worker in (0, 1):
        wheel = pod.home(worker) / "crossover_jax-0.3.0-py3-none-any.whl"
        assert wheel.read_text() == "a wheel"
        asked = (pod.home(worker) / "asked").read_text().splitlines()
        assert asked[-3:] == [f"crossover_jax[huggingface,gcs] @ file://{wheel}", "jax[tpu]", "wandb"]


@pytest.mark.parametrize(
    ("arguments", "variables", "released"),
    [([], {}, []), (["wandb", "Optax>=0.2.9"], {"JAX": "jax[tpu]==0.12.0"}, ["jax", "jaxlib", "optax"])],
)
def test_setup_installs_the_tested_versions_except_where_others_are_asked_for(arguments, variables, released, make_pod):
    pod = make_pod([{}])
    uv = '#!/bin/bash\nfor word; do [[ $word != --constraint=* ]] || cp "${word#*=}" ~/pins; done\n'
    write_script(pod.home(0) / "crossover/uv/bin/uv", uv)
    pod("setup", write_wheel(pod.folder / "a.whl"), *arguments, **variables)
    tested = (ROOT / "constraints.txt").read_text().splitlines()
    expected = [line for line in tested if line.partition("==")[0] not in released]
    assert (pod.home(0) / "pins").read_text().splitlines() == expected


@pytest.mark.parametrize(
    ("accelerator", "hosts", "runtime"),
    [
        ("v5litepod-8", 1, "v2-alpha-tpuv5-lite"),
        ("v5litepod-16", 4, "v2-alpha-tpuv5-lite"),
        ("v6e-32", 8, "v2-alpha-tpuv6e"),
        ("v4-8", 1, "tpu-ubuntu2204-base"),
        ("v5p-32", 4, "v2-alpha-tpuv5"),
    ],
)
def test_the_hosts_and_the_runtime_of_a_slice_follow_from_its_name(accelerator, hosts, runtime, make_pod):
    pod = make_pod([{}] * hosts, HOSTS="", ACCELERATOR=accelerator)
    assert pod("status").stdout.split() == [str(hosts), "idle"]
    assert f"--runtime-version={runtime}" in pod.asked()[0]


def test_doctor_runs_on_every_host_and_fails_if_one_does(make_pod, tmp_path):
    python = write_script(tmp_path / "python", '#!/bin/sh\necho "$@"\nexit "$CODE"\n')
    done = make_pod([{"CODE": "0"}, {"CODE": "1"}], PYTHON=str(python))("doctor", "--workers=2", code=1)
    assert done.stdout.splitlines() == 2 * ["-m crossover_jax doctor --distributed --workers=2"]


@pytest.mark.parametrize("fault", ["lost-1", "down-2"])
@pytest.mark.parametrize("command", ["setup a.whl", "run", "status", "stop"])
def test_a_command_that_has_missed_a_host_fails_and_names_the_state(command, fault, make_pod):
    pod = make_pod([{}] * 4, SLICES="2")
    write_wheel(pod.folder / "a.whl")
    (pod.folder / "states").write_text("ACTIVE")
    (pod.folder / fault).touch()
    assert re.search(r"[23] hosts have answered instead of 4 .* n is ACTIVE", pod(*command.split(), code=1).stderr)
    assert not list(pod.folder.glob("home-*/*"))


@pytest.mark.parametrize(
    ("stale", "variables"),
    [("crossover_config.py", {"CONFIG": "mine.py"}), (".crossover_hf_token", {"HF_TOKEN": "new"})],
)
def test_a_run_does_not_start_with_the_files_of_an_earlier_one(stale, variables, pod_that):
    pod = pod_that("train", "train")
    (pod.folder / "mine.py").write_text("new")
    (pod.folder / "no-copies").touch()
    for worker in (0, 1):
        (pod.home(worker) / stale).write_text("old")
    assert f"{stale} could not be copied" in pod("run", code=1, **variables).stderr
    assert not list(pod.folder.glob("home-*/started"))


@pytest.mark.parametrize(("slices", "hosts"), [(2, 64), (1, 128)])
def test_a_host_that_is_down_hides_no_other_host_of_a_large_pod(slices, hosts, make_pod):
    pod = make_pod([{}] * slices * hosts, SLICES=str(slices))
    (pod.folder / "down-3").touch()
    assert pod("stop", code=1).stdout.split() == ["127", "idle"]


def test_a_run_that_loses_its_slice_while_it_starts_is_not_waited_for(make_pod, tmp_path):
    python = write_script(tmp_path / "python", "#!/bin/sh\ntouch ../lost-0\nsleep 600\n")
    pod = make_pod([{}], PYTHON=str(python))
    (pod.folder / "states").write_text("SUSPENDED")
    assert "n is SUSPENDED" in pod("run", code=1).stderr
    assert "n is SUSPENDED" in pod("log", code=1).stderr


@pytest.mark.tools
def test_setup_builds_the_wheel_of_a_git_url_on_this_machine(make_pod, tmp_path):
    clone = copy_of_the_clone(tmp_path / "clone")
    git = ["git", "-C", clone, "-c", "user.name=a", "-c", "user.email=a@example.org"]
    for command in (["init", "-q"], ["add", "."], ["commit", "-q", "-m", "first"]):
        subprocess.run([*git, *command], check=True)
    pod = make_pod([{}], **installer_settings(os.environ))
    write_script(pod.home(0) / "crossover/uv/bin/uv", "#!/bin/sh\n")
    pod("setup", clone.as_uri())
    [wheel] = pod.home(0).glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        assert "crossover_jax/trainer/train.py" in archive.namelist()


def test_setup_fails_if_one_host_cannot_install(make_pod):
    pod = make_pod([{}, {}])
    for worker in (0, 1):
        write_script(pod.home(worker) / "crossover/uv/bin/uv", f'#!/bin/sh\n[ "$1" != venv ] || exit {worker}\n')
    (pod.folder / "a.whl").touch()
    assert "installed" not in pod("setup", "a.whl", code=1).stdout


@pytest.mark.parametrize(
    ("package", "message"),
    [([], "must be followed by"), (["no.whl"], "no wheel no.whl"), (["crossover_jax"], "got crossover_jax")],
)
def test_setup_refuses_what_is_no_package_before_it_waits(package, message, make_pod):
    pod = make_pod([{}])
    assert message in pod("setup", *package, code=1).stderr
    assert len(pod.asked()) == 1


def test_setup_does_not_wait_for_slices_that_were_taken_away(make_pod):
    pod = make_pod([{}])
    (pod.folder / "states").write_text("PROVISIONING SUSPENDED")
    (pod.folder / "a.whl").touch()
    assert "n is SUSPENDED" in pod("setup", "a.whl", code=1).stderr


def test_a_run_is_started_shown_stopped_and_deleted(pod_that):
    pod = pod_that("train", "train")
    more = ["--config.crossover.during=True", "--config.seed=1 2"]
    assert "started" in pod("run", *more).stdout
    for worker in (0, 1):
        assert (pod.home(worker) / "started").read_text().splitlines()[-2:] == more
    assert pod("log").stdout == "I am process 0\n"
    assert pod("log", "1").stdout == "I am process 1\n"

    assert "a run is under way" in pod("run", code=1).stderr
    assert pod("status").stdout.count("1 running") == 2

    assert pod("stop").stdout.split() == ["2", "ended", "with", "75"]
    assert all((pod.home(worker) / "saved").exists() for worker in (0, 1))
    pod("delete", "--quiet")
    assert "NOT_FOUND" in pod("status", code=1).stderr


def test_a_run_that_fails_on_one_host_is_not_called_started_and_frees_the_others(pod_that):
    pod = pod_that("fail", "wait")
    done = pod("run", code=1)
    assert "started" not in done.stdout
    assert "error: no data on this host" in done.stderr
    wait_for(lambda: "running" not in pod("status").stdout)
    assert "error: no data on this host" in pod("log").stdout  # it has written no log


def test_a_run_without_setup_is_not_called_started(make_pod):
    done = make_pod([{}, {}])("run", code=1)
    assert "started" not in done.stdout
    assert "crossover/venv/bin/python" in done.stderr


def test_a_run_that_takes_long_to_set_up_is_neither_called_started_nor_ended(pod_that):
    pod = pod_that("wait", "wait")
    assert "started" not in pod("run", code=1, PATIENCE="0").stdout
    assert pod("status").stdout.split() == ["2", "running"]


def test_the_token_reaches_the_hosts_in_a_private_file_and_in_no_command(pod_that):
    pod = pod_that("train", "train")
    pod("run", HF_TOKEN="a-made-up-token")
    assert "a-made-up-token" not in str(pod.asked())
    for worker in (0, 1):
        [name] = re.findall(r"^HF_TOKEN_PATH=~/(.*)", (pod.home(worker) / "variables").read_text(), re.MULTILINE)
        token = pod.home(worker) / name
        assert (token.read_text(), token.stat().st_mode & 0o777) == ("a-made-up-token\n", 0o600)


@pytest.mark.parametrize("ending", [".py", ".yaml"])
def test_a_config_file_of_this_machine_is_copied_to_the_hosts(ending, pod_that):
    pod = pod_that("train", "train")
    (pod.folder / f"mine{ending}").write_text("my config")
    pod("run", CONFIG=f"mine{ending}")
    for worker in (0, 1):
        words = (pod.home(worker) / "started").read_text().splitlines()
        [config] = [word.removeprefix("--config=") for word in words if word.startswith("--config=")]
        assert (pod.home(worker) / config).read_text() == "my config"
        assert config.endswith(ending)  # which decides how it is read


def test_a_clone_that_all_hosts_mount_is_used_as_in_earlier_versions(pod_that, tmp_path):
    pod = pod_that("train", "train")
    variables = {"REPO": str(tmp_path), "PYTHON": "", "CONFIG": "experiments/configs/imagenet.py"}
    pod("run", script=ROOT / "experiments/launch/tpu_pod.sh", **variables)
    folder, *words = (pod.home(1) / "started").read_text().splitlines()
    assert folder == str(tmp_path)
    assert "--config=experiments/configs/imagenet.py" in words


def bare_hosts(folder, python):
    """The environments of two hosts whose `python3` is 3.10, if this machine has it. Process 0 is on worker 1."""
    write_script(folder / "bin/python3", f'#!/bin/sh\nexec "{find_python("3.10")}" "$@"\n')
    (folder / "bin" / python.name).symlink_to(python)  # uv would download it, from outside the registry
    # The rest of this environment says where the registry and the bucket's server are.
    env = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "JAX_", "XLA_", "XDG_"))}
    env |= {"PATH": f"{folder}/bin:/usr/bin:/bin", "UV_PYTHON_DOWNLOADS": "never", "UV_CACHE_DIR": f"{folder}/cache"}
    # Stands in for the TPU runtime: JAX's detection also takes a process's place from Open MPI's variables.
    env |= {"JAX_PLATFORMS": "cpu", "JAX_COORDINATOR_ADDRESS": f"127.0.0.1:{free_port()}", "OMPI_MCA_orte_hnp_uri": ""}
    env |= {"OMPI_COMM_WORLD_SIZE": "2", "OMPI_COMM_WORLD_LOCAL_RANK": "0"}
    return [env | {"OMPI_COMM_WORLD_RANK": rank} for rank in ("1", "0")]


@pytest.mark.tools
@pytest.mark.filterwarnings("ignore:Sending a large body:ResourceWarning")  # aiohttp, about gcsfs' uploads
def test_from_nothing_to_a_run_in_a_bucket_that_is_stopped_and_read(make_pod, bucket, data_dir, tmp_path):
    """Installs from the registry, which must be reachable. JAX is that for CPUs."""
    for path in (data_dir / "fashion_mnist").rglob("*"):
        if path.is_file():
            (bucket / "data" / path.relative_to(data_dir)).write_bytes(path.read_bytes())
    python = find_python("3.13").resolve()
    variables = {"SHARED": str(bucket), "PYTHON_VERSION": python.name.removeprefix("python"), "JAX": "jax"}
    variables |= {"HOSTS": "2", "WORKERS": "2", "BATCH_SIZE": "64", "PAUSE": "1"}
    pod = make_pod(bare_hosts(tmp_path, python), **variables, **installer_settings(os.environ))

    clone = copy_of_the_clone(tmp_path / "clone")
    write_script(clone / "build/lib/crossover_jax/removed_since.py", "")
    pod("setup", clone)
    assert list_unpinned_packages(pod.home(0) / "crossover/venv/bin/python") == []
    assert not list(pod.home(0).rglob("removed_since.py"))
    flags = [*TINY, "--config.steps=1000000", "--config.eval_every=10000", "--config.schedule.learning_rate=0.01"]
    started = pod("run", *flags).stdout
    [workdir] = (bucket / "runs").iterdir()
    assert f"started; logs of all processes in {workdir}/logs" in started
    assert "set up in" in (pod.home(1) / "crossover.out").read_text()
    assert "set up in" not in (pod.home(0) / "crossover.out").read_text()
    wait_for(lambda: "set up in" in pod("log").stdout)  # while it trains
    assert "process 0 of 2" in pod("log").stdout

    assert pod("stop").stdout.split() == ["2", "ended", "with", "75"]
    assert not (bucket / "jax-cache").exists()  # several CPU devices must not use it
    pod("delete")
    [step] = re.findall(r"ended at step (\d+).* by SIGTERM", pod("log", WORKDIR=str(workdir)).stdout)
    assert (workdir / "checkpoints" / step / "commit_success.txt").exists()
