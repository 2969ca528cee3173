"""Hosts with real, limited links on one Linux machine: network namespaces on a bridge, `tbf` at both ends of each link.

    sudo python -m benchmarks.network.hosts --hosts 4 --rate 50mbit -- sh -c 'hostname; ping -c 1 10.99.0.1'

This runs a command on every host, as root. Host i is 10.99.0.(i + 1), named host<i>, with its own namespaces for
network, host name and mounts. All hosts live in one more set of namespaces, which the kernel removes with this process,
however it ends: the machine's own network stays untouched, and nothing is left behind.
"""

import argparse
import contextlib
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from benchmarks.network.delay import delaying_switch
from crossover_jax.costs.calibration import bits_per_second
from crossover_jax.trainer.launch.supervisor import ProcessGroup, exit_code

INSIDE = "CROSSOVER_JAX_LABORATORY"  # set for the process that holds the bridge
NEEDED = ("unshare", "nsenter", "ip", "tc", "mount", "hostname")
OWN = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
FOLDER = "/dev/shm"  # mount point of the hosts' own file system, which ends with them and must hide no user's files
LIMIT = "root tbf rate {rate} burst {burst} latency 200ms"
BURST = 64 * 1024  # bytes that pass at once: a packet of TCP that the card would cut
TRIAL = (
    "set -e; hostname trial; ip link add trial0 type bridge; ip link add trial1 type veth peer name trial2; "
    f"mount -t tmpfs none {FOLDER}; tc qdisc add dev trial1 {LIMIT.format(rate='1mbit', burst=BURST)}"
)
# Waits for its interface, takes its name and its /etc/hosts, and becomes the command.
HOST = 'read -r _ && hostname "$0" && mount --bind "$1" /etc/hosts && shift && exec "$@"'
CONGESTION = "reno"  # not BBR, some kernels' default: its probing makes transfers of a second vary by a fifth
# Shares of a burst: what a connection may queue, and what a packet may hold before the card cuts it. A link has one
# queue, not one per connection as with fq_codel, the default of most systems. With the kernel's 4 MB, Gloo's "ready to
# receive" waits there for all that its sender sends to others: six segments then take 1.1 to 1.5 times as long.
QUEUED, PACKET = 1 / 2, 1 / 4
# An idle connection resumes at its old speed. Gossip's connections are idle most of the time, each used in one round of
# many: with a slow start, the kernel's default, rounds of 0.87 s took 0.91 s.
AFTER_IDLE = 0
BURST_S = 0.01  # with JAX on the hosts: how long the kernel may neglect a link before it loses capacity
NETWORK = "10.99.0.0/24"
MAX_HOSTS = 250
# XLA takes a step's temporaries as one block. By default glibc gives a large block back to the kernel after each step,
# which must then clear its pages again. Peers get the same settings.
ALLOCATOR = {
    "MALLOC_ARENA_MAX": "1",
    "MALLOC_MMAP_MAX_": "0",
    "MALLOC_TRIM_THRESHOLD_": str(1 << 34),
    "GLIBC_TUNABLES": "glibc.malloc.hugetlb=1",
}


class Missing(Exception):
    """This machine lacks something that hosts need."""


def address(host: int) -> str:
    return f"10.99.0.{host + 1}"


def check(*, needs_root: bool = True) -> None:
    """Raise `Missing`, in one line, if there can be no hosts. Without `needs_root`, a user namespace will do."""
    if sys.platform != "linux":
        raise Missing(f"hosts need Linux, this is {sys.platform}")
    if needs_root and os.geteuid() != 0:
        raise Missing("hosts need root: network namespaces and rate limits are the kernel's")
    if lacking := [name for name in NEEDED if not shutil.which(name, path=_env()["PATH"])]:
        raise Missing(f"hosts need {', '.join(lacking)} (packages util-linux and iproute2)")
    done = subprocess.run([*_unshare(), "--uts", "sh", "-c", TRIAL], capture_output=True, text=True, env=_env())
    if done.returncode:
        rights = "" if os.geteuid() == 0 else "root or the right to make user namespaces, and "
        raise Missing(f"hosts need {rights}namespaces, bridges, veth and tbf of this kernel: {done.stderr.strip()}")


def _unshare() -> tuple[str, ...]:
    return OWN if os.geteuid() == 0 else (*OWN, "--map-root-user")


def _env() -> dict[str, str]:
    """On Debian, only root's PATH has the folder of `tc`."""
    return {**os.environ, INSIDE: "1", "PATH": f"{os.environ['PATH']}:/usr/sbin:/sbin"}


