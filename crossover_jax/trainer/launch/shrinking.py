"""The largest job that the remaining processes can run, after some were lost."""

import json
from typing import NamedTuple

from crossover_jax.commands import training
from crossover_jax.trainer.launch.flags import find_flag_value, replace_flags
from crossover_jax.trainer.launch.job import Job


class Shape(NamedTuple):
    """The size of a job, and the numbers that must stay divisible when it shrinks."""

    processes: int
    workers: int
    devices: int  # per process
    batch_size: int
    eval_batch_size: int
    micro_batches: int = 1
    tensor: int = 1  # devices over which a model's layers are split, and which see the same examples


def read_shape(job: Job) -> Shape:
    """Read a job's numbers of workers and batch sizes from its flags. Exits if the config cannot be loaded."""
    from crossover_jax.trainer.cli.parsing import read_command_line  # slow to import, and only shrinking needs it
    from crossover_jax.trainer.configs.config import freeze
    from crossover_jax.trainer.settings.sizes import fill_sizes

    config = freeze(read_command_line(training.TRAIN, job.flags).config)
    config = fill_sizes(config, num_hosts=job.processes, devices_per_host=job.devices)
    return Shape(
        processes=job.processes,
        workers=config.num_workers,
        devices=job.devices,
        batch_size=config.batch_size,
        eval_batch_size=config.eval_batch_size,
        micro_batches=config.micro_batches,
        tensor=config.inner.tensor,
    )


def with_batch_of_run(shape: Shape, job: Job) -> Shape:
    """Return the shape with the batch size in the run's config.json, which may have been fitted to the data."""
    from crossover_jax.trainer.files.paths import run_path
    from crossover_jax.trainer.files.workdir import CONFIG

    try:
        path = run_path("workdir", find_flag_value(job.flags, "workdir") or "") / CONFIG
        return shape._replace(batch_size=json.loads(path.read_text())["batch_size"])
    except (OSError, ValueError, KeyError):
        return shape


def resize_job(job: Job, shape: Shape) -> Job:
    """Return the job that resumes the same run with the processes and workers of `shape`."""
    new = {"config.num_workers": str(shape.workers), "resume_workers": "overlap"}
    if find_flag_value(job.flags, "num_workers") is not None:  # --num_workers and --config.num_workers must agree
        new["num_workers"] = str(shape.workers)
    return job._replace(processes=shape.processes, flags=replace_flags(job.flags, new))


def shrunk(shape: Shape, dead: int) -> Shape | None:
    """Return the largest job size that can train after `dead` processes were lost, or None.

    Each process keeps its number of workers.

    >>> shrunk(Shape(4, 8, devices=2, batch_size=256, eval_batch_size=1024), dead=1)[:2]
    (2, 4)
    """
    for processes in range(shape.processes - dead, 0, -1):
        if not explain_misfit(shape, processes):
            return shape._replace(processes=processes, workers=shape.workers * processes // shape.processes)
    return None


def explain_misfit(shape: Shape, processes: int) -> str:
    """Explain why the job cannot train with this number of processes, or return "" if it can.

    >>> explain_misfit(Shape(4, 8, devices=2, batch_size=256, eval_batch_size=1024), 3)
    '3 processes would be 6 workers, which do not divide the batch of 256'
    >>> explain_misfit(Shape(4, 2, devices=2, batch_size=256, eval_batch_size=1024), 3)
    '3 processes would be 1.5 workers'
    """
    workers, remainder = divmod(shape.workers * processes, shape.processes)
    reason = f"{format_count(processes, 'process')} would be {shape.workers * processes / shape.processes:g} workers"
    if remainder:
        return reason
    if shape.batch_size % (workers * shape.micro_batches):
        times = f" times {shape.micro_batches} micro-batches" if shape.micro_batches > 1 else ""
        return f"{reason}, which{times} do not divide the batch of {shape.batch_size}"
    num_batch_shards = processes * shape.devices // shape.tensor
    for size in (shape.batch_size, shape.eval_batch_size):
        if size % num_batch_shards:
            return f"{reason} of {num_batch_shards} devices, which do not divide the batch of {size}"
    return ""


def describe_shrinking(before: Shape, after: Shape, dead: int) -> str:
    """Describe how many processes and workers a job has left after shrinking."""
    reason = explain_misfit(before, before.processes - dead)
    return (
        f"{after.processes} of {format_count(before.processes, 'process')} and {after.workers} of "
        f"{format_count(before.workers, 'worker')}" + (f" ({reason})" if reason else "")
    )


def format_count(number: int, noun: str) -> str:
    """Format a number with its noun, in the plural if needed.

    >>> format_count(1, "process"), format_count(2, "process"), format_count(2, "worker")
    ('1 process', '2 processes', '2 workers')
    """
    return f"{number} {noun}" if number == 1 else f"{number} {noun}{'es' if noun.endswith('s') else 's'}"
