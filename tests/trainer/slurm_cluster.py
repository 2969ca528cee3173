"""A real Slurm for one test: munge, a controller and a slurmd for each node, in namespaces of their own.

They have one loopback device as their network, and their own host name and /etc/hosts. All processes end with them.
"""

import contextlib
import os
import pathlib
import re
import shutil
import subprocess
import sys

import psutil

from tests.needs import skip_or_fail_in_ci
from tests.trainer.launchers import ROOT, wait_for

PACKAGES = "apt-get install --no-install-recommends slurmctld slurmd slurm-client munge iproute2"
PROGRAMS = ("slurmctld", "slurmd", "sbatch", "munged", "mungekey", "ip", "unshare", "nsenter")
NAMESPACES = ("--net", "--uts", "--mount", "--pid")
PATH = f"{pathlib.Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin"

# Addresses that are reserved for examples. Islands refuse to name 127.0.0.1 to others.
ADDRESSES = {f"node-{letter}": f"192.0.2.{number}" for number, letter in enumerate("abcd", 1)}

# A job of the partition `urgent` preempts the others. They get SIGTERM, and GraceTime seconds to end.
CONFIGURATION = """
ClusterName=test
SlurmctldHost=node-a
SlurmUser=root
AuthInfo=socket=/run/munge.socket,cred_expire=10
StateSaveLocation={folder}/state
SlurmctldPidFile={folder}/controller.pid
SlurmdSpoolDir=/run/spool-%n
SlurmdPidFile={folder}/%n.pid
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
SchedulerParameters=sched_interval=1,batch_sched_delay=0
MessageTimeout=60
KillWait=5
MinJobAge=3600
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
GresTypes=gpu
{nodes}
PartitionName=usual Nodes=ALL Default=YES PriorityTier=1 GraceTime=600
PartitionName=urgent Nodes=ALL PriorityTier=2
"""

DAEMONS = """
set -e
ip link set lo up
for address in $(grep -o '^192[0-9.]*' hosts); do ip address add "$address/32" dev lo; done
hostname node-a
mount --bind hosts /etc/hosts
# The path of a socket has at most 107 bytes, too few for a test's own folder.
mount -t tmpfs none /run
for number in {0..7}; do mknod "/run/gpu$number" c 1 3; done
mungekey --create --keyfile=munge.key
# --force: munged dislikes the permissions of temporary folders.
munged --foreground --force --socket=/run/munge.socket --key-file="$PWD/munge.key" \
  --pid-file="$PWD/munge.pid" --seed-file="$PWD/munge.seed" &
until [ -S /run/munge.socket ]; do sleep 0.1; done
slurmctld -D &
for node in $(grep -o 'node-.' hosts); do slurmd -D -N "$node" & done
touch started
wait
"""


class Cluster:
    """Slurm's commands, run in the folder `shared` with this interpreter as the active one."""

    def __init__(self, shared, first_process, env):
        self.shared = shared
        self.enter = ["nsenter", f"--target={first_process}", *NAMESPACES, "env", "-C", shared]
        self.env = env

    def run(self, *command, **variables):
        done = subprocess.run([*self.enter, *command], env=self.env | variables, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr + self.logs()
        return done.stdout.strip()

    def submit(self, *arguments, **variables):
        return self.run("sbatch", "--parsable", *arguments, SHARED=str(self.shared), **variables)

    def show(self, job):
        return dict(re.findall(r"(\S+?)=(\S*)", self.run("scontrol", "--oneliner", "show", "job", job)))

    def wait_for(self, condition, *jobs):
        """Wait until a condition holds, and fail as soon as a job has failed."""

        def holds():
            for job in jobs:
                assert self.show(job)["JobState"] not in ("FAILED", "CANCELLED", "NODE_FAIL"), self.logs()
            return condition()

        wait_for(holds, self.logs)

    def logs(self):
        paths = [self.shared / "slurm/daemons.log", *self.shared.glob("*.out")]
        return "\n".join(f"{path.name}:\n{path.read_text()[-3000:]}" for path in paths)


@contextlib.contextmanager
def run_cluster(shared, *, num_nodes=2, has_gpus=False):
    """Run a local Slurm cluster inside this context.

    With `has_gpus`, each node claims 64 CPUs and eight GPUs, whose device files are copies of /dev/null.
    """
    missing = [name for name in PROGRAMS if shutil.which(name, path=PATH) is None]
    if missing:
        skip_or_fail_in_ci(f"a real Slurm needs {', '.join(missing)}: {PACKAGES}")
    unshare = ["unshare", *NAMESPACES, "--mount-proc", "--fork", "--kill-child"]
    if os.geteuid() != 0 or subprocess.run([*unshare, "true"], capture_output=True).returncode != 0:
        skip_or_fail_in_ci("a real Slurm needs root, and the right to make namespaces")

    folder = shared / "slurm"
    (folder / "state").mkdir(parents=True)
    names = list(ADDRESSES)[:num_nodes]
    (folder / "hosts").write_text("127.0.0.1 localhost\n" + "".join(f"{ADDRESSES[name]} {name}\n" for name in names))
    resources = "CPUs=64 Gres=gpu:8" if has_gpus else "CPUs=1"
    nodes = "\n".join(f"NodeName={name} Port={port} {resources}" for port, name in enumerate(names, 7001))
    (folder / "slurm.conf").write_text(CONFIGURATION.format(folder=folder, nodes=nodes))
    (folder / "gres.conf").write_text("Name=gpu File=/run/gpu[0-7]\n" if has_gpus else "")
    env = {"PATH": PATH, "HOME": str(shared), "SLURM_CONF": str(folder / "slurm.conf"), "PYTHONPATH": str(ROOT)}
    env |= {"JAX_PLATFORMS": "cpu", "GRPC_DNS_RESOLVER": "native"}
    with open(folder / "daemons.log", "w") as log:
        daemons = subprocess.Popen([*unshare, "bash", "-c", DAEMONS], cwd=folder, env=env, stdout=log, stderr=log)
    try:
        wait_for(lambda: (folder / "started").exists() or daemons.poll() is not None)
        assert daemons.poll() is None, (folder / "daemons.log").read_text()
        [first_process] = psutil.Process(daemons.pid).children()
        cluster = Cluster(shared, first_process.pid, env)
        idle = ("sinfo", "--noheader", "--partition=usual", "--states=idle", "--format=%D")
        cluster.wait_for(lambda: cluster.run(*idle) == str(num_nodes))
        yield cluster
    finally:
        daemons.kill()
        daemons.wait()
