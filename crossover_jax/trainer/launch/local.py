"""`crossover-jax launch`: a training job of several processes, on this machine's CPUs.

    crossover-jax launch --processes 4 --devices-per-process 1 -- --num_workers=4
    crossover-jax launch --processes 4 --restarts 3 --shrink -- --workdir=runs/local

Its flags and help are `commands.tools.LAUNCH`, and `restarts.py` runs the job.
"""

import argparse
import contextlib
import glob
import os
import pathlib
import signal
import sys
import time
from collections.abc import Iterator, Sequence

from crossover_jax.commands import parser, tools
from crossover_jax.trainer.launch.failures import say
from crossover_jax.trainer.launch.flags import find_flag_value, parse_flag_name
from crossover_jax.trainer.launch.job import PROGRAM, Job
from crossover_jax.trainer.launch.restarts import run_with_restarts
from crossover_jax.trainer.launch.shrinking import format_count, read_shape
from crossover_jax.trainer.quoting import for_shell

# As in trainer/processes/join.py, which the launcher does not import, because that loads JAX.
ACCELERATORS = ("/dev/accel*", "/dev/vfio/[0-9]*", "/dev/nvidia[0-9]*", "/dev/kfd", "/dev/dxg")
TRAIN = "`crossover-jax train`"
PROCESSES, DEVICES = 2, 4  # of a job and of each process, unless flags say otherwise


def main(argv: Sequence[str], *, program: Sequence[str] = PROGRAM) -> int:
    """Run the job, and return the exit code. `program` is the command that has `train`."""
    args = parser.parse(tools.LAUNCH, argv)
    check_flags(args)
    job = Job(args.train_flags, args.processes or PROCESSES, args.devices_per_process or DEVICES, program)
    try:
        return run(job, args)
    except KeyboardInterrupt:
        return 128 + signal.SIGINT


def run(job: Job, args: argparse.Namespace, *, needs_workdir: bool = True, on_accelerators: str = TRAIN) -> int:
    """Announce a job, and run it with the restarts that the launcher's flags ask for.

    A job that `needs_workdir` gets a new one if it has none. `on_accelerators` is as for `announce`.
    """
    if any(parse_flag_name(word) == "dry_run" and "=" not in word for word in job.flags):
        return run_with_restarts(job, restarts=0, grace=args.grace)  # without a folder or an announcement
    shape = read_shape(job) if args.shrink else None
    with with_workdir(job) if needs_workdir else contextlib.nullcontext(job) as job:
        announce(job, describe(job), on_accelerators=on_accelerators)
        return run_with_restarts(job, restarts=args.restarts, grace=args.grace, shape=shape)


def check_flags(args: argparse.Namespace, counts: Sequence[str] = ("processes", "devices_per_process")) -> None:
    """Exit with an error if one of the `counts` is negative, or the flags for restarts do not fit together."""
    for name in counts:
        number = getattr(args, name)
        if number is not None and number < 0:
            parser.refuse(f"error: `--{name.replace('_', '-')}` must not be negative, got {number}.")
    if args.shrink and args.restarts < 1:
        parser.refuse(f"error: --shrink needs --restarts of at least 1, got {args.restarts}.")


@contextlib.contextmanager
def with_workdir(job: Job) -> Iterator[Job]:
    """Give the job a --workdir if it has none, so that a restart resumes it and does not begin a new run."""
    if find_flag_value(job.flags, "workdir") is not None:
        yield job
        return
    try:
        workdir = new_folder()
    except OSError as error:
        sys.exit(f"error: `--workdir` must be given after --, as no folder can be made in runs/: {error.strerror}.")
    say(f"the run's folder is {workdir}; to resume the run later, add --workdir={for_shell(workdir)} after --")
    try:
        yield job._replace(flags=[*job.flags, f"--workdir={workdir}"])
    finally:
        with contextlib.suppress(OSError):
            workdir.rmdir()  # if it is empty, as after a misspelt flag


def new_folder() -> pathlib.Path:
    """Create a folder runs/launch-DATE-TIME that no other launch uses."""
    pathlib.Path("runs").mkdir(exist_ok=True)
    name = time.strftime("launch-%Y%m%d-%H%M%S")
    folder = pathlib.Path("runs", name)
    number = 1
    while True:
        try:
            folder.mkdir()
            return folder
        except FileExistsError:  # another launch has begun in the same second
            number += 1
            folder = pathlib.Path("runs", f"{name}-{number}")


def describe(job: Job) -> str:
    """Say how many processes and CPU devices a job has."""
    return f"{format_count(job.processes, 'process')} with {format_count(job.devices, 'virtual CPU device')} each"


def announce(job: Job, started: str, *, copies: int = 1, on_accelerators: str) -> None:
    """Print what is `started`, which is so many `copies` of a job, and what trains `on_accelerators` instead."""
    devices = copies * job.processes * job.devices
    cores = os.cpu_count() or 1
    if hasattr(os, "sched_getaffinity"):
        cores = len(os.sched_getaffinity(0))
    lines = [f"starting {started}: {format_count(devices, 'device')} on {format_count(cores, 'core')}"]
    if job.devices > 1 and devices > cores:
        lines.append(
            "devices that share a core add messages and no speed: with one worker for each process, pass "
            "--devices-per-process=1"
        )
    if any(map(glob.glob, ACCELERATORS)):
        lines.append(
            "WARNING: this machine's accelerators stay idle, because `launch` uses only CPUs: to train on them, run "
            f"{on_accelerators}"
        )
    for line in lines:
        print(f"launch: {line}", flush=True)  # `say` writes to stderr, which a healthy run leaves empty
