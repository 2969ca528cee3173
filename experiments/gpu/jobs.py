"""Runs commands as jobs that share one GPU. Each has a time limit and a log."""

import argparse
import contextlib
import csv
import dataclasses
import fcntl
import json
import os
import pathlib
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from typing import Any, NamedTuple

from benchmarks.tables import markdown_table
from crossover_jax.trainer.launch.supervisor import POLL_SECONDS, ProcessGroup

ROOT = pathlib.Path(__file__).parents[2]
PYTHON = (sys.executable, "-P")
CROSSOVER_JAX = (*PYTHON, "-m", "crossover_jax")
ON_CPU = {"JAX_PLATFORMS": "cpu"}


class Failed(Exception):
    """A job has ended with an error or a wrong result, or has run out of time."""


class Command(NamedTuple):
    words: Sequence[str]
    variables: Mapping[str, str] = {}


@dataclasses.dataclass
class Job:
    """Commands that run in `folder`, write their logs there, and together take at most `seconds`."""

    folder: pathlib.Path
    seconds: float

    def __post_init__(self) -> None:
        self.folder = self.folder.absolute()
        self.folder.mkdir(parents=True, exist_ok=True)
        self._deadline = time.monotonic() + self.seconds

    def run(self, name: str, *commands: Command, kill_when: Callable[[], bool] = lambda: False) -> str:
        """Run the commands at once, and return the first one's standard output. Raises `Failed`."""
        logs = [self.folder / f"{name}.{index}.log" for index in range(len(commands))]
        with contextlib.ExitStack() as files, ProcessGroup() as group:
            for (words, variables), log in zip(commands, logs, strict=True):
                stdout, stderr = (files.enter_context(path.open("w")) for path in (log.with_suffix(".out"), log))
                group.start(words, cwd=self.folder, env=_environment() | dict(variables), stdout=stdout, stderr=stderr)
            while not group.poll(grace=10) and not kill_when():
                if time.monotonic() > self._deadline:
                    raise Failed(f"`{name}` has not ended in the job's {self.seconds:.0f} s: see {logs[0]}")
                time.sleep(POLL_SECONDS)
            for index, code in group.first_failures.items():
                raise Failed(f"`{name}` has ended with exit code {code}: see {logs[index]} and its .out")
        return logs[0].with_suffix(".out").read_text()


def _environment() -> dict[str, str]:
    path = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))
    sharing = {"XLA_PYTHON_CLIENT_PREALLOCATE": "false", "CROSSOVER_JAX_OFFLINE": "1", "PYTHONUNBUFFERED": "1"}
    return {**os.environ, **sharing, "PYTHONPATH": path}


def find_gpu(job: Job) -> str:
    """Return the card's name and JAX's version. Exits if JAX has no GPU, since a CPU's result must not pass for one."""
    program = "import jax; print(jax.devices('gpu')[0].device_kind, 'with JAX', jax.__version__)"
    try:
        return job.run("gpu", Command([*PYTHON, "-c", program])).strip()
    except Failed as error:
        sys.exit(f"error: JAX must have a GPU, but {error}. It needs a driver and the extra cuda12 or cuda13.")


@contextlib.contextmanager
def turn() -> Iterator[None]:
    """Wait until no other job trains. Compiling takes longer than running, so jobs compile at once and run in turn."""
    with pathlib.Path(tempfile.gettempdir(), f"crossover_jax_gpu_{os.getuid()}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def parse_flags(
    argv: Sequence[str] | None, description: str | None, models: list[str], usual: list[str], arms: list[str], out: str
) -> argparse.Namespace:
    """Parse the flags of a benchmark of models and arms. Without flags, it takes the `usual` models and all arms."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", nargs="+", choices=models, default=usual)
    parser.add_argument("--arms", nargs="+", choices=arms, default=arms)
    parser.add_argument("--rehearse", action="store_true")
    parser.add_argument("--out", type=pathlib.Path, default=out)
    parser.add_argument("--seconds", type=float, default=3600, help="the time limit of each job")
    parser.add_argument("--job", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args(argv)


def measure_all(
    commands: Mapping[tuple[str, str], Command], out: pathlib.Path, seconds: float, results: pathlib.Path | None
) -> int:
    """Run a job for each model and arm, whose last line is a row in JSON. Print the rows, and return an exit code.

    Each row replaces its like in `results` at once. Without that file, the jobs are a rehearsal on CPUs.
    """
    if results is None:
        os.environ.update(ON_CPU)
    device = "a rehearsal on CPUs" if results is None else find_gpu(Job(out, seconds))

    def measure(model: str, arm: str) -> dict[str, Any]:
        shutil.rmtree(out / f"{model}_{arm}", ignore_errors=True)  # the trainer would resume an earlier run
        output = Job(out / f"{model}_{arm}", seconds).run("job", commands[model, arm])
        return {"device": device, "model": model, "arm": arm} | json.loads(output.splitlines()[-1])

    rows = {}
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        jobs = {pool.submit(measure, *key): key for key in commands}
        for job in as_completed(jobs):
            try:
                rows[jobs[job]] = job.result()
            except Failed as error:
                print(f"error: {error}", file=sys.stderr)
            else:
                if results is not None:
                    store_row(results, job.result())
    columns = [name for name in _list_columns(list(rows.values())) if name != "device"]
    lines = [[str(rows[key].get(name, "")) for name in columns] for key in commands if key in rows]
    print(device, markdown_table(columns, lines), sep="\n\n")
    return int(len(rows) < len(commands))


def store_row(path: pathlib.Path, row: dict[str, Any]) -> None:
    """Add a row to a CSV file, in place of an earlier one of the same device, model and arm."""
    stored = list(csv.DictReader(path.read_text().splitlines())) if path.exists() else []
    rows = {(each["device"], each["model"], each["arm"]): each for each in (*stored, row)}
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, _list_columns(list(rows.values())), lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows[key] for key in sorted(rows))


def _list_columns(rows: Sequence[Mapping[str, Any]]) -> list[str]:
    return list(dict.fromkeys(name for row in sorted(rows, key=len, reverse=True) for name in row))
