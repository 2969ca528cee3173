"""The launcher of islands on one machine, with a stand-in for `island`: it restarts each island alone."""

import itertools
import json
import os
import signal
import sys

import pytest

from crossover_jax.islands.launch import command
from crossover_jax.islands.launch.jobs import default_roster
from tests.trainer import stand_in
from tests.trainer.stand_in import is_alive, wait_until

pytestmark = pytest.mark.tools

# Records how it was called, and does what the plan says for its name and this start: end with a code, die of a signal,
# wait for SIGTERM and end with 75 (the default), or ignore SIGTERM.
STAND_IN = """
import json, os, pathlib, signal, sys, time

flags = dict(arg[2:].partition("=")[::2] for arg in sys.argv[2:])
name, folder = flags["name"], pathlib.Path(flags["workdir"])
assert sys.argv[1] == "island"
if flags.get("process_id", "0") != "0":  # it waits for its end
    time.sleep(300)
folder.mkdir(parents=True, exist_ok=True)
start = len(list(folder.glob("start-*")))
todo = (json.loads(flags["plan"]).get(name, []) + ["wait"] * 9)[start]
told = []
signal.signal(signal.SIGTERM, lambda *_: told.append(1))
called = {"flags": flags, "pid": os.getpid(), "devices": os.environ["JAX_NUM_CPU_DEVICES"]}
called["keys"] = os.listdir(flags["keys"]) if os.path.isdir(flags.get("keys", "")) else []
called["on host"] = os.environ["LOCAL_WORLD_SIZE"]
(folder / ".start").write_text(json.dumps(called))
(folder / ".start").rename(folder / f"start-{start}")
"""
STAND_IN += stand_in.AS_TOLD


@pytest.fixture
def folder(tmp_path):
    """The parent of the islands' folders."""
    return tmp_path / "run"


def main(argv):
    return command.main(argv, program=stand_in.program(STAND_IN))


def arguments(folder, plan, *options, islands=3, flags=()):
    return [f"--islands={islands}", *options, "--", f"--workdir={folder}", f"--plan={json.dumps(plan)}", *flags]


def starts(folder):
    """The calls of each island, by name."""
    names = sorted(path.name for path in folder.iterdir())
    return {name: [json.loads(p.read_text()) for p in sorted((folder / name).glob("start-*"))] for name in names}


def test_each_island_has_a_name_and_a_folder_and_all_have_one_roster(folder, capsys):
    plan = {"a": [0], "b": [0], "c": [0]}
    assert main(arguments(folder, plan, flags=["--config.seed", "1"])) == 0
    found = starts(folder)
    assert list(found) == ["a", "b", "c"]
    for name, [call] in found.items():
        flags = call["flags"]
        assert (flags["name"], flags["workdir"]) == (name, f"{folder}/{name}")
        assert (flags["roster"], flags["config.num_workers"]) == (f"{folder}/roster", "3")
        assert "plain_text" not in flags
        assert {"ca.crt", f"{name}.crt", f"{name}.key"} <= set(call["keys"])
        assert not os.path.exists(flags["keys"])
        assert (call["devices"], call["on host"]) == ("1", "3")
    assert capsys.readouterr().err == ""


def test_what_is_said_of_roster_keys_and_number_stays(folder):
    said = ["--roster=elsewhere", "--keys=some/keys", "--config.num_workers=8"]
    assert main(arguments(folder, {"a": [0]}, "--devices-per-process=2", islands=1, flags=said)) == 0
    [call] = starts(folder)["a"]
    assert {f"--{name}={call['flags'][name]}" for name in ("roster", "keys", "config.num_workers")} == set(said)
    assert "plain_text" not in call["flags"]
    assert call["devices"] == "2"


def test_plain_text_is_taken_only_if_it_is_asked_for(folder):
    assert main(arguments(folder, {"a": [0]}, islands=1, flags=["--plain_text"])) == 0
    assert "keys" not in starts(folder)["a"][0]["flags"]


def test_an_island_that_was_killed_is_started_again_alone(folder, capsys):
    plan = {"a": ["SIGKILL", "SIGSEGV", 0], "b": [0], "c": [75, 0]}
    assert main(arguments(folder, plan, "--restarts=2")) == 0
    assert {name: len(calls) for name, calls in starts(folder).items()} == {"a": 3, "b": 1, "c": 2}
    for first, *others in starts(folder).values():
        assert all(other["flags"] == first["flags"] for other in others)
    assert sorted(capsys.readouterr().err.splitlines()) == [
        "launch: island a was killed by SIGKILL; restart 1 of 2",
        "launch: island a was killed by SIGSEGV; restart 2 of 2",
        "launch: island c was preempted; restart 1 of 2",
    ]


@pytest.mark.parametrize(("failure", "code"), [("SIGKILL", 137), (75, 75), (1, 1)])
def test_who_stays_away_does_not_end_the_others(failure, code, folder, capsys):
    plan = {"a": [failure, failure, failure], "b": ["SIGKILL", 0]}
    assert main(arguments(folder, plan, "--restarts=1", islands=2)) == code
    assert len(starts(folder)["a"]) == (1 if failure == 1 else 2)  # an error would only repeat
    assert len(starts(folder)["b"]) == 2
    assert "island a" in capsys.readouterr().err


