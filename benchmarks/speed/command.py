"""`crossover-jax train` and `sweep` as a new user starts them: in an empty folder, with an empty cache of programs."""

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
BATCH_SIZE = 256
LM_BATCH_SIZE = 64
DATA = f"--config.dataset.data_dir={ROOT / 'data'}"
# The sweep of the README, with IID data, and `d_psgd` for the ring.
ALGORITHMS = ("allreduce", "d_psgd", "sgp", "crossover")
NUM_SEEDS = 3
CELL = ("--model=mlp", "--config.epochs=5", "--config.eval_every=1", DATA)


def whole_run(*flags: str) -> dict[str, float]:
    with _checked_out() as folder:
        seconds = _seconds_of(folder, "train", "--workdir=run", DATA, *flags)
        records = _records(folder)
    return {"total": seconds, "step": BATCH_SIZE / _speed(records), "accuracy": records[-1]["eval/mean/accuracy"]}


def lm_step(optimizer: str) -> dict[str, float]:
    with _checked_out() as folder:
        _seconds_of(folder, "train", "--workdir=run", "--config=lm", "--algorithm=diloco", f"--optimizer={optimizer}")
        return {"step": LM_BATCH_SIZE / _speed(_records(folder))}


def sweep() -> dict[str, float]:
    grid = f"--grid=algorithm={','.join(ALGORITHMS)}"
    with _checked_out() as folder:
        return {"total": _seconds_of(folder, "sweep", grid, f"--seeds={NUM_SEEDS}", *CELL)}


def resumed_run() -> dict[str, float]:
    with _checked_out() as folder:
        return {"first_start": _seconds_until_a_step(folder), "first_step": _seconds_until_a_step(folder)}


def _seconds_of(folder: pathlib.Path, *words: str) -> float:
    began = time.perf_counter()
    with _started(folder, *words) as process:
        if process.wait():
            raise RuntimeError(f"`{' '.join(words)}` ended with exit code {process.returncode}.")
    return time.perf_counter() - began


def _speed(records: list[dict[str, Any]]) -> float:
    return statistics.median(record["examples_per_second"] for record in records if "examples_per_second" in record)


def _seconds_until_a_step(folder: pathlib.Path) -> float:
    """Then the run gets SIGTERM, and saves."""

    def last_step() -> int:
        return max((record["step"] for record in _records(folder)), default=0)

    step = last_step()
    began = time.perf_counter()
    with _started(folder, "train", "--workdir=run", DATA, "--config.log_every=1") as process:
        while last_step() <= step:
            if process.poll() is not None:
                raise RuntimeError(f"the run ended before its first step, with exit code {process.returncode}.")
            time.sleep(0.05)
        return time.perf_counter() - began


@contextlib.contextmanager
def _checked_out() -> Iterator[pathlib.Path]:
    builders.prepare("fashion_mnist", data_dir=ROOT / "data")  # so that no download is timed
    with tempfile.TemporaryDirectory() as folder:
        archive = subprocess.check_output(["git", "archive", "HEAD", "crossover_jax"], cwd=ROOT)
        subprocess.run(["tar", "-x"], input=archive, cwd=folder, check=True)
        subprocess.run([sys.executable, "-m", "compileall", "-q", folder], check=True)  # as pip does
        yield pathlib.Path(folder)


@contextlib.contextmanager
def _started(folder: pathlib.Path, *words: str) -> Iterator[subprocess.Popen]:
    command = [sys.executable, "-m", "crossover_jax", *words]
    with subprocess.Popen(command, cwd=folder, env=os.environ | {cache.VARIABLE: str(folder / "cache")}) as process:
        try:
            yield process
        finally:
            process.terminate()


def _records(folder: pathlib.Path) -> list[dict[str, Any]]:
    path = folder / "run" / "metrics.jsonl"
    *whole_lines, _ = path.read_text().split("\n") if path.exists() else [""]
    return [json.loads(line) for line in whole_lines]
