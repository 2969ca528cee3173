"""`crossover-jax train` as a new user starts it: in an empty folder, with an empty cache of programs."""

import contextlib
import json
import os
import pathlib
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from typing import Any

from crossover_jax.trainer.data import builders
from crossover_jax.trainer.files import cache

ROOT = pathlib.Path(__file__).parents[2]
RELEASE = "b77b073"  # version 0.5
BATCH_SIZE = 256


def whole_run(*flags: str, commit: str = "HEAD") -> dict[str, float]:
    with _checked_out(commit) as folder:
        builders.prepare("fashion_mnist", data_dir=ROOT / "data")  # so that no download is timed
        began = time.perf_counter()
        with _training(folder, *flags) as process:
            if process.wait():
                raise RuntimeError(f"the run of {commit} ended with exit code {process.returncode}.")
        seconds = time.perf_counter() - began
        records = _records(folder)
    speed = statistics.median(record["examples_per_second"] for record in records if "examples_per_second" in record)
    return {"total": seconds, "step": BATCH_SIZE / speed, "accuracy": records[-1]["eval/mean/accuracy"]}


def resumed_run(commit: str = "HEAD") -> dict[str, float]:
    with _checked_out(commit) as folder:
        return {"first_start": _seconds_until_a_step(folder), "first_step": _seconds_until_a_step(folder)}


def _seconds_until_a_step(folder: pathlib.Path) -> float:
    """Then the run gets SIGTERM, and saves."""

    def last_step() -> int:
        return max((record["step"] for record in _records(folder)), default=0)

    step = last_step()
    began = time.perf_counter()
    with _training(folder, "--config.log_every=1") as process:
        while last_step() <= step:
            if process.poll() is not None:
                raise RuntimeError(f"the run ended before its first step, with exit code {process.returncode}.")
            time.sleep(0.05)
        return time.perf_counter() - began


@contextlib.contextmanager
def _checked_out(commit: str) -> Iterator[pathlib.Path]:
    with tempfile.TemporaryDirectory() as folder:
        archive = subprocess.check_output(["git", "archive", commit, "crossover_jax"], cwd=ROOT)
        subprocess.run(["tar", "-x"], input=archive, cwd=folder, check=True)
        subprocess.run([sys.executable, "-m", "compileall", "-q", folder], check=True)  # as pip does
        yield pathlib.Path(folder)


@contextlib.contextmanager
def _training(folder: pathlib.Path, *flags: str) -> Iterator[subprocess.Popen]:
    command = [sys.executable, "-m", "crossover_jax", "train", "--workdir=run", *flags]
    command.append(f"--config.dataset.data_dir={ROOT / 'data'}")
    with subprocess.Popen(command, cwd=folder, env=os.environ | {cache.VARIABLE: str(folder / "cache")}) as process:
        try:
            yield process
        finally:
            process.terminate()


def _records(folder: pathlib.Path) -> list[dict[str, Any]]:
    path = folder / "run" / "metrics.jsonl"
    *whole_lines, _ = path.read_text().split("\n") if path.exists() else [""]
    return [json.loads(line) for line in whole_lines]