def test_an_island_of_several_processes_is_started_again_as_a_whole(folder, capsys):
    plan = {"a": ["SIGSEGV", 1], "b": [1]}
    assert main(arguments(folder, plan, "--processes=2", "--restarts=1", "--grace=0", islands=2)) == 1
    found = starts(folder)
    assert {name: len(calls) for name, calls in found.items()} == {"a": 2, "b": 1}
    for call in itertools.chain(*found.values()):
        assert (call["flags"]["num_processes"], call["on host"]) == ("2", "4")
    assert "island a was killed by SIGSEGV; restart 1 of 1" in capsys.readouterr().err


def test_without_a_workdir_all_islands_and_their_restarts_share_a_new_one(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    plan = {"a": ["SIGKILL", 0], "b": [0]}
    assert main(["--islands=2", "--restarts=1", "--", f"--plan={json.dumps(plan)}"]) == 0
    (folder,) = (tmp_path / "runs").iterdir()
    assert {name: len(calls) for name, calls in starts(folder).items()} == {"a": 2, "b": 1}
    assert f"--workdir=runs/{folder.name} " in capsys.readouterr().err


def test_a_bucket_keeps_its_url_and_the_roster_is_on_this_machine(capfd):
    assert command.main(["--islands=1", "--", "--workdir", "gs://bucket/run/"], program=["echo"]) == 0
    out, err = capfd.readouterr()
    roster = default_roster("gs://bucket/run")
    assert roster.startswith("runs/roster-")
    assert {"--workdir=gs://bucket/run/a", f"--roster={roster}"} <= set(out.split())
    assert roster in err


@pytest.mark.parametrize("peers", ["--roster=peers", "--join=127.0.0.1:7000", "--found"])
def test_a_job_that_is_one_island_is_left_to_take_its_folder_by_its_name(peers, capfd):
    assert command.main(["--processes=1", "--", peers, "--name=a"], program=["echo"]) == 0
    out, err = capfd.readouterr()
    assert (out.splitlines()[-1], err) == (f"island {peers} --name=a --distributed=no", "")


def test_an_island_without_a_roster_is_one_process(capfd):
    assert command.main(["--", "--name=a", "--found"], program=["echo"]) == 0
    assert capfd.readouterr().out.splitlines()[-1] == "island --name=a --found --distributed=no"


@pytest.mark.parametrize("how", ["--islands=2", "--processes=2"])
def test_only_a_single_island_can_join_by_an_address(how, capfd):
    with pytest.raises(SystemExit, match="2"):
        command.main([how, "--", "--join=127.0.0.1:7000", "--name=c"], program=["echo"])
    out, err = capfd.readouterr()
    assert (out, f"leave out {how.partition('=')[0]}" in err) == ("", True)


# Signals to the launcher itself, which runs in its own process


@pytest.fixture
def launch(folder):
    """Start the launcher, and wait until all its islands have been started."""
    launched = []

    def start(plan, *options, islands=3):
        launched.append(
            stand_in.start_launcher(STAND_IN, arguments(folder, plan, *options, islands=islands), command.__name__)
        )
        wait_until(lambda: len(list(folder.glob("*/start-*"))) == islands)
        return launched[0]

    yield start
    for call in itertools.chain(*starts(folder).values()):
        if is_alive(call["pid"]):
            os.kill(call["pid"], signal.SIGKILL)  # else it would keep the pipe open
    for process in launched:
        process.kill()
        process.communicate()


def pids(folder):
    return [call["pid"] for calls in starts(folder).values() for call in calls]


def test_sigterm_goes_on_to_all_islands_and_none_is_started_again(launch, folder):
    launcher = launch({}, "--restarts=3")
    launcher.terminate()
    _, said = launcher.communicate(timeout=120)
    assert (launcher.returncode, said) == (75, "")
    assert len(pids(folder)) == 3
    assert not any(map(is_alive, pids(folder)))


@pytest.mark.parametrize("terms", [1, 2])
def test_who_does_not_end_after_sigterm_is_killed_after_the_grace_or_a_second_one(terms, launch, folder):
    launcher = launch({"b": ["ignore"]}, "--restarts=3", f"--grace={1 if terms == 1 else 600}")
    launcher.terminate()
    if terms == 2:
        wait_until(lambda: any(folder.glob("b/told.*")))
        launcher.terminate()
    _, said = launcher.communicate(timeout=120)
    assert launcher.returncode in (75, 137)
    if terms == 1:
        notices = {name: f"launch: island {name} has not ended within 1 s (--grace), and is killed" for name in "abc"}
        assert notices["b"] in said
        assert set(said.splitlines()) <= set(notices.values())  # on a busy machine, the others are late too
    else:
        assert said == ""
    assert not any(map(is_alive, pids(folder)))


@pytest.mark.skipif(sys.platform != "linux", reason="asks the Linux kernel")
def test_islands_end_with_a_launcher_that_is_killed(launch, folder):
    launcher = launch({name: ["ignore"] for name in "abc"})
    launcher.kill()
    launcher.wait()
    wait_until(lambda: not any(map(is_alive, pids(folder))))
