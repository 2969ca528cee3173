"""tpu_pod.sh with the real gcloud, ssh and sshd, and a mock of Google's APIs. All have only a loopback as network."""

import os
import pathlib
import re
import shutil
import subprocess
import sys

import psutil
import pytest

from tests.needs import skip_or_fail_in_ci
from tests.trainer.launchers import ROOT, Pod, wait_for, write_script, write_wheel

pytestmark = pytest.mark.tools

PROGRAMS = ("gcloud", "sshd", "ssh-agent", "ip", "unshare", "nsenter")
NAMESPACES = ("--net", "--mount", "--pid")
API = "127.0.0.1:8080"
SETTINGS = {
    "CLOUDSDK_API_ENDPOINT_OVERRIDES_TPU": f"http://{API}/",
    "CLOUDSDK_API_ENDPOINT_OVERRIDES_COMPUTE": f"http://{API}/compute/v1/",
    "CLOUDSDK_AUTH_DISABLE_CREDENTIALS": "true",
    "CLOUDSDK_CORE_ACCOUNT": "user@example.org",
    "CLOUDSDK_CORE_CHECK_GCE_METADATA": "false",
    "CLOUDSDK_CORE_DISABLE_USAGE_REPORTING": "true",
    "CLOUDSDK_COMPONENT_MANAGER_DISABLE_UPDATE_CHECK": "true",
    "CLOUDSDK_PYTHON": sys.executable,
    **dict.fromkeys(("GCE_METADATA_HOST", "GCE_METADATA_ROOT", "GCE_METADATA_IP"), API),
}
SSHD = """
HostKey {folder}/host_key
AuthorizedKeysFile {folder}/authorized_keys
StrictModes no
PidFile none
Subsystem sftp /usr/lib/openssh/sftp-server
SetEnv HOME={folder}
ForceCommand {folder}/login
"""
# The address that was dialled decides the home folder.
LOGIN = """#!/bin/bash
read -r _ _ address _ <<< "$SSH_CONNECTION"
cd "$HOME/home-$((${address##*.} - 1))" && HOME="$PWD" exec bash --norc -c "$SSH_ORIGINAL_COMMAND"
"""
DAEMONS = """
set -e
ip link set lo up
mount -t tmpfs none /run
mkdir /run/sshd
ssh-keygen -q -t ed25519 -N '' -f host_key
"$(command -v sshd)" -e -f sshd_config
exec "$@"
"""
TRAINER = "#!/bin/bash\ntrap 'exit 75' TERM\necho 'set up in 1 s; training'\nwhile sleep 0.1; do :; done\n"


@pytest.fixture
def pod(tmp_path):
    """The manual's pod at two hosts a slice, for a user who has neither a key nor an agent."""
    path = f"{os.environ['PATH']}:/usr/sbin:/sbin"
    if missing := [name for name in PROGRAMS if shutil.which(name, path=path) is None]:
        skip_or_fail_in_ci(f"it needs {', '.join(missing)}: the Google Cloud SDK, openssh-server and iproute2")
    unshare = ["unshare", *NAMESPACES, "--mount-proc", "--fork", "--kill-child"]
    if os.geteuid() != 0 or subprocess.run([*unshare, "true"], capture_output=True).returncode != 0:
        skip_or_fail_in_ci("a real gcloud needs root, and the right to make namespaces")
    pod = Pod(tmp_path, [{}] * 4, SLICES="2", ACCELERATOR="v5litepod-16", **SETTINGS)
    shutil.rmtree(tmp_path / ".ssh")
    (tmp_path / "bin").rename(tmp_path / "stand-ins")
    write_script(tmp_path / "bin/python3", (tmp_path / "stand-ins/python3").read_text())
    (tmp_path / "bin/gcloud").symlink_to(shutil.which("gcloud"))
    (tmp_path / "sshd_config").write_text(SSHD.format(folder=tmp_path))
    write_script(tmp_path / "login", LOGIN)
    api = [sys.executable, ROOT / "tests/trainer/tpu_api.py", tmp_path, API.partition(":")[2]]
    daemons = subprocess.Popen([*unshare, "bash", "-c", DAEMONS, "bash", *api], cwd=tmp_path, env={"PATH": path})
    try:
        wait_for(lambda: (tmp_path / "listening").exists() or daemons.poll() is not None)
        [first_process] = psutil.Process(daemons.pid).children()
        pod.enter = ["nsenter", f"--target={first_process.pid}", *NAMESPACES, "env", "-C", tmp_path]
        pod("create", "--spot")
        for host in range(4):  # "installs" the trainer's stand-in
            uv = "#!/bin/sh\nmkdir -p crossover/venv/bin && cp ../trainer crossover/venv/bin/python\n"
            write_script(pod.home(host) / "crossover/uv/bin/uv", uv)
        write_script(tmp_path / "trainer", TRAINER)
        yield pod
    finally:
        daemons.kill()
        daemons.wait()


