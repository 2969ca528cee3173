"""`crossover-jax launch`: a training job of several processes, or several islands, on this machine's CPUs.

    crossover-jax launch --processes 4 --devices-per-process 1 -- --num_workers=4
    crossover-jax launch --processes 4 --restarts 3 --shrink -- --workdir=runs/local
    crossover-jax launch --islands 4 --restarts 3 -- --workdir=runs/islands
    crossover-jax launch --islands 2 --restarts 3 --roster=runs/roster -- python train.py

Its flags and help are `commands.tools.LAUNCH`. `restarts.py` runs a single job, and `islands.py` the trainer's islands.
`members.py` runs a user's own command as islands, and needs only the extra `islands`, to make their keys.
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
from crossover_jax.islands.hook.environment import PREFIX
from crossover_jax.trainer.launch.failures import say
from crossover_jax.trainer.launch.flags import find_flag_value, is_island, parse_flag_name
from crossover_jax.trainer.launch.job import PROGRAM, Job
from crossover_jax.trainer.launch.members import check_command, run_members
from crossover_jax.trainer.launch.restarts import run_with_restarts
from crossover_jax.trainer.launch.shrinking import format_count, read_shape
from crossover_jax.trainer.quoting import for_shell

# As in trainer/processes/join.py, which the launcher does not import, because that loads JAX.
ACCELERATORS = ("/dev/accel*", "/dev/vfio/[0-9]*", "/dev/nvidia[0-9]*", "/dev/kfd", "/dev/dxg")


def main(argv: Sequence[str], *, program: Sequence[str] = PROGRAM) -> int:
    """Run the job or the islands; returns the exit code. `program` is the command that has `train` and `island`."""
    args = parse(argv)
    job = Job(args.train_flags, args.processes, args.devices_per_process, program)
    try:
        if tools.has_command(argv):
            roster = args.roster or os.environ.get(f"{PREFIX}ROSTER") or _new_roster()
            options = {"devices": args.devices_per_process, "restarts": args.restarts, "grace": args.grace}
            return run_members(args.train_flags, args.islands, roster, **options)
        if not args.islands and any(parse_flag_name(word) == "dry_run" and "=" not in word for word in job.flags):
            return run_with_restarts(job, restarts=0, grace=args.grace)  # without a folder or an announcement
        shape = read_shape(job) if args.shrink else None
        with _with_workdir(job, args.islands) as job:
            for line in announcement(job, args.islands):
                print(f"launch: {line}", flush=True)  # `say` writes to stderr, which a healthy run leaves empty
            if args.islands:
                from crossover_jax.trainer.launch.islands import run_islands  # needs the extra `trainer`

                return run_islands(job, args.islands, restarts=args.restarts, grace=args.grace)
            return run_with_restarts(job, restarts=args.restarts, grace=args.grace, shape=shape)
    except KeyboardInterrupt:
        return 128 + signal.SIGINT


def parse(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the launcher's own flags and `train_flags`."""
    args = parser.parse(tools.LAUNCH, argv)
    for name in ("processes", "islands", "devices_per_process"):
        number = getattr(args, name)
        if number is not None and number < 0:
            parser.refuse(f"error: `--{name.replace('_', '-')}` must not be negative, got {number}.")
    if args.shrink and args.restarts < 1:
        parser.refuse(f"error: --shrink needs --restarts of at least 1, got {args.restarts}.")
    if args.islands and args.shrink:
        parser.refuse("error: --shrink is for processes of one job: islands that are left go on by themselves.")
    if tools.has_command(argv):
        check_command(args.train_flags, args.islands, args.processes)
        return args
    if args.roster is not None:
        parser.refuse("error: --roster is for a command: the trainer's islands take theirs after --.")
    if args.islands and find_flag_value(args.train_flags, "join") is not None:
        parser.refuse(
            "error: --join is for one island, with a name that the run does not have yet: leave out --islands, and "
            "pass --name after --."
        )
    has_no_roster = (
        not args.islands and is_island(args.train_flags) and find_flag_value(args.train_flags, "roster") is None
    )
    if has_no_roster and (args.processes or 1) > 1:
        parser.refuse("error: an island of several processes needs --roster: pass one, or leave out --processes.")
    args.processes = args.processes or (1 if args.islands or has_no_roster else 2)
    args.devices_per_process = args.devices_per_process or (1 if args.islands else 4)
    return args


@contextlib.contextmanager
def _with_workdir(job: Job, islands: int) -> Iterator[Job]:
    """Give the job a --workdir if it has none, so that a restart resumes it and does not begin a new run."""
    is_one_island = not islands and is_island(job.flags)  # a single island derives its folder from its name
    if is_one_island or find_flag_value(job.flags, "workdir") is not None:
        yield job
        return
    try:
        workdir = _new_folder()
    except OSError as error:
        sys.exit(f"error: `--workdir` must be given after --, as no folder can be made in runs/: {error.strerror}.")
    say(f"the run's folder is {workdir}; to resume the run later, add --workdir={for_shell(workdir)} after --")
    try:
        yield job._replace(flags=[*job.flags, f"--workdir={workdir}"])
    finally:
        with contextlib.suppress(OSError):
            workdir.rmdir()  # if it is empty, as after a misspelt flag


def _new_roster() -> str:
    """Create and announce a folder in which the islands find each other."""
    try:
        roster = _new_folder()
    except OSError as error:
        sys.exit(f"error: `--roster` must be given, as no folder can be made in runs/: {error.strerror}.")
    say(f"the islands find each other in {roster}; to resume the run later, add --roster={for_shell(roster)} before --")
    return str(roster)


def _new_folder() -> pathlib.Path:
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


def announcement(job: Job, islands: int) -> list[str]:
    """Return the lines that tell how many processes and CPU devices the launcher is about to start."""
    started = f"{format_count(job.processes, 'process')} with {format_count(job.devices, 'virtual CPU device')} each"
    if islands:
        started = f"{format_count(islands, 'island')} of {started}"
    devices = max(1, islands) * job.processes * job.devices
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
            "`crossover-jax train` or `crossover-jax island`"
        )
    return lines
