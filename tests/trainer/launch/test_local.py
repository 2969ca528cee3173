"""The launcher of many processes on one machine, with a stand-in for `train`: what it restarts, and with what."""

import itertools
import json
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import sysconfig
import venv

import pytest

from crossover_jax.trainer.launch import failures, job, local, shrinking
from crossover_jax.trainer.launch.flags import find_flag_value, replace_flags
from tests.trainer import stand_in
from tests.trainer.stand_in import is_alive, wait_until

# Starts and signals processes: run by `make test-tools`.
pytestmark = pytest.mark.tools

ROOT = pathlib.Path(__file__).parents[3]
# Records how it was called, and waits for all others. Then it does what the plan says for its process and this start:
# end with a code, die of a signal, wait for SIGTERM and end with 75 (the default), or ignore SIGTERM.
STAND_IN = """
import json, os, pathlib, signal, sys, time

flags = dict(arg[2:].split("=", 1) for arg in sys.argv[2:])
own, folder = flags.get("process_id", "0"), pathlib.Path(flags["workdir"])
start = len(list(folder.glob(f"*-{own}")))
plan = json.loads(flags["plan"])
todo = plan[min(start, len(plan) - 1)].get(own, "wait")
told = []
signal.signal(signal.SIGTERM, lambda *_: told.append(1))
environment = [os.environ["JAX_NUM_CPU_DEVICES"], os.environ["LOCAL_WORLD_SIZE"]]
called = {"args": sys.argv[1:], "flags": flags, "pid": os.getpid(), "environment": environment}
(folder / f".{own}").write_text(json.dumps(called))
(folder / f".{own}").rename(folder / f"{start}-{own}")
while len(list(folder.glob(f"{start}-*"))) < int(flags.get("num_processes", 1)):
    time.sleep(0.01)
"""
STAND_IN += stand_in.AS_TOLD
WIDE = shrinking.Shape(4, 8, devices=2, batch_size=256, eval_batch_size=1024)


@pytest.fixture
def folder(tmp_path):
    """The folder in which the stand-in writes."""
    (tmp_path / "calls").mkdir()
    return tmp_path / "calls"


def main(argv):
    return local.main(argv, program=stand_in.program(STAND_IN))


def arguments(folder, plan, *options, flags=(), processes=2):
    train_flags = [f"--workdir={folder}", f"--plan={json.dumps(plan)}", *flags]
    return [f"--processes={processes}", "--grace=0.3", *options, "--", *train_flags]


def starts(folder):
    """The calls of all processes, `[start][process]`."""
    paths = sorted(folder.glob("*-*"))  # fewer than ten starts
    return [[json.loads(p.read_text()) for p in group] for _, group in itertools.groupby(paths, lambda p: p.name[0])]


def assert_none_is_left(folder):
    for call in itertools.chain(*starts(folder)):
        assert not is_alive(call["pid"])


@pytest.mark.parametrize("devices", ["--devices-per-process=5", "--devices_per_process=5"])
def test_all_processes_that_end_well_are_one_start(devices, folder, capsys):
    assert main(arguments(folder, [{"0": 0, "1": 0}], "--restarts=3", devices)) == 0
    ((first, second),) = starts(folder)
    assert first["args"][0] == "train"
    assert (first["environment"], first["flags"]["num_processes"]) == (["5", "2"], "2")
    assert first["flags"]["coordinator"] == second["flags"]["coordinator"]
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("failure", "said"),
    [
        ("SIGKILL", "process 1 was killed by SIGKILL"),
        ("SIGSEGV", "process 1 was killed by SIGSEGV"),
        ("SIGABRT", "process 1 was killed by SIGABRT"),
        (75, "the job was preempted"),
        (137, "process 1 ended with 137"),
    ],
)
def test_all_start_again_on_another_port_after_a_death_or_a_preemption(failure, said, folder, capsys, monkeypatch):
    ports = iter([7001, 7002])
    monkeypatch.setattr(job, "free_port", lambda: next(ports))
    flags = ["--config.num_workers=8", "--resume_workers=average"]
    plan = [{"1": failure}, {"0": 0, "1": 0}]
    assert main(arguments(folder, plan, "--restarts=2", flags=flags)) == 0
    before, after = starts(folder)
    assert [call["flags"]["coordinator"] for call in before + after] == ["localhost:7001"] * 2 + ["localhost:7002"] * 2
    for was, now in zip(before, after, strict=True):
        assert [x for x in was["args"] if "coordinator" not in x] == [x for x in now["args"] if "coordinator" not in x]
    assert capsys.readouterr().err == f"launch: {said}; restart 1 of 2\n"
    assert_none_is_left(folder)