def in_shell(pod, script):
    return subprocess.run([*pod.enter, "bash", "-c", script], env=pod.env, capture_output=True, text=True)


def test_a_first_user_sets_up_runs_and_stops_and_is_told_of_a_preemption(pod):
    wheel = write_wheel(pod.folder / "a.whl")
    pod("setup", wheel)
    (pod.folder / "mine.yaml").write_text("epochs: 1")
    assert "started" in pod("run", CONFIG="mine.yaml").stdout
    for host in range(4):
        assert (pod.home(host) / "a.whl").read_bytes() == wheel.read_bytes()
        assert (pod.home(host) / "crossover_config.yaml").read_text() == "epochs: 1"
    assert pod("stop").stdout.split() == ["4", "ended", "with", "75"]
    assert in_shell(pod, "pgrep -x ssh-agent --runstates=S").stdout == ""

    (pod.folder / "lost-1").touch()
    status = pod("status", code=1)
    assert status.stdout.split() == ["2", "ended", "with", "75"]
    assert re.search("2 hosts have answered instead of 4 .* is SUSPENDED", status.stderr)
    pod("delete", "--quiet")
    assert "NOT_FOUND" in pod("status", code=1).stderr


def test_an_agent_with_only_other_keys_gets_the_new_wheel_to_the_hosts(pod):
    agent = "ssh-keygen -q -t ed25519 -N '' -f other && ssh-agent -a /run/agent > /dev/null && ssh-add other"
    pod.env["SSH_AUTH_SOCK"] = "/run/agent"
    assert in_shell(pod, agent).returncode == 0
    for host in range(4):
        write_wheel(pod.home(host) / "a.whl", "old")
    wheel = write_wheel(pod.folder / "a.whl", "new")
    pod("setup", wheel)
    assert [(pod.home(host) / "a.whl").read_bytes() for host in range(4)] == [wheel.read_bytes()] * 4


@pytest.mark.parametrize(("fault", "command"), [(None, "exit 3"), ("lost-0", "true")])
def test_the_stand_in_reaches_the_hosts_and_ends_as_gcloud_does(fault, command, pod):
    pod("status")  # makes the key
    (pod.folder / "states").write_text("ACTIVE")
    (pod.folder / "slices").write_text("2")
    if fault is not None:
        (pod.folder / fault).touch()
    words = (
        f"compute tpus queued-resources ssh n --project=p --zone=z --node=all --worker=all --command='pwd; {command}'"
    )
    real, stand_in = (in_shell(pod, f"{folder}/gcloud {words}") for folder in ("bin", "stand-ins"))
    assert real.returncode == stand_in.returncode == (0 if fault else 3)
    homes = sorted(pathlib.Path(line).name for line in real.stdout.split())
    assert homes == sorted(pathlib.Path(line).name for line in stand_in.stdout.split())
    assert len(homes) == (2 if fault else 4)