def enter(*, needs_root: bool = True) -> None:
    """Run this same command in its own namespaces, and exit with it; returns only in there. Raises `Missing`."""
    if INSIDE in os.environ and os.getpid() == 1:  # the first process of its namespace, not a program on a host
        ip("link set lo up")
        subprocess.run(["mount", "-t", "tmpfs", "none", FOLDER], check=True)
        return
    check(needs_root=needs_root)
    # The first process of a PID namespace ends all others with it. It ends with `unshare`, and `unshare` with this one.
    command = [*_unshare(), sys.executable, *sys.orig_argv[1:]]
    with ProcessGroup() as group:
        sys.exit(exit_code(group.start(command, env=_env()).wait()))


def run(
    commands: Sequence[Sequence[str]],
    *,
    rate: str | None,
    round_trip: float = 0.0,
    burst: int = BURST,
    congestion: str = CONGESTION,
    tcp: Mapping[str, int] | None = None,
    env: Mapping[str, str] | None = None,
    timeout: float = 600,
) -> list[str]:
    """Run a command on each host, with links limited to `rate` ("200mbit") each way; returns each host's stdout.

    `round_trip` is the delay in seconds between any two hosts and back.
    An idle link saves up to `burst` bytes, which then pass at once. On a busy machine, a link loses what it could have
    sent while the kernel did not get to it, except for these bytes. `congestion` is the control of connections between
    hosts, one of net.ipv4.tcp_available_congestion_control. `tcp` sets the kernel's net.ipv4.tcp_* on every host,
    without that prefix: {"slow_start_after_idle": 0}. Needs `enter`. Raises `RuntimeError` with the end of stderr if a
    command fails, or if it takes more than `timeout` seconds, after which all are killed. Raises `ValueError` for an
    impossible rate, setting or number of hosts.
    """
    _check_count(len(commands))
    tcp = {"limit_output_bytes": int(QUEUED * burst), "slow_start_after_idle": AFTER_IDLE, **(tcp or {})}
    with tempfile.TemporaryDirectory(dir=FOLDER) as name:
        folder = pathlib.Path(name)
        names = [f"{address(i)} host{i}\n" for i in range(len(commands))]
        (folder / "hosts").write_text("".join(["127.0.0.1 localhost\n", *names]))
        with _bridge(len(commands)), _delayed(len(commands), round_trip), ProcessGroup() as group:
            for i, command in enumerate(commands):
                host = _start(group, i, command, folder, env or {})
                plug(i, host.pid, rate, burst)
                if round_trip:
                    ip(f"link set port{i} master delayed{i}")
                _tune(host.pid, congestion, tcp)
            for host in group.processes:
                host.stdin.write("go\n")
                host.stdin.close()
            if not group.wait(grace=0, timeout=timeout):
                raise RuntimeError(f"`timeout` must be longer: after {timeout} s hosts are still at work")
        if group.first_failures:
            i, code = min(group.first_failures.items())
            raise RuntimeError(f"host {i} ended with {code}: {(folder / f'{i}.err').read_text()[-2000:]}")
        return [(folder / f"{i}.out").read_text() for i in range(len(commands))]


def _check_count(hosts: int) -> None:
    if hosts > MAX_HOSTS:
        raise ValueError(f"`commands` must be for at most {MAX_HOSTS} hosts, got {hosts}.")


@contextlib.contextmanager
def _bridge(num_hosts: int) -> Iterator[None]:
    ip("link add bridge0 type bridge", "link set bridge0 up")
    try:
        yield
    finally:
        ip("link del bridge0")
        for i in range(num_hosts):  # a link ends with its host, but some time later
            subprocess.run(["ip", "link", "del", f"port{i}"], capture_output=True)


@contextlib.contextmanager
def _delayed(num_hosts: int, round_trip: float) -> Iterator[None]:
    """With a round trip, each host gets a bridge of its own, which leads to a switch that delays."""
    with contextlib.ExitStack() as stack:
        if round_trip:
            stack.enter_context(delaying_switch([f"tap{i}" for i in range(num_hosts)], round_trip / 2))
            for i in range(num_hosts):
                ip(f"link add delayed{i} up type bridge", f"link set tap{i} master delayed{i} up")
                stack.callback(ip, f"link del delayed{i}")
        yield


def _start(
    group: ProcessGroup, i: int, command: Sequence[str], folder: pathlib.Path, env: Mapping[str, str]
) -> subprocess.Popen:
    """A host whose command waits for its link, and for a line on its stdin. Its output goes to `folder`."""
    inside = ["unshare", "--net", "--uts", "--mount", "sh", "-c", HOST, f"host{i}", str(folder / "hosts"), *command]
    with open(folder / f"{i}.out", "w") as out, open(folder / f"{i}.err", "w") as err:
        return group.start(inside, stdin=subprocess.PIPE, stdout=out, stderr=err, text=True, env={**os.environ, **env})