@pytest.mark.parametrize("code", [1, 2, 130])
def test_an_error_that_would_come_again_is_not_restarted(code, folder, capsys):
    assert main(arguments(folder, [{"1": code}], "--restarts=3")) == code
    assert len(starts(folder)) == 1
    assert capsys.readouterr().err == ""
    assert_none_is_left(folder)


@pytest.mark.parametrize("restarts", [0, 2])
@pytest.mark.parametrize(("failure", "code"), [("SIGKILL", 137), (75, 75)])
def test_restarts_are_limited(restarts, failure, code, folder, capsys):
    plan = [{"0": failure}] * (restarts + 1) + [{"0": 0, "1": 0}]
    assert main(arguments(folder, plan, f"--restarts={restarts}")) == code
    assert len(starts(folder)) == restarts + 1
    assert capsys.readouterr().err.count("; restart ") == restarts


@pytest.mark.parametrize(
    ("at_once", "blamed"),
    [
        ({}, {}),
        ({0: -9, 1: -9}, {0: -9, 1: -9}),
        ({0: 1, 1: -9, 2: -6}, {1: -9}),  # its peers fail before the same poll: seen in training
        ({0: 1, 1: -6}, {0: 1}),
        ({0: 75, 1: 1, 2: 75}, {0: 75, 2: 75}),
        ({0: -6}, {0: -6}),
    ],
)
def test_of_those_that_fail_at_once_the_one_whom_the_others_missed_is_to_blame(at_once, blamed):
    assert failures.find_root_failures(at_once) == blamed


@pytest.mark.parametrize(
    ("shape", "dead", "processes", "workers"),
    [
        (WIDE, 0, 4, 8),
        (WIDE, 1, 2, 4),  # 6 workers do not divide 256
        (WIDE, 2, 2, 4),
        (WIDE, 3, 1, 2),
        (WIDE._replace(batch_size=240, eval_batch_size=960), 1, 3, 6),
        (WIDE._replace(workers=2), 1, 2, 1),  # a worker of two processes
        (WIDE._replace(workers=2), 3, None, None),  # half a worker
        (WIDE._replace(workers=4, batch_size=24, eval_batch_size=24, devices=1), 1, 3, 3),
        (WIDE._replace(workers=4, batch_size=24, eval_batch_size=24, devices=1, micro_batches=3), 1, 2, 2),
        (WIDE._replace(workers=4, batch_size=36, eval_batch_size=36, devices=8), 1, None, None),  # 24, 16, 8 devices
        (WIDE._replace(workers=4, batch_size=36, eval_batch_size=36, devices=8, tensor=8), 1, 3, 3),
        (WIDE._replace(workers=4, batch_size=24, devices=1), 1, 2, 2),  # 3 do not divide the 1024 of an evaluation
        (WIDE, 4, None, None),
    ],
)
def test_a_job_shrinks_to_the_most_processes_whose_workers_share_the_batch(shape, dead, processes, workers):
    smaller = shrinking.shrunk(shape, dead)
    assert (smaller and smaller[:2]) == (processes and (processes, workers))


def test_a_job_shrinks_to_workers_that_share_the_batch_that_its_run_has_chosen(folder, monkeypatch):
    monkeypatch.setattr(local, "read_shape", lambda job: shrinking.Shape(3, 3, 1, batch_size=24, eval_batch_size=24))
    (folder / "config.json").write_text('{"batch_size": 3}')
    main(arguments(folder, [{"2": "SIGKILL"}, {"0": 1}], "--restarts=1", "--shrink", processes=3))
    assert [len(start) for start in starts(folder)] == [3, 1]


def test_a_shrunk_job_has_fewer_processes_and_workers_each_time(folder, capsys, monkeypatch):
    monkeypatch.setattr(local, "read_shape", lambda job: WIDE)
    flags = ["--config.num_workers=8", "--config.seed=1", "--resume_workers=average"]
    plan = [{"3": "SIGKILL"}, {"1": 75}, {"1": "SIGKILL"}, {"0": "SIGKILL"}]
    options = ["--restarts=5", "--shrink"]
    assert main(arguments(folder, plan, *options, flags=flags, processes=4)) == 137
    found = [[call["flags"] for call in start] for start in starts(folder)]
    assert [len(start) for start in found] == [4, 2, 2, 1]
    assert [start[0].get("num_processes") for start in found] == ["4", "2", "2", None]
    assert [start[0]["config.num_workers"] for start in found] == ["8", "4", "4", "2"]
    assert [start[0]["resume_workers"] for start in found] == ["average"] + ["overlap"] * 3
    for call in itertools.chain(*starts(folder)):
        names = [arg.split("=")[0] for arg in call["args"]]
        assert sorted(names) == sorted(set(names))
        assert call["flags"]["config.seed"] == "1"
    assert capsys.readouterr().err.splitlines() == [
        "launch: process 3 was killed by SIGKILL; restart 1 of 5 with 2 of 4 processes and 4 of 8 workers "
        "(3 processes would be 6 workers, which do not divide the batch of 256)",
        "launch: the job was preempted; restart 2 of 5",
        "launch: process 1 was killed by SIGKILL; restart 3 of 5 with 1 of 2 processes and 2 of 4 workers",
        "launch: process 0 was killed by SIGKILL; nothing is left that could train",
    ]


