"""Runs the trainer's islands, each a job of its own, with its own name and folder."""

import hashlib
import os
from collections.abc import Sequence

from crossover_jax.commands.parser import expand_flagfiles
from crossover_jax.islands.launch.fleet import keep_running, temporary_keys
from crossover_jax.trainer.files.paths import URL
from crossover_jax.trainer.launch.failures import say
from crossover_jax.trainer.launch.flags import find_flag_value, parse_flag_name, replace_flags
from crossover_jax.trainer.launch.job import Job
from crossover_jax.trainer.launch.supervisor import ProcessGroup


def run_islands(job: Job, islands: int, *, restarts: int, grace: float) -> int:
    """Run copies of `job` as islands until all end, and return the exit code of the first lasting failure."""
    if not any(parse_flag_name(word) in ("keys", "plain_text") for word in expand_flagfiles(job.flags)):
        with temporary_keys(islands, "--plain_text after --") as keys:
            job = job._replace(flags=[*job.flags, f"--keys={keys}"])
            return run_islands(job, islands, restarts=restarts, grace=grace)
    workdir = _workdir(job.flags)
    if URL.match(workdir) and find_flag_value(job.flags, "roster") is None:
        say(f"the islands find each other in {default_roster(workdir)}")

    def start(index: int, name: str, group: ProcessGroup) -> None:
        del index
        job._replace(flags=island_flags(job.flags, name, islands)).start(group, jobs_on_host=islands)

    return keep_running(start, islands, restarts=restarts, grace=grace)


def island_flags(flags: Sequence[str], name: str, islands: int) -> list[str]:
    """Return the flags of one island, with its name, its folder, and defaults for roster and workers.

    >>> island_flags(["--workdir=gs://bucket/run", "--roster=here"], "b", islands=2)
    ['--roster=here', '--workdir=gs://bucket/run/b', '--name=b', '--config.num_workers=2']
    """
    workdir = _workdir(flags)
    overrides = {"workdir": os.path.join(workdir, name), "name": name}  # pathlib would take a slash from "gs://"
    if find_flag_value(flags, "roster") is None:
        overrides["roster"] = default_roster(workdir)
    if find_flag_value(flags, "num_workers") is None and find_flag_value(flags, "config.num_workers") is None:
        overrides["config.num_workers"] = str(islands)
    return replace_flags(flags, overrides)


def default_roster(workdir: str) -> str:
    """Return the folder in which islands find each other: in the workdir, or locally if that is a bucket.

    With a roster in a bucket, no island could start a new run. The folder records whether the run has begun or ended,
    so the same URL must give the same folder at every launch.

    >>> default_roster("runs/a")
    'runs/a/roster'
    >>> default_roster("gs://bucket/a/") == default_roster("gs://bucket/a") != default_roster("gs://other/a")
    True
    """
    if not URL.match(workdir):
        return os.path.join(workdir, "roster")
    digest = hashlib.sha256(workdir.rstrip("/").encode()).hexdigest()
    return os.path.join("runs", f"roster-{digest[:12]}")


def _workdir(flags: Sequence[str]) -> str:
    """Return the value of --workdir, with `~` expanded."""
    workdir = find_flag_value(flags, "workdir")
    assert workdir is not None
    return os.path.expanduser(workdir)
