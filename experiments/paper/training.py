"""Trains the missing runs of the study, each by `train.py` in a process with a core or a GPU of its own."""

import os
import pathlib
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence

from tqdm import tqdm

from crossover_jax.trainer import processes
from crossover_jax.trainer.data.host import available_cores
from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.files.workdir import METRICS, all_rows
from experiments.paper.arms import ROOT, Problem, flags_of
from experiments.studies.study import KEY, Row, Run, Study, missing_runs, run_of

TRAIN = "experiments/train.py"
POLL_SECONDS = 0.5
HUGE_PAGES = {"GLIBC_TUNABLES": "glibc.malloc.hugetlb=1"}  # glibc maps the workers' buffers anew at every step
SCORES = {  # a column, its key in a run's metrics, and its factor
    "accuracy": ("eval/mean/accuracy", 100),
    "workers_accuracy": ("eval/workers/accuracy", 100),
    "loss": ("eval/mean/loss", 1),
    "consensus_distance": ("consensus_distance", 1),
    "wire_bytes_per_step": ("wire_bytes_per_step", 1),
}
COLUMNS = (*KEY, *SCORES, "seconds", "code", "flags")
DIVERGED = "lower `config.schedule.learning_rate`"  # the advice with which the trainer ends such a run
Slot = tuple[str, ...]  # the words in front of a command that give it a part of this machine


class Job:
    """A run in progress. Its folder is named after its flags, so the trainer resumes it, and no other."""

    def __init__(self, run: Run, flags: list[str], slot: Slot, folder: pathlib.Path, data_dir: str):
        self.run = run
        self.flags = shlex.join(flags)
        self.workdir = folder / f"{run.arm.replace(' ', '-')}-{processes.digest(self.flags.encode())}"
        self.output = self.workdir.with_suffix(".log")
        self.began = time.perf_counter()
        folders = [f"--workdir={self.workdir}", f"--config.dataset.data_dir={data_dir}"]
        with open(self.output, "w") as output:
            command = [*slot, sys.executable, TRAIN, *flags, *folders]
            # In a session of its own, so that Ctrl-C reaches it once, from us, and it saves its state.
            self.process = subprocess.Popen(
                command, cwd=ROOT, env=HUGE_PAGES | os.environ, stdout=output, stderr=output, start_new_session=True
            )

    def last_metrics(self) -> Row:
        rows = list(all_rows(self.workdir)) if (self.workdir / METRICS).exists() else []
        return rows[-1] if rows else {}

    def result(self) -> Row:
        """The row of a run that has ended, without scores if it diverged. Raises `ValueError` for any other failure."""
        scores = {}
        if self.process.returncode == 0:
            metrics = self.last_metrics()
            scores = {name: round(factor * metrics[key], 5) for name, (key, factor) in SCORES.items() if key in metrics}
        elif DIVERGED not in (output := self.output.read_text()):
            ending = "\n".join(output.splitlines()[-8:])
            raise ValueError(
                f"{self.run.arm} failed with exit code {self.process.returncode}; {self.output} ends:\n{ending}"
            )
        seconds = round(time.perf_counter() - self.began)
        return self.run._asdict() | scores | {"seconds": seconds, "code": processes.code_version(), "flags": self.flags}


def stored_rows(problem: Problem, study: Study, results: pathlib.Path) -> list[Row]:
    """The rows of the study's arms. Raises `ValueError` if one was trained with other flags than it would be now."""
    rows = [row for row in csv_rows.read(results) if row["arm"] in study.arms]
    for row in rows:
        if other := set(shlex.split(row["flags"])) ^ set(flags_of(problem, study, run_of(row))):
            raise ValueError(
                f"`--results` must hold runs of this study, got {results}, where {row['arm']!r} differs in "
                f"{' '.join(sorted(other))}: name another file."
            )
    return rows


def train_missing(
    problem: Problem, study: Study, slots: Sequence[Slot], *, results: pathlib.Path, folder: pathlib.Path, data_dir: str
) -> None:
    """Append a row to `results` for each run that has none. However this ends, unfinished runs save their state."""
    rows = stored_rows(problem, study, results)
    folder.mkdir(parents=True, exist_ok=True)
    jobs: dict[int, Job] = {}
    progress = tqdm(initial=len(rows), unit="run", smoothing=0, disable=None)
    try:
        while (missing := missing_runs(study, rows)) or jobs:
            waiting = [run for run in missing if all(job.run != run for job in jobs.values())]
            free = [index for index in range(len(slots)) if index not in jobs]
            for index, run in zip(free, waiting, strict=False):
                jobs[index] = Job(run, flags_of(problem, study, run), slots[index], folder, data_dir)
            progress.total = len(rows) + len(missing)
            epochs = " ".join(f"{job.last_metrics().get('epoch', 0):.1f}" for job in jobs.values())
            progress.set_postfix_str(f"at epochs {epochs} of {problem.epochs:g}")
            time.sleep(POLL_SECONDS)
            for index in [index for index, job in jobs.items() if job.process.poll() is not None]:
                rows.append(jobs.pop(index).result())
                csv_rows.append(results, rows[-1:], COLUMNS)
                progress.update()
                progress.write(f"{len(rows)}/{progress.total} {_line_of(rows[-1])}")
                sys.stdout.flush()
    finally:
        progress.close()
        for job in jobs.values():
            job.process.terminate()
        for job in jobs.values():
            job.process.wait()


def slots_of_machine() -> list[Slot]:
    """One for each GPU, or else for each core: small convolutions gain little from a second one."""
    program = "import jax; print(jax.default_backend(), jax.local_device_count())"  # this process must hold no GPU
    backend, count = subprocess.check_output([sys.executable, "-c", program], text=True).split()[-2:]
    if backend == "gpu":
        visible = os.environ.get("CUDA_VISIBLE_DEVICES")
        gpus = visible.split(",") if visible else range(int(count))
        return [("env", f"CUDA_VISIBLE_DEVICES={gpu}") for gpu in gpus]
    if backend == "cpu" and shutil.which("taskset"):
        cores = sorted(os.sched_getaffinity(0))[: available_cores()]
        return [("taskset", "-c", str(core)) for core in cores]
    return [()]


def _line_of(row: Row) -> str:
    score = f"{row['accuracy']:.2f} %" if "accuracy" in row else "diverged"
    return (
        f"{row['stage']}: {row['arm']}, rate {row['learning_rate']:g}, seed {row['seed']}: {score}, {row['seconds']} s"
    )