def test_who_aborts_has_lost_nothing_to_shrink_by(folder, monkeypatch):
    monkeypatch.setattr(local, "read_shape", lambda job: WIDE)
    plan = [{"2": "SIGABRT"}, dict.fromkeys("0123", 0)]
    assert main(arguments(folder, plan, "--restarts=1", "--shrink", processes=4)) == 0
    assert [len(start) for start in starts(folder)] == [4, 4]


@pytest.mark.parametrize(
    "before",
    [
        [],
        ["--config.num_workers=8"],
        ["--config.num_workers", "8", "--resume_workers", "average"],
        ["--resume-workers", "average"],
        ["-config.num_workers=8", "--config.num_workers=4", "--resume_workers=overlap"],
    ],
)
def test_flags_are_replaced_however_they_are_written(before):
    flags = ["--workdir=x", *before, "--config.num_workers_else=1"]
    found = replace_flags(flags, {"config.num_workers": "2", "resume_workers": "overlap"})
    kept = ["--workdir=x", "--config.num_workers_else=1"]
    assert found == [*kept, "--config.num_workers=2", "--resume_workers=overlap"]


def test_the_numbers_come_from_the_config_as_train_reads_it():
    code = (
        "import sys; from crossover_jax.trainer.launch import job, shrinking\n"
        "print(tuple(shrinking.read_shape(job.Job(sys.argv[1:], processes=3, devices=2))))"
    )
    flags = [
        "--config.num_workers=6",
        "--config.batch_size=96",
        "--config.eval_batch_size=60",
        "--config.inner.tensor=2",
    ]
    done = subprocess.run([sys.executable, "-c", code, *flags], cwd=ROOT, capture_output=True, text=True)
    assert done.stdout == f"{(3, 6, 2, 96, 60, 1, 2)}\n", done.stderr


def test_a_config_that_cannot_be_loaded_is_one_line():
    options = ["--restarts=1", "--shrink", "--", "--config.num_worker=6"]
    done = subprocess.run(
        [sys.executable, "-m", "crossover_jax", "launch", *options], cwd=ROOT, capture_output=True, text=True
    )
    assert done.returncode == 1
    assert done.stderr.startswith("error: unknown key in --config")
    assert done.stderr.count("\n") == 1


