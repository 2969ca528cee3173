"""`crossover-jax doctor` as a user runs it: its table, its JSON and its exit code."""

import contextlib
import io
import json
import os
import re
import subprocess
import sys

import jax
import pytest

from crossover_jax.commands import doctor
from crossover_jax.commands.checks.checkup import Checkup
from crossover_jax.commands.checks.outcome import Outcome
from crossover_jax.trainer import resume_check
from crossover_jax.trainer.launch.job import free_port
from tests import extras
from tests.cases import where_installed

CHECKS = [
    "devices",
    "exchanges",
    "overlapped Crossover",
    "diloco's codes",
    "training by AllReduce",
    "training by Crossover",
    "training by streamed diloco",
    *where_installed(["islands' outer step"]),
    "save and resume",
]
RELEASED_KEYS = {"title", "platform", "hosts", "workers", "link", "exchanges", "beside"}
RELEASED_KEYS_OF_EXCHANGES = {"name", "error", "worker", "allowed", "seconds", "planned", "permutes", "compiled"}
RELEASED_KEYS_OF_TIMES = {"both", "compute", "exchange", "hidden"}
# Faults, as code that runs before the command.
ONLY_THESE_CHECKS = """
from crossover_jax.commands.checks import checkup
run_check = checkup.Checkup.run
checkup.Checkup.run = lambda self, name, *a, **k: name in {names} and run_check(self, name, *a, **k)
"""
WRONG_PERMUTATION = """
from crossover_jax.exchange import lowering
permute = lowering.permute
lowering.permute = lambda x, axis, peers, _=None: permute(x, axis, peers[1::-1] + peers[2:])
"""
WRONG_CODE = """
from crossover_jax.exchange import signs
packed = signs.packed
signs.packed = lambda codes, *rest: packed(codes.at[7].set(codes[7] ^ 1), *rest)
"""
STOPS_AT_EXCHANGES = """
import os, signal
from crossover_jax.commands import device_checks
device_checks.Trial.link = lambda *args: os.kill(os.getpid(), signal.{})
"""


@pytest.fixture(scope="module")
def library_alone(tmp_path_factory):
    return extras.create_environment([], tmp_path_factory.mktemp("environment"))


