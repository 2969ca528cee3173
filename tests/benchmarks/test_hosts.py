"""Hosts with limited links on this machine: what a link carries, and that nothing is left behind."""

import csv
import os
import pathlib
import signal
import subprocess
import sys
import time

import pytest

from benchmarks.network.hosts import FOLDER, stolen_seconds

pytestmark = pytest.mark.tools
ROOT = pathlib.Path(__file__).parents[2]
HOSTS, SCALING = ("-m", "benchmarks.network.hosts"), ("-m", "benchmarks.network.scaling")
# host0 receives 1.25 MB from each of two hosts at once, and then sends each of them as much.
TALK = """
import socket, threading, time
SIZE, me = 1_250_000, socket.gethostname()

def receive(end):
    left = SIZE
    while left:
        left -= len(end.recv(min(left, 1 << 16)))

def in_threads(function, ends):
    began, threads = time.perf_counter(), [threading.Thread(target=function, args=(end,)) for end in ends]
    [thread.start() for thread in threads]
    [thread.join() for thread in threads]
    return time.perf_counter() - began

def ask(end):
    end.sendall(b"?")
    receive(end)

def send(end):
    end.sendall(bytes(SIZE))
    end.recv(1)

if me == "host0":
    with socket.create_server(("host0", 9000)) as server:
        ends = [server.accept()[0] for _ in range(2)]
    print(in_threads(ask, ends), in_threads(send, ends))
else:
    while True:
        try:
            end = socket.create_connection(("host0", 9000))
            break
        except ConnectionRefusedError:
            time.sleep(0.01)
    end.recv(1)
    end.sendall(bytes(SIZE))
    receive(end)
    end.sendall(b"!")
"""


def run(program, *args, timeout=120):
    command = [sys.executable, *map(str, (*program, *args))]
    return subprocess.run(command, capture_output=True, text=True, timeout=timeout, cwd=ROOT)


@pytest.fixture(scope="module", autouse=True)
def _allowed():
    done = run(HOSTS, "--hosts", 1, "--", "true")
    if "error: hosts need" in done.stderr:  # root rights, kernel support or tools are missing: the line says which
        pytest.skip(done.stderr.strip())
    assert done.returncode == 0, done.stderr


def test_every_host_has_its_own_name_address_and_link():
    done = run(HOSTS, "--hosts", 3, "--rate", "10mbit", "--", "sh", "-c", "hostname; hostname -i; ip -br link | wc -l")
    said = [
        line.removeprefix(f"host {i}: ") for i in range(3) for line in done.stdout.splitlines() if f"host {i}:" in line
    ]
    assert said == [x for i in range(3) for x in (f"host{i}", f"10.99.0.{i + 1}", "2")], done.stderr


def test_a_link_carries_no_more_than_its_rate_in_either_direction():
    """The two other hosts could send and receive twice as much as host0's own link carries. No load can break this."""
    done = run(HOSTS, "--hosts", 3, "--rate", "20mbit", "--", sys.executable, "-c", TALK)
    inwards, outwards = map(float, done.stdout.split()[2:])
    assert inwards > 0.9, done.stderr
    assert outwards > 0.9


def test_what_cannot_be_is_refused_in_a_line():
    for args, message in (
        (["--hosts", 2, "--rate", "fast"], "error: `rate` must be one that tc reads, as 200mbit, got 'fast'"),
        (["--hosts", 251], "error: `commands` must be for at most 250 hosts, got 251."),
    ):
        done = run(HOSTS, *args, "--", "true")
        assert done.returncode == 1
        assert done.stderr.startswith(message)


def test_a_command_that_fails_is_named_with_its_error_and_ends_the_others():
    command = "[ $(hostname) = host0 ] && sleep 100000; echo broken >&2; exit 3"
    done = run(HOSTS, "--hosts", 2, "--", "sh", "-c", command)
    assert (done.returncode, done.stderr.strip()) == (1, "error: host 1 ended with 3: broken")


@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL])
def test_nothing_stays_behind_when_it_is_killed(how):
    mark = f"86{400 + how}"  # a sleep that no other process uses
    command = [sys.executable, *HOSTS, "--hosts", "2", "--", "sleep", mark]
    left = set(pathlib.Path(FOLDER).glob("tmp*"))
    with subprocess.Popen(command, cwd=ROOT) as laboratory:
        wait_until(lambda: len(running(f"sleep\0{mark}\0")) == 2)
        laboratory.send_signal(how)
    wait_until(lambda: not running(f"sleep\0{mark}\0"))
    assert set(pathlib.Path(FOLDER).glob("tmp*")) == left


def running(command):
    return [path for path in pathlib.Path("/proc").glob("[0-9]*/cmdline") if content(path) == command]


def content(path):
    try:
        return path.read_text()
    except OSError:  # the process has ended
        return ""


def wait_until(holds):
    for _ in range(1200):
        if holds():
            return
        time.sleep(0.1)
    raise AssertionError("waited for 120 s")


@pytest.mark.slow
def test_steps_on_hosts_send_what_their_algorithms_must(tmp_path):
    algorithms = "alone,allreduce,sgp,crossover/2,switch/2,crossover/2/int8,crossover/2/home"
    out = tmp_path / "x.csv"
    args = ["--hosts", 3, "--rate", "20mbit", "--params", 3e5, "--compute", 2, "--steps", 3]
    done = run(SCALING, *args, "--algorithms", algorithms, "--out", out, timeout=300)
    assert done.returncode == 0, done.stderr
    with open(out, newline="") as file:
        rows = {
            row["algorithm"]: {k: v if k in ("algorithm", "rate") else float(v) for k, v in row.items()}
            for row in csv.DictReader(file)
        }
    assert list(rows) == algorithms.split(",")
    transfer = 8 * 1.2e6 / 20e6
    assert {row["compute_s"] for row in rows.values()} == {round(2 * transfer, 4)}
    for name, models in {"allreduce": 4 / 3, "sgp": 1, "crossover/2": 1, "switch/2": 1}.items():
        assert rows[name]["payload_bytes"] == pytest.approx(models * 1.2e6, rel=5e-3)  # leaves are padded
        assert 0.99 * models * 1.2e6 < rows[name]["frame_bytes"] < 1.2 * models * 1.2e6
        assert rows[name]["limit_s"] == pytest.approx((2 + models) * transfer, rel=0.01)
        assert rows[name]["ratio_to_limit"] > 0.95  # no step is faster than its link
    assert rows["crossover/2/int8"]["payload_bytes"] == pytest.approx(65 / 256 * 1.2e6, rel=1e-2)
    assert rows["crossover/2/home"]["payload_bytes"] == 0
    assert rows["crossover/2/home"]["frame_bytes"] < 0.05 * 1.2e6


def test_an_option_that_an_algorithm_does_not_have_is_refused():
    for text in ("sgp/during", "allreduce/int4", "crossover/int2", "gossip"):
        done = run(SCALING, "--algorithms", text)
        assert done.returncode == 1
        assert done.stderr.startswith("error: ")
        assert text.split("/")[-1] in done.stderr


def test_steal_is_the_eighth_number_of_the_kernel_for_each_core(monkeypatch):
    text = "cpu  1 2 3 4 5 6 7 800 9 10\ncpu0 0\ncpu1 0\nintr 5\n"
    monkeypatch.setattr("pathlib.Path.read_text", lambda _: text)
    assert stolen_seconds() == 400 / os.sysconf("SC_CLK_TCK")