@pytest.mark.parametrize(
    ("wrong", "said"),
    [
        (["--shrink"], "--shrink needs --restarts"),
        (["--processes=-1"], "`--processes` must not be negative, got -1"),
    ],
)
def test_flags_that_do_not_fit_are_refused(wrong, said, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(wrong)
    assert said in capsys.readouterr().err


# The run's folder


def test_without_a_workdir_each_launch_has_a_new_one_in_which_it_restarts(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(local.time, "strftime", lambda _: "the-same-second")
    plan = [{"1": "SIGKILL"}, {"0": 0, "1": 0}]
    for _ in range(2):
        assert main(["--grace=0", "--restarts=1", "--", f"--plan={json.dumps(plan)}"]) == 0
    said = capsys.readouterr().err
    folders = list(pathlib.Path("runs").iterdir())
    assert [len(starts(folder)) for folder in folders] == [2, 2]
    for folder in folders:
        assert said.count(f"--workdir={folder} ") == 1


def test_a_launch_that_wrote_nothing_leaves_no_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert local.main([], program=["false"]) == 1
    assert list((tmp_path / "runs").iterdir()) == []


def test_where_no_folder_can_be_made_it_asks_for_one(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "runs").touch()
    with pytest.raises(SystemExit, match="`--workdir` must be given after --"):
        main([])


def test_a_workdir_in_a_flag_file_counts(tmp_path):
    file = tmp_path / "flags"
    file.write_text(f"--workdir=runs/b\n# --workdir=runs/c\n--flagfile={file}\n")
    assert find_flag_value(["--workdir=runs/a", f"--flagfile={file}"], "workdir") == "runs/b"
    assert find_flag_value(["--flagfile", str(file), "--workdir=runs/d"], "workdir") == "runs/d"
    with pytest.raises(SystemExit, match="--flagfile must be a text file that can be read"):
        find_flag_value([f"--flagfile={tmp_path / 'missing'}"], "workdir")


def test_a_clone_that_is_not_installed_starts_its_own_package_from_any_folder(tmp_path):
    clone = tmp_path / "clone"
    shutil.copytree(ROOT / "crossover_jax", clone / "crossover_jax")
    (clone / "launch.py").write_text(
        "import sys; from crossover_jax.trainer.launch import local; sys.exit(local.main(sys.argv[1:]))"
    )
    (clone / "crossover_jax/__main__.py").write_text("import sys; print(__file__, sys.argv[1])")
    (tmp_path / "crossover_jax").mkdir()  # another one, in the working directory
    (tmp_path / "crossover_jax/__init__.py").write_text("raise SystemExit('the wrong package')")
    # This Python has the packages of ours, but not the link to this project.
    venv.create(tmp_path / "venv", symlinks=True)
    (packages,) = (tmp_path / "venv").glob("lib/*/site-packages")
    (packages / "others.pth").write_text(sysconfig.get_path("purelib"))
    done = subprocess.run(
        [tmp_path / "venv/bin/python", clone / "launch.py", "--processes=1"],
        cwd=tmp_path,
        env={name: value for name, value in os.environ.items() if name != "PYTHONPATH"},
        capture_output=True,
        text=True,
    )
    assert done.stdout.endswith(f"\n{clone}/crossover_jax/__main__.py train\n"), done.stderr


# Signals to the launcher itself, which runs in its own process


@pytest.fixture
def launch(folder):
    """Start the launcher, and wait until `waiting` processes wait for signals."""
    launched = []

    def start(plan, *options, waiting=2):
        launched.append(stand_in.start_launcher(STAND_IN, arguments(folder, plan, *options)))
        wait_until(lambda: len(list(folder.glob("*-*"))) == waiting)
        return launched[0]

    yield start
    for call in itertools.chain(*starts(folder)):
        if is_alive(call["pid"]):
            os.kill(call["pid"], signal.SIGKILL)  # else it would keep the pipe open
    for process in launched:
        process.kill()
        process.communicate()


def test_sigterm_goes_on_to_all_processes_and_nothing_is_restarted(launch, folder):
    launcher = launch([{}], "--restarts=3")
    launcher.terminate()
    _, said = launcher.communicate(timeout=120)
    assert (launcher.returncode, said) == (75, "")
    assert len(starts(folder)) == 1
    assert_none_is_left(folder)


@pytest.mark.parametrize("grace", [0, 600])
def test_after_sigterm_the_others_have_their_grace(grace, launch, folder):
    launcher = launch([{"1": "ignore"}], "--restarts=3", f"--grace={grace}")
    launcher.terminate()
    if grace:
        first, _ = starts(folder)[0]
        wait_until(lambda: not pathlib.Path(f"/proc/{first['pid']}").exists())  # the launcher has seen its end
        (folder / "release").touch()
    _, said = launcher.communicate(timeout=120)
    assert (folder / "released").exists() == bool(grace)
    assert (launcher.returncode, said) == (75, "")
    assert len(starts(folder)) == 1
    assert_none_is_left(folder)


def test_a_second_sigterm_kills(launch, folder):
    launcher = launch([{"0": "ignore", "1": "ignore"}], "--restarts=3")
    launcher.terminate()
    wait_until(lambda: len(list(folder.glob("told.*"))) == 2)
    assert launcher.poll() is None
    launcher.terminate()
    _, said = launcher.communicate(timeout=120)
    assert (launcher.returncode, said) == (137, "")
    assert len(starts(folder)) == 1
    assert_none_is_left(folder)


def test_ctrl_c_lets_all_save_and_a_second_one_kills(launch, folder):
    launcher = launch([{"0": "ignore", "1": "ignore"}], "--restarts=3")
    launcher.send_signal(signal.SIGINT)
    wait_until(lambda: len(list(folder.glob("told.*"))) == 2)
    assert launcher.poll() is None
    launcher.send_signal(signal.SIGINT)
    assert launcher.wait(timeout=120) == 130
    assert_none_is_left(folder)


@pytest.mark.skipif(sys.platform != "linux", reason="asks the Linux kernel")
def test_processes_end_with_a_launcher_that_is_killed(launch, folder):
    launcher = launch([{"0": "ignore", "1": "ignore"}])
    pids = [call["pid"] for call in starts(folder)[0]]
    assert all(map(is_alive, pids))
    launcher.kill()
    launcher.wait()
    wait_until(lambda: not any(map(is_alive, pids)))


def test_processes_that_were_started_end_when_another_cannot_be(folder, monkeypatch):
    started, popen = [], subprocess.Popen

    def third_fails(*args, **kwargs):
        if len(started) == 2:
            raise OSError("no more processes")
        started.append(popen(*args, **kwargs))
        return started[-1]

    monkeypatch.setattr(subprocess, "Popen", third_fails)
    with pytest.raises(OSError, match="no more processes"):
        main(arguments(folder, [{}], processes=3))
    assert [process.returncode for process in started] == [-signal.SIGKILL] * 2
