"""`crossover-jax launch`, which also starts islands: several of the trainer's, a single one, or a user's command.

    crossover-jax launch --islands 4 --restarts 3 -- --workdir=runs/islands
    crossover-jax launch --islands 2 --restarts 3 --roster=runs/roster -- python train.py

`jobs.py` runs the trainer's islands. `members.py` runs a user's own command as islands, and needs only the extra
`islands`, to make their keys.
"""

import argparse
import os
import signal
import sys
from collections.abc import Sequence

from crossover_jax.commands import parser
from crossover_jax.commands.parser import expand_flagfiles
from crossover_jax.islands.commands.declarations import LAUNCH, has_command
from crossover_jax.islands.hook.environment import PREFIX
from crossover_jax.islands.launch.members import check_command, run_members
from crossover_jax.trainer.launch import local
from crossover_jax.trainer.launch.failures import say
from crossover_jax.trainer.launch.flags import find_flag_value, parse_flag_name
from crossover_jax.trainer.launch.job import PROGRAM, Job
from crossover_jax.trainer.launch.shrinking import format_count
from crossover_jax.trainer.quoting import for_shell

ON_ACCELERATORS = f"{local.TRAIN} or `crossover-jax island`"


def main(argv: Sequence[str], *, program: Sequence[str] = PROGRAM) -> int:
    """Run the job or the islands; returns the exit code. `program` is the command that has `train` and `island`."""
    args = parse(argv)
    try:
        if has_command(argv):
            roster = args.roster or os.environ.get(f"{PREFIX}ROSTER") or _new_roster()
            options = {"devices": args.devices_per_process, "restarts": args.restarts, "grace": args.grace}
            return run_members(args.train_flags, args.islands, roster, **options)
        subcommand = "island" if args.islands or is_island(args.train_flags) else "train"
        job = Job(args.train_flags, args.processes, args.devices_per_process, program, subcommand)
        if not args.islands:  # a single island derives its folder from its name
            return local.run(job, args, needs_workdir=subcommand == "train", on_accelerators=ON_ACCELERATORS)
        from crossover_jax.islands.launch.jobs import run_islands  # needs the extra `trainer`

        with local.with_workdir(job) as job:
            started = f"{format_count(args.islands, 'island')} of {local.describe(job)}"
            local.announce(job, started, copies=args.islands, on_accelerators=ON_ACCELERATORS)
            return run_islands(job, args.islands, restarts=args.restarts, grace=args.grace)
    except KeyboardInterrupt:
        return 128 + signal.SIGINT


def parse(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the launcher's own flags and `train_flags`."""
    args = parser.parse(LAUNCH, argv)
    local.check_flags(args, ("processes", "islands", "devices_per_process"))
    if args.islands and args.shrink:
        parser.refuse("error: --shrink is for processes of one job: islands that are left go on by themselves.")
    if has_command(argv):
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
    args.processes = args.processes or (1 if args.islands or has_no_roster else local.PROCESSES)
    args.devices_per_process = args.devices_per_process or (1 if args.islands else local.DEVICES)
    return args


def is_island(flags: Sequence[str]) -> bool:
    """Return whether the flags are those of the command `island`: --roster, --join or --found.

    >>> is_island(["--found", "--name=a"]), is_island(["--config=lm"])
    (True, False)
    """
    return any(parse_flag_name(word) in ("roster", "join", "found") for word in expand_flagfiles(flags))


def _new_roster() -> str:
    """Create and announce a folder in which the islands find each other."""
    try:
        roster = local.new_folder()
    except OSError as error:
        sys.exit(f"error: `--roster` must be given, as no folder can be made in runs/: {error.strerror}.")
    say(f"the islands find each other in {roster}; to resume the run later, add --roster={for_shell(roster)} before --")
    return str(roster)