def run_self(num_hosts: int, rate: str, **settings: Any) -> list[Any]:
    """`enter`, then `run` this same command on every host, with `--host i` added: for JAX on CPUs.

    Returns each host's last line, read as JSON. On each host XLA has as many threads as the machine has cores.
    """
    enter()
    commands = [[sys.executable, *sys.orig_argv[1:], "--host", str(i)] for i in range(num_hosts)]
    burst = max(BURST, int(BURST_S * bits_per_second(rate) / 8))
    env = {"JAX_PLATFORMS": "cpu", "OMP_NUM_THREADS": "1"}
    outputs = run(commands, rate=rate, burst=burst, env=env, timeout=3600, **settings)
    return [json.loads(text.splitlines()[-1]) for text in outputs]


def sent_bytes() -> int:
    """Bytes of frames that this host has sent through its limit, headers included; 0 without a limit."""
    shown = subprocess.run(["tc", "-s", "qdisc", "show", "dev", "eth0"], capture_output=True, text=True, check=True)
    found = re.search(r"qdisc tbf .*?Sent (\d+) bytes", shown.stdout, re.DOTALL)
    return int(found[1]) if found else 0


def stolen_seconds() -> float:
    """Steal time since boot, per core: how long this virtual machine had work, but its hypervisor ran another one."""
    total, *rest = pathlib.Path("/proc/stat").read_text().splitlines()
    return int(total.split()[8]) / os.sysconf("SC_CLK_TCK") / sum(line.startswith("cpu") for line in rest)


def plug(i: int, pid: int, rate: str | None, burst: int) -> None:
    """Give the host with this process its link to the bridge."""
    wait_for_namespace(pid)
    inside = ["nsenter", f"--net=/proc/{pid}/ns/net"]
    ip(f"link add port{i} type veth peer name eth0 netns {pid}", f"link set port{i} master bridge0 up")
    ip(f"addr add {address(i)}/24 dev eth0", "link set lo up", inside=inside)
    ip(f"link set eth0 gso_max_size {min(1 << 16, int(PACKET * burst))} up", inside=inside)
    if rate:
        for where, device in (([], f"port{i}"), (inside, "eth0")):
            limit = f"tc qdisc add dev {device} {LIMIT.format(rate=rate, burst=burst)}"
            done = subprocess.run([*where, *limit.split()], capture_output=True, text=True)
            if done.returncode:
                raise ValueError(f"`rate` must be one that tc reads, as 200mbit, got {rate!r}: {done.stderr.strip()}")


def _tune(pid: int, congestion: str, tcp: Mapping[str, int]) -> None:
    """For a route, a namespace may choose any congestion control; for all its connections, only a few."""
    inside, route = ["nsenter", f"--net=/proc/{pid}/ns/net"], f"ip route change {NETWORK} dev eth0 congctl"
    done = subprocess.run([*inside, *route.split(), congestion], capture_output=True, text=True)
    if done.returncode:
        raise ValueError(f"`congestion` must be what this kernel has, got {congestion!r}: {done.stderr.strip()}")
    for name, value in tcp.items():
        write = [*inside, "tee", f"/proc/sys/net/ipv4/tcp_{name}"]
        done = subprocess.run(write, input=str(value), capture_output=True, text=True)
        if done.returncode:
            raise ValueError(f"`tcp` must be what a namespace may have, got {name} = {value!r}: {done.stderr.strip()}")


def wait_for_namespace(pid: int) -> None:
    """Wait until a process that was started with `unshare` has its own network."""
    own = os.readlink("/proc/self/ns/net")
    while os.readlink(f"/proc/{pid}/ns/net") == own:
        time.sleep(0.001)


def ip(*commands: str, inside: Sequence[str] = ()) -> None:
    """Run commands of `ip`, after the prefix `inside`: "nsenter" with the namespaces of a host."""
    for command in commands:
        subprocess.run([*inside, "ip", *command.split()], check=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hosts", type=int, required=True)
    parser.add_argument("--rate", help="limit of each link each way, as tc writes it: 200mbit; default: no limit")
    parser.add_argument("command", nargs="+", help="what to run, after --")
    args = parser.parse_args()
    try:
        enter()
        outputs = run([args.command] * args.hosts, rate=args.rate)
    except (Missing, RuntimeError, ValueError) as error:
        sys.exit(f"error: {error}")
    for i, text in enumerate(outputs):
        print("".join(f"host {i}: {line}\n" for line in text.splitlines()), end="")


if __name__ == "__main__":
    main()