@pytest.fixture
def start(tmp_path):
    """Starts a process of `doctor`, which ends with the test. The first process writes `doctor.json`."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}

    def start(python, *flags, before=""):
        program = f"{before}\nfrom crossover_jax.__main__ import run\nrun()"
        command = [python, "-c", program, "doctor", f"--out={tmp_path / 'doctor.json'}", *flags]
        command.append(f"--report={tmp_path / 'doctor.md'}")
        folder = extras.ROOT if python == sys.executable else tmp_path
        process = subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True)
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    with contextlib.ExitStack() as stack:
        yield start


def joined():
    return "--devices=1", "--processes=2", f"--coordinator=127.0.0.1:{free_port()}"


def results(process):
    """The exit code, the result of each check in the table, and the whole output."""
    output = process.communicate()[0]
    rows = re.findall(r"^\| (.+?) +\| (ok|skipped|warning|FAILED) +\|", output, re.MULTILINE)
    return process.returncode, dict(rows), output


@pytest.mark.parametrize(
    ("devices", "processes"),
    [(1, 1), pytest.param(8, 1, marks=pytest.mark.slow), pytest.param(1, 2, marks=pytest.mark.slow)],
)
def test_it_passes_with_the_library_alone(devices, processes, library_alone, start, tmp_path):
    together = joined()
    flags = [[*together, f"--process={i}"] for i in range(2)] if processes > 1 else [[f"--devices={devices}"]]
    first, *others = [start(library_alone, *each) for each in flags]
    code, table, output = results(first)
    assert code == 0, output
    assert [results(other)[0] for other in others] == [0] * len(others)
    assert table.pop("devices") in ("ok", "warning")  # this machine may have an accelerator
    assert table.pop("step times") in ("ok", "warning")
    assert "\nVerdict: " in output
    assert ("\nTrain with: --" in output) == (devices * processes > 1)
    assert table == dict.fromkeys(CHECKS[1:-1], "ok") | {"save and resume": "skipped"}
    assert "| jaxlib " in output
    assert "flax" not in output
    report = json.loads((tmp_path / "doctor.json").read_text())
    public = (tmp_path / "doctor.md").read_text()
    assert "| jaxlib " in public
    assert ("\nVerdict: " in public) == (devices * processes > 1)
    assert not re.search(rf"\b{re.escape(report['hosts'][0])}\b|127\.0|{re.escape(str(tmp_path))}", public)
    assert report.keys() >= RELEASED_KEYS
    assert [x.keys() for x in report["exchanges"]] == [RELEASED_KEYS_OF_EXCHANGES] * 6
    assert [step["name"] for step in report["steps"][:3]] == ["AllReduce", "Crossover", "streamed diloco"]
    assert all(step.keys() == {"name", *RELEASED_KEYS_OF_TIMES} for step in report["steps"])
    assert set(report["beside"] or ()) == (RELEASED_KEYS_OF_TIMES if devices * processes > 1 else set())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "check", "said"),
    where_installed(
        [
            (WRONG_PERMUTATION, "exchanges", r"`crossover` is 0\.\d+ off its matrices at worker [01]"),
            (WRONG_CODE, "islands' outer step", r"\d+ of 131,072 weights are up to"),
        ]
    ),
    ids=where_installed(["permutation", "islands' code"]),
)
def test_a_fault_fails_its_check(fault, check, said, library_alone, start):
    before = fault + ONLY_THESE_CHECKS.format(names=["devices", "exchanges", "islands' outer step"])
    code, _, output = results(start(library_alone, "--devices=4", "--workers=4", before=before))
    assert code == 1
    assert re.search(rf"^\* {check}: {said}", output, re.MULTILINE)
    assert output.endswith(f"\nFAILED: {check}.\n")


@pytest.mark.parametrize("process", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_a_peer_that_never_starts_ends_by_the_time_out(process, library_alone, start):
    code, table, output = results(start(library_alone, *joined(), f"--process={process}", "--timeout=5"))
    assert (code, table) == (1, {"devices": "FAILED"})
    assert "no answer in 5 s, at joining the other processes: a process was not started" in output


@pytest.mark.slow
@pytest.mark.parametrize(("signal", "said"), [("SIGSTOP", "no answer in 25 s, at the link"), ("SIGKILL", "")])
def test_a_peer_that_stops_answering_fails_the_check_that_waits_for_it(signal, said, library_alone, start, tmp_path):
    flags = *joined(), "--timeout=25"
    start(library_alone, *flags, "--process=1", before=STOPS_AT_EXCHANGES.format(signal))
    code, table, output = results(start(library_alone, *flags, "--process=0"))
    assert (code, list(table)) == (1, ["devices", "exchanges"])
    assert f"* exchanges: {said}" in output
    assert json.loads((tmp_path / "doctor.json").read_text())["checks"][-1]["result"] == "FAILED"


@pytest.mark.slow
def test_processes_that_were_started_otherwise_all_fail(library_alone, start):
    flags = joined()
    first, second = (start(library_alone, *flags, f"--process={i}", f"--megabytes={i + 1}") for i in range(2))
    code, table, output = results(first)
    assert (code, table, results(second)[0]) == (1, {"devices": "FAILED"}, 1)
    assert "--megabytes is 1.0 on process 0, but 2.0 on process 1" in output


def test_a_backend_that_does_not_start_leaves_a_table(library_alone, start):
    before = "import os; os.environ['JAX_PLATFORMS'] = 'nothing'"
    code, table, output = results(start(library_alone, before=before))
    assert (code, table) == (1, {"devices": "FAILED"})
    assert "* devices: Unable to initialize backend 'nothing'" in output
    assert "| jaxlib " in output


def test_a_check_is_flushed_as_it_ends():
    written = io.BytesIO()
    with contextlib.redirect_stdout(io.TextIOWrapper(written)), Checkup(600, None) as checkup:
        checkup.run("first", lambda: Outcome("ok", "fine"))
        assert written.getvalue() == b"first: ok, fine\n"


def test_an_error_fails_its_check_and_the_others_go_on(capsys):
    with Checkup(600, None) as checkup:
        checkup.run("first", lambda: 1 / 0)
        checkup.run("second", lambda: Outcome("ok", "fine"))
        assert checkup.finish() == 1
    output = capsys.readouterr().out
    assert re.search(r"\| second \| ok +\| fine ", output)
    assert "* first: division by zero: do not train" in output
    assert output.endswith("FAILED: first.\n")


@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, 2])
def test_with_the_trainer_it_saves_and_resumes(processes, start, tmp_path):
    before, together = ONLY_THESE_CHECKS.format(names=["devices", "save and resume"]), joined()
    flags = [[*together, f"--process={i}"] for i in range(2)] if processes > 1 else [["--devices=1"]]
    first, *others = [start(sys.executable, *x, f"--workdir={tmp_path / 'shared'}", before=before) for x in flags]
    code, table, output = results(first)
    assert (code, table["save and resume"]) == (0, "ok"), output
    assert [results(other)[0] for other in others] == [0] * len(others)
    assert "the bits of a run that never stopped" in output
    assert "held-out" not in output
    assert not list((tmp_path / "shared").iterdir())


@pytest.mark.slow
def test_a_resume_that_loses_the_momentum_fails(tmp_path, monkeypatch):
    trainer = sys.modules["crossover_jax.trainer.train"]
    restore = trainer.first_or_restored

    def without_momentum(*args):
        start = restore(*args)
        zeros = jax.tree.map(lambda x: x * 0 if x.ndim > 1 else x, start.state.algorithm)
        return start._replace(state=start.state._replace(algorithm=zeros))

    monkeypatch.setattr(trainer, "first_or_restored", without_momentum)
    assert resume_check.check(str(tmp_path))[:2] == ("FAILED", "other weights")


def test_hosts_without_a_shared_folder_skip_the_checkpoint():
    outcome = doctor._run_resume_check(pytest.fail, None, is_one_machine=False)
    assert outcome == ("skipped", "needs `--workdir`, a folder that all hosts mount", "")
